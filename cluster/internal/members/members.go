package members

import (
	"context"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
	"uuid"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
	"github.com/kvctrl/kvctrl/internal/telemetry/loglimit"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	// describeTimeout limits one request to one replica.
	describeTimeout = 3 * time.Second
	// MaxJoin limits the number of addresses in --join.
	MaxJoin = 64
)

// Membership manages a replica's membership: bootstrap, joining and removal. On the leader, it also executes the
// cluster's membership changes. It is safe for concurrent use.
type Membership struct {
	Config
	Node
	run       string // see Description.Run
	changes   chan change
	wasMember atomic.Bool      // this replica has certainly been a member; also recorded in the data directory
	logLimit  loglimit.Limiter // rate-limits warnings, by kind
	search    joinState
	list      joinList
	processes processTable
	probation probation
}

// Config holds a replica's identity and its bootstrap settings. cluster.Options describes the fields that have the same
// names there.
type Config struct {
	NodeID, URL, DataDir string
	JoinURLs             []string // Options.Join
	Expect               int      // Options.BootstrapExpect
	NoVote               bool
	Unauthenticated      bool
	Alone                bool // an empty replica immediately bootstraps a single-node cluster
	Discover             func(ctx context.Context, url string) (peer.Identity, error)

	// LeaderWait is how long raft may take to accept a membership change.
	LeaderWait time.Duration
	// LeaderlessLimit is how long a member waits for a leader before it checks whether it is still a member.
	LeaderlessLimit time.Duration
	// Members returns the members that are recorded in the state.
	Members func() []registry.Member

	Port    *peer.Port
	Cluster *peer.Cluster
	Files   Files
	Log     hclog.Logger
}

// Node is the replica's Raft node, as far as a Membership uses it. Any goroutine may call its methods.
type Node interface {
	// Raft returns the running Raft instance.
	Raft() *raft.Raft
	// Await runs a blocking call into raft, and waits for it until ctx ends.
	Await(ctx context.Context, call func() error) error

	// View returns the leader's ID, which is empty if unknown, whether this replica is the leader and has begun its
	// term, and a channel that is closed when either changes.
	View() (leaderID string, leading bool, changed <-chan struct{})
	// Leads returns the term in which this replica is the leader. Unlike View, it also checks raft's own state.
	Leads() (term uint64, ok bool)
	// NotLeading returns the error for a request that needs the leader. The error names the leader if it is known.
	NotLeading() error

	// Propose commits and applies an entry. It works only on the leader.
	Propose(ctx context.Context, entry []byte) error
	// Barrier commits an entry that changes nothing. It works only on the leader.
	Barrier(ctx context.Context) error
	// HandOver transfers leadership to another voter.
	HandOver(ctx context.Context) error
	// RaiseLevel raises the format level to the highest one that all members accept.
	RaiseLevel(ctx context.Context)
	// Lag returns how many entries a follower was behind at its latest report to this leader. known is false if the
	// follower has not reported recently.
	Lag(nodeID string) (entries uint64, known bool)
	// AppliedBy returns the applied index in that report, or 0 if there is none.
	AppliedBy(nodeID string) uint64

	// Applied returns the index of the last applied entry.
	Applied() uint64
	// Progress returns how far the data directory has advanced.
	Progress() peer.Progress
	// Level returns the format level of the state.
	Level() int
	// CheckState returns an error while the state has diverged or is disputed.
	CheckState() error

	// Fail stops the replica because of a fatal error.
	Fail(error)
	// Failed returns an error after a fatal error, and nil before.
	Failed() error
	// Stopping returns a channel that is closed when the replica begins to stop.
	Stopping() <-chan struct{}
}

// Files stores small text files in the data directory. Writes and removals are durable when they return. Read returns
// "" for a file that does not exist.
type Files interface {
	Read(name string) (string, error)
	Write(name, text string) error
	Remove(name string) error
}

