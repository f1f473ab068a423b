package leaderrpc

import (
	"context"
	"encoding/json"
	"errors"

	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
)

// Caller sends requests to other replicas. *cluster.Node implements it.
type Caller interface {
	// CallMember posts a small request to a peer handler of the replica with the given ID.
	CallMember(ctx context.Context, id, path string, body []byte) ([]byte, error)
}

// Members is an Caller that also lists the other replicas. *cluster.Node implements it.
type Members interface {
	Caller
	OtherMembers() []string
}

// Reply is the response of one replica.
type Reply[T any] struct {
	Member string
	Value  T
	// Err is set if the replica is unreachable, responds too late, or runs a release without the handler.
	Err error
}

var errInvalidResponse = errors.New("invalid response")

// CallAll sends a request to the given replicas at once, and returns their replies in the same order. It waits at most
// for Timeout.
func CallAll(ctx context.Context, asker Caller, ids []string, path string, request []byte) []Reply[[]byte] {
	ctx, cancel := context.WithTimeout(ctx, Timeout)
	defer cancel()
	replies := make([]Reply[[]byte], len(ids))
	var requests panics.Group
	for i, id := range ids {
		requests.Go(func() {
			response, err := asker.CallMember(ctx, id, path, request)
			replies[i] = Reply[[]byte]{Member: id, Value: response, Err: err}
		})
	}
	requests.Wait()
	return replies
}

// CallAllJSON is CallAll for handlers that respond with JSON.
func CallAllJSON[T any](ctx context.Context, asker Caller, ids []string, path string, request []byte) []Reply[T] {
	replies := make([]Reply[T], len(ids))
	for i, raw := range CallAll(ctx, asker, ids, path, request) {
		replies[i].Member = raw.Member
		replies[i].Err = raw.Err
		if raw.Err == nil && json.Unmarshal(raw.Value, &replies[i].Value) != nil {
			replies[i] = Reply[T]{Member: raw.Member, Err: errInvalidResponse}
		}
	}
	return replies
}
