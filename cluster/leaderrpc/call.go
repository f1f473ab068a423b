package leaderrpc

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
)

// Leader gives access to the cluster's leader. *cluster.Node implements it.
type Leader interface {
	// IsLeader reports whether this replica is the leader.
	IsLeader() bool
	// CallLeader posts a small request to a peer handler of the leader and returns the response body. It returns
	// cluster.ErrIsLeader if this replica is the leader.
	CallLeader(ctx context.Context, path string, body []byte) ([]byte, error)
}

// Timeout limits one Call or CallAll.
const Timeout = 2 * time.Second

// ServeFunc computes the leader's response to a request. It may retain the request.
type ServeFunc func(request []byte) (response []byte, err error)

// Call sends a request to the leader and returns the response. If this replica is the leader, Call runs serve instead.
// After an error, the leader may still have handled the request, so requests must be idempotent.
func Call(ctx context.Context, leader Leader, path string, request []byte, serve ServeFunc) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, Timeout)
	defer cancel()
	response, err := leader.CallLeader(ctx, path, request)
	if errors.Is(err, cluster.ErrIsLeader) {
		return serve(request)
	}
	return response, err
}

// Handler returns the peer handler for requests that Call sends. The handler runs serve only on the leader. Any other
// replica responds with 421, so that the sender keeps its data for the next leader.
func Handler(isLeader func() bool, maxRequestBytes int64, serve ServeFunc) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		request, err := io.ReadAll(http.MaxBytesReader(w, r.Body, maxRequestBytes))
		switch {
		case errors.As(err, new(*http.MaxBytesError)):
			writeError(w, http.StatusRequestEntityTooLarge, "body_too_large",
				fmt.Sprintf("the body of %s is larger than %d bytes", r.URL.Path, maxRequestBytes))
			return
		case err != nil:
			writeError(w, http.StatusBadRequest, "body_unreadable",
				fmt.Sprintf("read the body of %s: %v", r.URL.Path, err))
			return
		case !isLeader():
			writeError(w, http.StatusMisdirectedRequest, "not_leader", "this replica is not the leader")
			return
		}
		response, err := serve(request)
		if err != nil {
			writeError(w, http.StatusBadRequest, "invalid", err.Error())
			return
		}
		w.Header().Set("Content-Type", "application/octet-stream")
		_, _ = w.Write(response) // If the response is lost, the sender retries.
	})
}

// writeError writes an error response in the format of the peer port.
func writeError(w http.ResponseWriter, status int, code, detail string) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	// If the response is lost, the sender retries.
	_ = json.NewEncoder(w).Encode(map[string]string{"code": code, "detail": detail})
}