// Load restores a replica's membership state from the data directory. After Raft has started, the caller sets Node,
// calls BeginProbation, registers Handlers, and runs Run, WatchForOriginal and Lead.
func Load(c Config) (*Membership, error) {
	m := &Membership{
		Config: c, run: uuid.New().String(), changes: make(chan change),
		logLimit:  loglimit.Limiter{Interval: time.Minute, Max: 64},
		list:      joinList{moved: map[raft.ServerID]movedMember{}},
		processes: processTable{byID: map[string]memberProcess{}},
		probation: probation{over: make(chan struct{})},
	}
	member, err := c.Files.Read(MemberFile)
	if err != nil {
		return nil, err
	}
	m.wasMember.Store(member != "")
	return m, m.loadAttempt()
}

// Handlers returns the package's peer handlers by path. Replicas that are in no cluster may call only peer.PathJoin and
// the paths below peer.PathFound.
func (m *Membership) Handlers() map[string]peer.Handler {
	return map[string]peer.Handler{
		pathDescribe:  peer.JSONHandler(m.handleDescribe),
		pathCallBack:  peer.JSONHandler(m.handleCallBack),
		pathPrepare:   peer.JSONHandler(m.handlePrepare),
		pathAbort:     peer.JSONHandler(m.handleAbort),
		pathAttempt:   peer.JSONHandler(m.handleAttemptStatus),
		pathCopyCheck: peer.JSONHandler(m.handleCopyCheck),
		pathAdded:     peer.JSONHandler(m.handleAdded),
		peer.PathJoin: peer.JSONHandler(m.handleJoin),
		pathLeave:     peer.JSONHandler(m.handleLeave),
		pathRemoved:   peer.JSONHandler(m.handleRemoved),
		pathMember:    peer.JSONHandler(m.handleMembershipStatus),
	}
}

// Identity returns the identity of this replica.
func (m *Membership) Identity() peer.Identity {
	return peer.Identity{NodeID: m.NodeID, PeerAddr: m.Port.Addr().String(), URL: m.URL, ClusterID: m.Cluster.ID()}
}

// configuration returns the newest configuration in the log, committed or not.
func (m *Membership) configuration() raft.Configuration {
	return m.Raft().GetConfiguration().Configuration() // answered from a copy, no error, no wait
}

// inConfiguration reports whether the newest Raft configuration lists this replica.
func (m *Membership) inConfiguration() bool {
	_, ok := Find(m.configuration(), m.NodeID)
	return ok
}

// Find returns the member with that id.
func Find(c raft.Configuration, id string) (raft.Server, bool) {
	return find(c, func(s raft.Server) bool { return s.ID == raft.ServerID(id) })
}

// findAt returns the member with that peer address.
func findAt(c raft.Configuration, addr string) (raft.Server, bool) {
	return find(c, func(s raft.Server) bool { return s.Address == raft.ServerAddress(addr) })
}

func find(c raft.Configuration, is func(raft.Server) bool) (raft.Server, bool) {
	i := slices.IndexFunc(c.Servers, is)
	if i < 0 {
		return raft.Server{}, false
	}
	return c.Servers[i], true
}

// IsVoter reports whether the configuration has a voter with the given ID.
func IsVoter(c raft.Configuration, id string) bool {
	s, ok := Find(c, id)
	return ok && s.Suffrage == raft.Voter
}

// OtherVoters returns the voters, except that with the id.
func OtherVoters(c raft.Configuration, id string) (voters []raft.Server) {
	for _, s := range c.Servers {
		if s.Suffrage == raft.Voter && string(s.ID) != id {
			voters = append(voters, s)
		}
	}
	return voters
}

// SoleVoter reports whether the member with that id is the only voter.
func SoleVoter(c raft.Configuration, id string) bool {
	return IsVoter(c, id) && len(OtherVoters(c, id)) == 0
}

// IDs formats the members' IDs for a message.
func IDs(c raft.Configuration) string {
	var ids []string
	for _, s := range c.Servers {
		ids = append(ids, strconv.Quote(string(s.ID)))
	}
	slices.Sort(ids)
	return strings.Join(ids, ", ")
}

// Record returns the state's record of a replica, or the zero value.
func (m *Membership) Record(id string) registry.Member {
	for _, r := range m.Members() {
		if r.NodeID == id {
			return r
		}
	}
	return registry.Member{}
}
