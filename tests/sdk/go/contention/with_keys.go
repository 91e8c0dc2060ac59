//go:build !without_keys

package main

import (
	"net/http"

	"synod.example/synod"
	"synod.example/synod/synodhttp"
)

var independentBy = synod.IndependentBy

func middleware(client *synod.Client, joiningRoute string) func(http.Handler) http.Handler {
	return synodhttp.Middleware(client, synod.Routes{joiningRoute: synod.Required})
}
