package relay

import (
	"encoding/json"
	"net/http"
)

// errorResponse is the JSON body of an error response, in the format that the replicas use.
type errorResponse struct {
	Detail string `json:"detail"`
	Code   string `json:"code"`
}

// writeUnavailable responds with 503 and asks the client to retry after one second.
func writeUnavailable(w http.ResponseWriter, p errorResponse) {
	w.Header().Set("Retry-After", "1")
	writeJSON(w, http.StatusServiceUnavailable, p)
}

// writeJSON responds with the given status and v as the JSON body.
func writeJSON(w http.ResponseWriter, status int, v any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(v) // An error means that the client has disconnected.
}
