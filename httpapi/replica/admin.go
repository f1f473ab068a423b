package replica

import (
	"context"
	"net/http"
	"strconv"

	"github.com/kvctrl/kvctrl/cluster/memberlist"
	"github.com/kvctrl/kvctrl/httpapi/access"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// CommonRoutes returns the routes that every plane serves: probes, metrics, status and cluster administration.
func (s *Server) CommonRoutes() []Route {
	routes := []Route{
		{Method: "GET", Path: "/metrics", Handle: s.serveMetrics, Summary: "Get metrics in the Prometheus text format"},
		{Method: "GET", Path: "/openapi.json", Handle: s.serveDocument,
			Summary: "Get this OpenAPI 3.1 document", Response: "Object"},
		{Method: "GET", Path: "/readyz", Handle: s.readyz,
			Summary: "Startup probe: succeeds if this replica has a leader and has caught up", Response: "Probe",
			Errors: []int{503}},
		{Method: "GET", Path: "/servingz", Handle: s.servingz,
			Summary: "Readiness probe, also for load balancers: fails if this replica is starting, stopping, " +
				"partitioned, far behind or unable to commit",
			Params: []string{"require_leader"}, Response: "Probe", Errors: []int{422, 503}},
		{Method: "GET", Path: logLevelPath, Role: access.Admin, Handle: s.logLevel,
			Summary: "Get or set the log level of the process",
			Params:  []string{"logger_name", "level:log"}, Errors: []int{400}},
		{Method: "POST", Path: "/tokenize", Role: access.Read, Fields: s.handleTokenize,
			Summary: "Convert text to token IDs for a lookup",
			Body:    bodyTokenize, Response: "Tokens", Errors: []int{400, 413, 422, 503}},
		s.WithReadParams(Route{Method: "GET", Path: "/admin/status", Handle: s.adminStatus, Response: "Status",
			Params: []string{"problems"}, Errors: []int{422, 503},
			Summary: "Get the status of this replica and the cluster, including problems with engines and MP servers"}),
		{Method: "GET", Path: memberlist.Path, Handle: s.handleMembers, Response: "Members", Errors: []int{503},
			Summary: "List the replicas, for agents"},
		{Method: "GET", Path: "/admin/digest", Handle: s.handleDigest,
			Summary: "Get the state digest, which is identical on all replicas at the same log index",
			Params:  ReadParams, Response: "Digest", Errors: []int{422, 503}},
		{Method: "POST", Path: "/admin/join", Mutate: s.joinMutation,
			Summary: "Add a replica to the cluster or change its address; a new replica becomes a voter once " +
				"it has caught up",
			Body: bodyJoin, Params: AdminParams, Response: "Joined", Errors: AdminErrors},
		{Method: "POST", Path: "/admin/leave", Mutate: s.leaveMutation, Summary: "Remove a replica from the cluster",
			Body: bodyLeave, Params: AdminParams, Response: "Left", Errors: AdminErrors},
		{Method: "POST", Path: "/admin/transfer", Mutate: s.transferMutation,
			Summary: "Transfer leadership to the given replica, or to a voter that has caught up",
			Body:    bodyTransfer, Params: AdminParams, Response: "Transferred", Errors: AdminErrors},
		s.WithReadParams(Route{Method: "GET", Path: "/admin/backup", Handle: s.handleBackup,
			Summary: "Download a backup of the whole state, for kvctrld restore or /admin/restore",
			Role:    access.Admin, File: true, Errors: []int{422, 503}}),
		{Method: "POST", Path: "/admin/restore", Handle: s.handleRestore,
			Summary: "Replace the cluster's state with a backup",
			Params:  []string{"replace"}, File: true, Response: "Restored", Errors: []int{400, 409, 422, 503}},
		{Method: "POST", Path: "/admin/snapshot", Handle: s.handleSnapshot,
			Summary: "Take a snapshot of this replica's state now",
			Params:  []string{"timeout"}, Response: "Snapshot", Errors: []int{422, 503}},
	}
	return append(routes, s.profileRoutes()...)
}

// readyz fails while this replica is stopping, has no leader or has not caught up. It suits startup probes and rolling
// restarts, but not readiness probes, because it fails on all replicas during an election.
func (s *Server) readyz(w http.ResponseWriter, r *http.Request) error {
	if s.stopping.Load() {
		return &rest.Problem{Code: rest.CodeStopping, Detail: "this replica is stopping"}
	}
	if err := s.opts.Node.Ready(); err != nil {
		return &rest.Problem{Code: rest.CodeNotReady, Detail: err.Error()}
	}
	return s.WriteJSON(w, http.StatusOK, map[string]string{"status": "ready"})
}

// handleDigest handles GET /admin/digest, which returns the state's digest and the log index that it belongs to.
func (s *Server) handleDigest(w http.ResponseWriter, r *http.Request) error {
	if err := s.WaitForConsistency(w, r, rest.QueryOf(r)); err != nil {
		return err
	}
	index, d := s.opts.State.Digest()
	w.Header().Set(rest.HeaderIndex, strconv.FormatUint(index, 10))
	return s.WriteJSON(w, http.StatusOK, struct {
		Index  uint64 `json:"index"`
		Digest string `json:"digest"`
	}{Index: index, Digest: d.String()})
}

// handleSnapshot handles POST /admin/snapshot on any replica. The request body is read and ignored.
func (s *Server) handleSnapshot(w http.ResponseWriter, r *http.Request) error {
	return s.WithBody(w, r, func([]byte) error { return s.takeSnapshot(w, r) })
}

// takeSnapshot takes a snapshot of this replica's state, waiting at most for the request's timeout, and responds
// with the snapshot's index.
func (s *Server) takeSnapshot(w http.ResponseWriter, r *http.Request) error {
	q := rest.QueryOf(r)
	wait, given := q.Duration("timeout", rest.MaxTimeout)
	if !given {
		wait = rest.MaxTimeout
	}
	if err := q.Err(); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(r.Context(), wait)
	defer cancel()
	if err := s.opts.Node.Snapshot(ctx); err != nil {
		if ctx.Err() != nil && r.Context().Err() == nil {
			return rest.Problemf(rest.CodeBusy,
				"the snapshot did not finish within %s and is still running: "+
					"check last_snapshot_index in /admin/status", wait)
		}
		return err
	}
	return s.WriteJSON(w, http.StatusOK,
		map[string]uint64{"last_snapshot_index": s.opts.Node.Status().LastSnapshotIndex})
}
