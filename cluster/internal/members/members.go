package members

import (
	"context"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/google/uuid"
	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
	"github.com/kvctrl/kvctrl/internal/telemetry/loglimit"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	// describeTimeout limits one request to one replica.
	describeTimeout = 3 * time.Second
	// MaxJoin limits the number of addresses to ask.
	MaxJoin = 64
)

// Membership is a replica's place in its cluster: how it gets one, and, while the replica leads, who
// else is a member. Any goroutine.
type Membership struct {
	Config
	Node
	run       string // random id of this run of the process
	changes   chan change
	wasMember atomic.Bool      // this replica has certainly been a member; also recorded in the data directory
	limits    loglimit.Limiter // for warnings, by kind
	search    search
	list      joinList
}

// Config says who a replica is and what it is to join. cluster.Options describes the fields that have
// the same names there.
type Config struct {
	NodeID, URL, DataDir string
	JoinURLs             []string // Options.Join
	Expect               int      // Options.BootstrapExpect
	NoVote               bool
	Alone                bool // an empty replica becomes a cluster of one at once
	Discover             func(ctx context.Context, url string) (peer.Identity, error)

	// LeaderWait is how long raft may take to accept a membership change.
	LeaderWait time.Duration
	// LeaderlessLimit is how long a member waits for a leader before it checks whether it is still a member.
	LeaderlessLimit time.Duration
	// Members returns the members that are recorded in the state. It is nil if the state records none.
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

	// Applied returns the index of the last applied entry.
	Applied() uint64
	// Level returns the format level of the state.
	Level() int

	// Fail stops the replica because of a fatal error.
	Fail(error)
	// Failed returns an error after a fatal error, and nil before.
	Failed() error
	// Stopping returns a channel that is closed when the replica begins to stop.
	Stopping() <-chan struct{}
}

// Files are the small files of a data directory. A write or removal is on disk when
// it returns. Read returns "" for a file that does not exist.
type Files interface {
	Read(name string) (string, error)
	Write(name, text string) error
	Remove(name string) error
}

// Load returns the membership of a replica, as an earlier run has left it. Once raft has started and Node is set,
// Run, Lead and what Handlers returns do the work.
func Load(c Config) (*Membership, error) {
	m := &Membership{
		Config: c, run: uuid.NewString(), changes: make(chan change),
		limits: loglimit.Limiter{Every: time.Minute, Max: 64},
		list:   joinList{moved: map[raft.ServerID]movedMember{}},
	}
	member, err := c.Files.Read(MemberFile)
	if err != nil {
		return nil, err
	}
	m.wasMember.Store(member != "")
	return m, m.loadAttempt()
}

// Handlers are the requests about clusters and their members. Those below peer.PathFound are also open
// to replicas that are in no cluster.
func (m *Membership) Handlers() map[string]peer.Handler {
	return map[string]peer.Handler{
		pathDescribe:  peer.Answer(m.handleDescribe),
		pathPrepare:   peer.Answer(m.answerPrepare),
		pathAbort:     peer.Answer(m.answerAbort),
		pathAttempt:   peer.Answer(m.answerAttempt),
		pathAdded:     peer.Answer(m.answerAdded),
		peer.PathJoin: peer.Answer(m.answerJoin),
		pathLeave:     peer.Answer(m.answerLeave),
		pathRemoved:   peer.Answer(m.answerRemoved),
		pathMember:    peer.Answer(m.answerMember),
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

// listed reports whether the newest configuration lists this replica.
func (m *Membership) listed() bool {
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

// IsVoter reports whether there is a member with that id, and it votes.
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

// IDs lists the members, for people.
func IDs(c raft.Configuration) string {
	var ids []string
	for _, s := range c.Servers {
		ids = append(ids, strconv.Quote(string(s.ID)))
	}
	slices.Sort(ids)
	return strings.Join(ids, ", ")
}

func (m *Membership) recorded() []registry.Member {
	if m.Members == nil {
		return nil
	}
	return m.Members()
}

// Record returns the state's record of a replica, or the zero value.
func (m *Membership) Record(id string) registry.Member {
	for _, r := range m.recorded() {
		if r.NodeID == id {
			return r
		}
	}
	return registry.Member{}
}

// AskAll calls f for all of them at the same time, and returns the results in the same order. f has a
// time limit.
func AskAll[T, R any](all []T, f func(T) R) []R {
	results := make([]R, len(all))
	var wg sync.WaitGroup
	for i, one := range all {
		wg.Go(func() { results[i] = f(one) })
	}
	wg.Wait()
	return results
}
