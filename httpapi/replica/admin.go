package replica

import (
	"context"
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi/access"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// CommonRoutes are the routes about the replica and its cluster that all planes have.
func (s *Server) CommonRoutes() []Route {
	routes := []Route{
		{Method: "GET", Path: "/metrics", Handle: s.serveMetrics, Summary: "Get metrics in the Prometheus text format"},
		{Method: "GET", Path: "/openapi.json", Handle: s.serveDocument,
			Summary: "Get this OpenAPI 3.1 document", Answer: "Object"},
		{Method: "GET", Path: "/readyz", Handle: s.readyz,
			Summary: "Readiness probe: succeeds if this replica has a leader and has caught up", Answer: "Object",
			Errors: []int{503}},
		{Method: "GET", Path: "/servingz", Handle: s.servingz,
			Summary: "Load balancer probe: fails if this replica is starting, stopping or partitioned from the cluster",
			Params:  []string{"require_leader"}, Answer: "Object", Errors: []int{422, 503}},
		{Method: "POST", Path: "/tokenize", Role: access.Read, Fields: s.tokenize,
			Summary: "Convert text to token IDs for a lookup",
			Body:    bodyTokenize, Answer: "Tokens", Errors: []int{400, 413, 422, 503}},
		{Method: "GET", Path: "/admin/status", Handle: s.adminStatus, Answer: "Status",
			Summary: "Get the status of this replica and the cluster, including problems with engines and MP servers"},
		{Method: "GET", Path: "/admin/digest", Handle: s.digest,
			Summary: "Get the state digest, which is identical on all replicas at the same log index",
			Params:  ReadParams, Answer: "Digest", Errors: []int{422, 503}},
		{Method: "POST", Path: "/admin/join", Mutate: s.join,
			Summary: "Add a replica to the cluster or change its address; a new replica becomes a voter once " +
				"it has caught up",
			Body: bodyJoin, Params: AdminParams, Answer: "Joined", Errors: AdminErrors},
		{Method: "POST", Path: "/admin/leave", Mutate: s.leave, Summary: "Remove a replica from the cluster",
			Body: bodyLeave, Params: AdminParams, Answer: "Left", Errors: AdminErrors},
		{Method: "POST", Path: "/admin/transfer", Mutate: s.transfer,
			Summary: "Transfer leadership to the given replica, or to the most up-to-date voter",
			Body:    bodyTransfer, Params: AdminParams, Answer: "Transferred", Errors: AdminErrors},
		{Method: "GET", Path: "/admin/backup", Handle: s.backup,
			Summary: "Download a backup of the whole state, for kvctrld restore or /admin/restore",
			Role:    access.Admin, File: true, Errors: []int{503}},
		{Method: "POST", Path: "/admin/restore", Handle: s.restore,
			Summary: "Replace the cluster's state with a backup",
			Params:  []string{"replace"}, File: true, Answer: "Restored", Errors: []int{400, 409, 422, 503}},
		{Method: "POST", Path: "/admin/snapshot", Handle: s.snapshot,
			Summary: "Take a snapshot of this replica's state now",
			Params:  []string{"timeout"}, Answer: "Snapshot", Errors: []int{422, 503}},
	}
	return append(routes, s.profileRoutes()...)
}

func (s *Server) readyz(w http.ResponseWriter, r *http.Request) error {
	if s.stopping.Load() {
		return &rest.Problem{Code: rest.CodeStopping, Detail: "this replica is stopping"}
	}
	if err := s.opts.Node.Ready(); err != nil {
		return &rest.Problem{Code: rest.CodeNotReady, Detail: err.Error()}
	}
	return s.WriteJSON(w, http.StatusOK, map[string]string{"status": "ready"})
}

// digest returns the state's digest and the index at which it was computed.
func (s *Server) digest(w http.ResponseWriter, r *http.Request) error {
	if err := s.Fresh(w, r, rest.QueryOf(r)); err != nil {
		return err
	}
	index, d := s.opts.State.Digest()
	w.Header().Set(rest.HeaderIndex, strconv.FormatUint(index, 10))
	return s.WriteJSON(w, http.StatusOK, struct {
		Index  uint64 `json:"index"`
		Digest string `json:"digest"`
	}{index, d.String()})
}

// snapshot takes a snapshot of this replica's state, whether it leads or not. The request's
// body is read and ignored.
func (s *Server) snapshot(w http.ResponseWriter, r *http.Request) error {
	return s.WithBody(w, r, func([]byte) error { return s.takeSnapshot(w, r) })
}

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

// adminWork is how long a change of the cluster may take once there is a leader: it
// connects to the replica, commits a configuration and an entry, or waits for an election.
const adminWork = 15 * time.Second

// AdminWait is the time limit for a mutation that changes the cluster or removes a member.
func AdminWait(t Terms) time.Duration { return max(t.Timeout, DefaultHold) + adminWork }

// join adds a replica. It may be repeated: a replica that is already in the cluster as
// requested is left unchanged.
func (s *Server) join(t Terms, vs rest.Values) (*Mutation, error) {
	ask := cluster.JoinRequest{
		NodeID: vs["node_id"].Str, PeerAddr: vs["peer_addr"].Str, URL: vs["url"].Str,
		Voter: !vs["voter"].Present || vs["voter"].Boolean,
	}
	return &Mutation{
		What: fmt.Sprintf("join of node %q", ask.NodeID), Longest: AdminWait(t), Repeats: true,
		Act: func(ctx context.Context) (int, any, error) {
			got, err := s.opts.Node.Join(ctx, ask)
			return http.StatusOK, got, err
		},
	}, nil
}

// leave removes a replica. It may be repeated if its outcome is unknown: if there is no
// such replica then, the first attempt has removed it.
func (s *Server) leave(t Terms, vs rest.Values) (*Mutation, error) {
	node := vs["node_id"].Str
	left := map[string]string{"node_id": node}
	return &Mutation{
		What: fmt.Sprintf("leave of node %q", node), Longest: AdminWait(t), Repeats: true,
		DoneIf: rest.CodeUnknownNode, Done: left,
		Act: func(ctx context.Context) (int, any, error) {
			return http.StatusOK, left, s.opts.Node.Leave(ctx, node, vs["force"].Boolean)
		},
	}, nil
}

// transfer transfers leadership. It may be repeated if it names a replica. Otherwise it is
// repeated only if it has certainly not been done, because leadership might move once more.
// If the client asked a follower, the answer is usually lost, because the follower learns
// of the new leader before the old one has answered. The change of leader is then the
// answer.
func (s *Server) transfer(t Terms, vs rest.Values) (*Mutation, error) {
	node := vs["node_id"].Str
	answer := func(l cluster.Leader) any { return map[string]cluster.Leader{"leader": l} }
	before, led := s.opts.Node.Leader()
	m := &Mutation{What: "transfer of leadership", Longest: AdminWait(t), Repeats: node != ""}
	if node != "" {
		m.What += fmt.Sprintf(" to node %q", node)
	} else {
		m.Recorded = func() (status int, body any, known bool, err error) {
			now, leads := s.opts.Node.Leader()
			return http.StatusOK, answer(now), led && leads && now.NodeID != before.NodeID, nil
		}
	}
	m.Act = func(ctx context.Context) (int, any, error) {
		named := func(n cluster.NodeStatus) bool { return n.NodeID == node }
		if node != "" && !slices.ContainsFunc(s.opts.Node.Status().Nodes, named) {
			return 0, nil, fmt.Errorf("transfer of leadership to %q: %w", node, cluster.ErrUnknownNode)
		}
		if err := s.opts.Node.Transfer(ctx, node); err != nil {
			return 0, nil, err
		}
		return http.StatusOK, answer(s.leaderAfter(ctx, node)), nil
	}
	return m, nil
}

// leaderAfter waits briefly until the new leader is known after a transfer. It returns an
// empty value if that takes too long.
func (s *Server) leaderAfter(ctx context.Context, wanted string) cluster.Leader {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	for range backoff.Between(ctx, lookFirst, lookFirst) {
		if l, known := s.opts.Node.Leader(); known && (l.NodeID != s.opts.Node.NodeID() || l.NodeID == wanted) {
			return l
		}
	}
	return cluster.Leader{}
}

// nodeIDPattern matches the node ids that the cluster accepts (cluster.Options).
var nodeIDPattern = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$`)

var bodyJoin = rest.Schema{
	{Name: "node_id", Kind: rest.KindString, Required: true, Pattern: nodeIDPattern, Doc: "The replica's node id."},
	{Name: "peer_addr", Kind: rest.KindString, Required: true, MaxBytes: fsm.MaxName,
		Pattern: regexp.MustCompile(`^[^\s/]+:[0-9]{1,5}$`), Doc: "Address that other replicas dial: host:port."},
	{Name: "url", Kind: rest.KindString, Nullable: true, MaxBytes: fsm.MaxName,
		Pattern: regexp.MustCompile(`^https?://[^\s/]+(/\S*)?$`),
		Doc:     "REST URL at which clients reach the replica. Default: the replica's own --advertise-url."},
	{Name: "voter", Kind: rest.KindBool, Nullable: true,
		Doc: "Whether the replica becomes a voter once it has caught up. Default: true."},
}

var bodyLeave = rest.Schema{
	{Name: "node_id", Kind: rest.KindString, Required: true, MaxChars: 64, Doc: "The replica's node id."},
	{Name: "force", Kind: rest.KindBool, Nullable: true,
		Doc: "Remove the replica even if the cluster then loses its quorum. Default: false."},
}

// bodyTransfer: all fields are optional, and so is the body.
var bodyTransfer = rest.Schema{
	{Name: "node_id", Kind: rest.KindString, Nullable: true, MaxChars: 64,
		Doc: "Node id of the new leader. Default: the most up-to-date voter."},
}
