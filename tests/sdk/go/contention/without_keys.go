//go:build without_keys

// For an older SDK, in which all calls are independent and routes have no modes.

package main

import (
	"context"
	"net/http"

	"synod.example/synod"
	"synod.example/synod/synodhttp"
)

func independentBy(context.Context, string) error { return nil }

func middleware(client *synod.Client, joiningRoute string) func(http.Handler) http.Handler {
	return synodhttp.Middleware(client, joiningRoute)
}
