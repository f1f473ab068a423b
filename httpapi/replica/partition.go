package replica

import (
	"net/http"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

func (s *Server) partitioned() bool { return s.opts.Node.Connectivity() == cluster.Partitioned }

// shedsClients reports whether clients should move to another replica.
func (s *Server) shedsClients() bool { return s.partitioned() || s.opts.Node.Lagging() != nil }

// CheckNotPartitioned returns a 503 error if this replica is cut off from the rest of its cluster. Handlers call it
// for requests that are useful only if they reach the leader.
func (s *Server) CheckNotPartitioned() error {
	if s.partitioned() {
		return &rest.Problem{Code: rest.CodePartitioned, Detail: cluster.ErrPartitioned.Error()}
	}
	return nil
}

// servingz is the health check for load balancers. Unlike /readyz, it succeeds during elections and after quorum
// loss, when this replica is as useful as any other. It fails if the replica is cut off or far behind the others.
//
// A firewall that rejects connections makes a partition look like quorum loss. A load balancer that falls back to
// all replicas when none is healthy can therefore pass require_leader, which fails in both cases.
func (s *Server) servingz(w http.ResponseWriter, r *http.Request) error {
	query := rest.QueryOf(r)
	requireLeader := query.Boolean("require_leader", false)
	if err := query.Err(); err != nil {
		return err
	}
	if s.stopping.Load() {
		return &rest.Problem{Code: rest.CodeStopping, Detail: "this replica is stopping"}
	}
	if _, err := s.opts.Node.Read(r.Context(), cluster.Read{}); err != nil {
		return err // The replica is starting and cannot serve lookups yet.
	}
	if err := s.CheckNotPartitioned(); err != nil {
		return err
	}
	if err := s.opts.Node.Lagging(); err != nil {
		return &rest.Problem{Code: rest.CodeNotReady, Detail: err.Error()}
	}
	if requireLeader && s.opts.Node.Connectivity() == cluster.Leaderless {
		return &rest.Problem{Code: rest.CodeNoLeader, Detail: "this replica has had no leader for several seconds"}
	}
	return s.WriteJSON(w, http.StatusOK, map[string]string{"status": "serving"})
}

// closeIfPartitioned returns a handler that closes each connection after its response while the replica is
// partitioned or lagging. A TCP load balancer, such as a Kubernetes Service, can move a client only when the client
// reconnects.
func (s *Server) closeIfPartitioned(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if s.shedsClients() {
			w.Header().Set("Connection", "close") // net/http sends GOAWAY instead for HTTP/2
		}
		next.ServeHTTP(w, r)
	})
}
