package replica

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"regexp"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/cluster/memberlist"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// membershipChangeTimeout is the time allowed for a join, leave or leadership transfer once there is a leader.
const membershipChangeTimeout = 15 * time.Second

// AdminWait returns Mutation.Longest for an administrative mutation: the wait for a leader plus the time for the
// change.
func AdminWait(opts RequestOptions) time.Duration {
	return max(opts.Timeout, DefaultHold) + membershipChangeTimeout
}

// handleMembers handles GET /admin/members. Every agent polls it, so unlike the status, it does not examine the fleet.
func (s *Server) handleMembers(w http.ResponseWriter, r *http.Request) error {
	if err := s.opts.Node.Ready(); err != nil { // The list may be outdated.
		return &rest.Problem{Code: rest.CodeNotReady, Detail: err.Error()}
	}
	status, me := s.Status()
	view := memberlist.View{ClusterID: me.ClusterID, NodeID: status.NodeID, Members: []memberlist.Member{}}
	if addr, ok := r.Context().Value(http.LocalAddrContextKey).(net.Addr); ok {
		view.LocalAddr = addr.String()
	}
	for _, p := range s.opts.Planes.reporters {
		if p.plane == Servers {
			view.CoordinatorPort = p.port()
		}
	}
	for _, node := range status.Nodes {
		view.Members = append(view.Members, memberlist.Member{NodeID: node.NodeID, URL: node.URL})
	}
	return s.WriteJSON(w, http.StatusOK, view)
}

// joinMutation builds the mutation of POST /admin/join. The mutation is idempotent: a replica that is already a
// member as requested is left unchanged.
func (s *Server) joinMutation(opts RequestOptions, vs rest.Values) (*Mutation, error) {
	request := cluster.JoinRequest{
		NodeID:   vs["node_id"].Str,
		PeerAddr: vs["peer_addr"].Str,
		URL:      vs["url"].Str,
		Voter:    !vs["voter"].Present || vs["voter"].Boolean,
	}
	return &Mutation{
		What:    fmt.Sprintf("join of node %q", request.NodeID),
		Longest: AdminWait(opts),
		Repeats: true,
		Act: func(ctx context.Context) (int, any, error) {
			result, err := s.opts.Node.Join(ctx, request)
			return http.StatusOK, result, err
		},
	}, nil
}

// leaveMutation builds the mutation of POST /admin/leave. If a retry finds that the replica is not a member, the
// earlier attempt has succeeded.
func (s *Server) leaveMutation(opts RequestOptions, vs rest.Values) (*Mutation, error) {
	node := vs["node_id"].Str
	response := map[string]string{"node_id": node}
	return &Mutation{
		What:    fmt.Sprintf("leave of node %q", node),
		Longest: AdminWait(opts),
		Repeats: true,
		DoneIf:  rest.CodeUnknownNode,
		Done:    response,
		Act: func(ctx context.Context) (int, any, error) {
			return http.StatusOK, response, s.opts.Node.Leave(ctx, node, vs["force"].Boolean)
		},
	}, nil
}

// transferMutation builds the mutation of POST /admin/transfer. A transfer to a named replica is idempotent. A
// transfer without a target is not, because a retry could move leadership again. A forwarding follower usually
// loses the response when the leader changes, so an observed change of leader counts as success.
func (s *Server) transferMutation(opts RequestOptions, vs rest.Values) (*Mutation, error) {
	node := vs["node_id"].Str
	response := func(l cluster.Leader) any { return map[string]cluster.Leader{"leader": l} }
	oldLeader, hadLeader := s.opts.Node.Leader()
	m := &Mutation{What: "transfer of leadership", Longest: AdminWait(opts), Repeats: node != ""}
	if node != "" {
		m.What += fmt.Sprintf(" to node %q", node)
	} else {
		m.Recorded = func() (status int, body any, known bool, err error) {
			newLeader, hasLeader := s.opts.Node.Leader()
			changed := hadLeader && hasLeader && newLeader.NodeID != oldLeader.NodeID
			return http.StatusOK, response(newLeader), changed, nil
		}
	}
	m.Act = func(ctx context.Context) (int, any, error) {
		isTarget := func(n cluster.NodeStatus) bool { return n.NodeID == node }
		if node != "" && !slices.ContainsFunc(s.opts.Node.Status().Nodes, isTarget) {
			return 0, nil, fmt.Errorf("transfer of leadership to %q: %w", node, cluster.ErrUnknownNode)
		}
		if err := s.opts.Node.Transfer(ctx, node); err != nil {
			return 0, nil, err
		}
		return http.StatusOK, response(s.waitForNewLeader(ctx, node)), nil
	}
	return m, nil
}

// waitForNewLeader returns the leader after a leadership transfer, or the zero value if none is known within one
// second. targetID is the requested leader, or "".
func (s *Server) waitForNewLeader(ctx context.Context, targetID string) cluster.Leader {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	for range backoff.Attempts(ctx, minLeaderPoll, minLeaderPoll) {
		l, known := s.opts.Node.Leader()
		isSuccessor := l.NodeID != s.opts.Node.NodeID() || l.NodeID == targetID
		if known && isSuccessor {
			return l
		}
	}
	return cluster.Leader{}
}

// nodeIDPattern matches the node ids that the cluster accepts (cluster.Options).
var nodeIDPattern = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$`)

// bodyJoin is the request body of POST /admin/join.
var bodyJoin = rest.Schema{
	{Name: "node_id", Kind: rest.KindString, Required: true, Pattern: nodeIDPattern, Doc: "The replica's node id."},
	{Name: "peer_addr", Kind: rest.KindString, Required: true, MaxBytes: fsm.MaxName,
		Pattern: regexp.MustCompile(`^[^\s/]+:[0-9]{1,5}$`),
		Doc:     "Address that other replicas dial: host:port. Start a new replica with --bootstrap-expect 0."},
	{Name: "url", Kind: rest.KindString, Nullable: true, MaxBytes: fsm.MaxName,
		Pattern: regexp.MustCompile(`^https?://[^\s/]+(/\S*)?$`),
		Doc:     "REST URL to record for a member that is down. A running replica reports its own --advertise-url."},
	{Name: "voter", Kind: rest.KindBool, Nullable: true,
		Doc: "Whether the replica becomes a voter once it has caught up. Default: true."},
}

// bodyLeave is the request body of POST /admin/leave.
var bodyLeave = rest.Schema{
	{Name: "node_id", Kind: rest.KindString, Required: true, MaxChars: 64, Doc: "The replica's node id."},
	{Name: "force", Kind: rest.KindBool, Nullable: true,
		Doc: "Remove the replica even if the cluster then loses its quorum. Default: false."},
}

// bodyTransfer is the optional body of POST /admin/transfer.
var bodyTransfer = rest.Schema{
	{Name: "node_id", Kind: rest.KindString, Nullable: true, MaxChars: 64,
		Doc: "Node id of the new leader. Default: a voter that has caught up."},
}
