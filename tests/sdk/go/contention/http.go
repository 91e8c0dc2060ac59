package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"

	"synod-tests/internal"
	"synod.example/synod/synodhttp"
)

// Enough that an overload does not need a new connection for each request.
const maxIdleConnections = 4096

var httpClient = http.Client{Transport: synodhttp.Transport(&http.Transport{MaxIdleConnsPerHost: maxIdleConnections})}

// post sends a value as JSON, and returns the body of a successful response.
func post(ctx context.Context, address, path string, value any) ([]byte, error) {
	encoded := bytes.NewReader(internal.Must(json.Marshal(value)))
	request := internal.Must(http.NewRequestWithContext(ctx, http.MethodPost, "http://"+address+path, encoded))
	response, err := httpClient.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("status %d: %s", response.StatusCode, bytes.TrimSpace(body))
	}
	return body, err
}
