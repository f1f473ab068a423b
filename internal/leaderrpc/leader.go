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

// Leader gives access to the replica that leads; *cluster.Node implements it.
type Leader interface {
	IsLeader() bool
	// AskLeader posts a small request to the leader's PeerHandler. It returns
	// cluster.ErrIsLeader if this replica leads.
	AskLeader(ctx context.Context, path string, body []byte) ([]byte, error)
}

// Within is how long an answer may take, which the leader has in memory.
const Within = 2 * time.Second

// Answer is what the leader says to a request.
type Answer func(body []byte) ([]byte, error)

// Ask asks the leader, or answers here if this replica leads.
func Ask(ctx context.Context, l Leader, path string, body []byte, answer Answer) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, Within)
	defer cancel()
	said, err := l.AskLeader(ctx, path, body)
	if errors.Is(err, cluster.ErrIsLeader) {
		return answer(body)
	}
	return said, err
}

// AtLeader returns a handler for what other replicas ask the leader. answer is called only there, and may keep
// the body, of up to most bytes. Another replica refuses it, and the sender keeps its data for the one that
// leads.
func AtLeader(leads func() bool, most int64, answer Answer) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, most))
		switch {
		case errors.As(err, new(*http.MaxBytesError)):
			refuse(w, http.StatusRequestEntityTooLarge, "body_too_large",
				fmt.Sprintf("the body of %s is larger than %d bytes", r.URL.Path, most))
			return
		case err != nil:
			refuse(w, http.StatusBadRequest, "body_unreadable", fmt.Sprintf("read the body of %s: %v", r.URL.Path, err))
			return
		case !leads():
			refuse(w, http.StatusMisdirectedRequest, "not_leader", "this replica is not the leader")
			return
		}
		said, err := answer(body)
		if err != nil {
			refuse(w, http.StatusBadRequest, "invalid", err.Error())
			return
		}
		w.Header().Set("Content-Type", "application/octet-stream")
		_, _ = w.Write(said) // a replica that does not receive it asks again
	})
}

func refuse(w http.ResponseWriter, status int, code, detail string) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(map[string]string{"code": code, "detail": detail}) // as above
}
