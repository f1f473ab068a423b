package cluster

import (
	"context"
	"errors"
	"math"
	"slices"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/members"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	// reportTick is how often a follower reports to the leader, and gets its list of members.
	reportTick = time.Second
	// retryTick is how soon it tries again. It also reports that often to a leader of an earlier
	// release, whose messages have no commit points.
	retryTick = 50 * time.Millisecond
	// reportTimeout limits one report. A new leader ends it sooner.
	reportTimeout = time.Second
)

const pathReport = "/cluster/commit"

// report is what a follower says of itself to the leader.
type report struct {
	Applied uint64 `json:"applied"`
	Version string `json:"version,omitempty"` // the first release says neither this nor the level
	// Level is the newest format level that it lets the cluster write (Options.FormatLevel).
	Level int `json:"format_level,omitempty"`
	// The rest is for leaders of release 63fd4a1. Members asks for their list. Term and Stamp tell
	// them that this node followed nobody else when they sent Stamp.
	Members bool   `json:"nodes"`
	Term    uint64 `json:"term"`
	Stamp   int64  `json:"stamp"`
}

// reportAnswer is what the leader answers.
type reportAnswer struct {
	Term   uint64 `json:"term"`
	Commit uint64 `json:"commit"`
	// Clock is what the leader's clock shows, for its commit points.
	Clock  time.Duration `json:"stamp"`
	Points bool          `json:"points"` // its messages have them
	// AgeNS is the age of the leader's commit point. Release 63fd4a1 has no other: neither its
	// leaders nor its followers know those in raft's messages.
	AgeNS *int64 `json:"age_ns,omitempty"`
	// Members are the members as the leader sees them.
	Members []NodeStatus `json:"members,omitempty"`
}

// heardReport is the last report of a replica to this one, which leads.
type heardReport struct {
	report
	at     time.Time
	commit uint64 // the commit index then
	lag    uint64 // how far Applied is behind the commit index at the report before this one
}

func (n *Node) lastReport(id string) (heardReport, bool) {
	r, _ := n.reports.Load(id)
	heard, ok := r.(heardReport)
	return heard, ok
}

// lag returns how many entries a replica was behind when it reported last, and whether it did so lately. Reports are of
// different times, so their applied indexes cannot be compared.
func (n *Node) lag(id string) (entries uint64, lately bool) {
	r, ok := n.lastReport(id)
	if !ok {
		return math.MaxUint64, false
	}
	return r.commit - min(r.Applied, r.commit), time.Since(r.at) <= n.contactLimit()
}

// leaderList are the members as the leader sees them.
type leaderList struct {
	nodes []NodeStatus
	at    time.Time // when it arrived
}

// reportToLeader reports regularly while this node follows a leader. Owner: Node, until it stops.
func (n *Node) reportToLeader() {
	for {
		s, changed := n.view.get()
		pause := retryTick
		if s.leader.ID != "" && s.leader.ID != n.id && n.sendReport() {
			pause = reportTick
		}
		select {
		case <-n.life.Done():
			return
		case <-time.After(pause):
		case <-changed: // report to a new leader at once
		}
	}
}

// sendReport sends one. It returns false if another one is needed soon.
func (n *Node) sendReport() bool {
	ctx, cancel := context.WithTimeout(n.life, reportTimeout)
	defer cancel()
	to, err := n.leaderTarget()
	if err != nil {
		return false
	}
	ctx, release := n.view.whileLeading(ctx, to)
	defer release()
	begin := time.Now()
	r := report{
		Applied: n.machine.Applied(), Version: n.opts.Version, Level: n.opts.FormatLevel,
		Members: true, Term: n.raft.CurrentTerm(),
	}
	r.Stamp = n.fresh.stampOf(r.Term)
	var a reportAnswer
	if err := n.port.Ask(ctx, to, pathReport, r, &a); err != nil {
		if ctx.Err() == nil && !errors.Is(err, ErrNotLeader) {
			n.log.Debug("cannot send this replica's status report to the leader",
				"node", to.ID, "peer", to.Addr, "error", err)
		}
		return false // the staleness will show it
	}
	n.partition.RecordLeaderContact()
	n.fresh.answered(a.Term, a.Commit, begin, time.Now(), a.Clock)
	n.leaderClock.Store(&leaderClock{term: a.Term, reading: a.Clock, received: time.Now()})
	if a.AgeNS != nil {
		n.fresh.record(begin.Add(-time.Duration(*a.AgeNS)), a.Commit, n.machine.Applied())
	}
	n.leaderList.Store(&leaderList{a.Members, time.Now()})
	return a.Points
}

// serveReport answers a follower.
func (n *Node) serveReport(_ context.Context, from Identity, r report) (reportAnswer, error) {
	term, leads := n.leads()
	if !leads {
		return reportAnswer{}, n.notLeading()
	}
	p, sure := n.commitPoint(time.Now())
	now := time.Now()
	a := reportAnswer{Term: term, Commit: n.raft.CommitIndex(), Clock: now.Sub(n.clock), Points: true}
	if _, ok := members.Find(n.configuration(), from.NodeID); ok {
		r.Level = max(r.Level, registry.Level1)
		before := a.Commit
		if last, ok := n.lastReport(from.NodeID); ok {
			before = last.commit
		}
		n.reports.Store(from.NodeID, heardReport{r, now, a.Commit, before - min(r.Applied, before)})
	}
	if sure {
		a.AgeNS = new(int64(a.Clock - p.At))
	}
	if r.Members {
		a.Members = n.memberStatuses(Status{
			Role: "leader", Leader: Leader{NodeID: n.id}, CommitIndex: a.Commit, AppliedIndex: n.machine.Applied(),
		})
	}
	return a, nil
}

// NodeStatus is one replica as the leader sees it. Only the leader hears from all replicas.
// Followers get its list once a second, so that every replica shows the same. Unknown
// values are nil.
type NodeStatus struct {
	NodeID        string  `json:"node_id"`
	PeerAddr      string  `json:"peer_addr"`
	URL           string  `json:"url"`
	Voter         bool    `json:"voter"`
	Joining       bool    `json:"joining,omitempty"` // it becomes a voter once it has caught up
	Role          string  `json:"role,omitempty"`    // leader or follower; empty if unknown
	Reachable     *bool   `json:"reachable"`
	LastContactMS *int64  `json:"last_contact_ms"`
	AppliedIndex  *uint64 `json:"applied_index"`
	// Lag is how many entries were committed when the replica reported, and not applied there when
	// it reported again, a second later. It is unknown for one that does not answer.
	Lag         *uint64 `json:"lag"`
	Version     string  `json:"version,omitempty"`      // empty if unknown, as for the first release
	FormatLevel int     `json:"format_level,omitempty"` // the newest that it lets the cluster write; 0 if unknown
}

// memberStatuses returns the members for a status: the leader's list if there is one, and
// otherwise what this node knows.
func (n *Node) memberStatuses(s Status) []NodeStatus {
	leading, now := n.IsLeader(), time.Now()
	if list := n.leaderList.Load(); !leading && s.Leader.NodeID != "" && list != nil && len(list.nodes) > 0 {
		return n.aged(list.nodes, s.Leader.NodeID, now.Sub(list.at))
	}
	var out []NodeStatus
	for _, server := range n.configuration().Servers {
		id := string(server.ID)
		known := n.membership.Record(id)
		node := NodeStatus{
			NodeID: id, PeerAddr: string(server.Address), URL: n.urlOf(id), Voter: server.Suffrage == raft.Voter,
		}
		node.Joining = !node.Voter && known.Voter
		switch {
		case id == s.Leader.NodeID:
			node.Role = "leader"
		case id == n.id:
			node.Role = s.Role
		case s.Leader.NodeID != "":
			node.Role = "follower"
		}
		switch {
		case id == n.id:
			node.Reachable, node.LastContactMS, node.AppliedIndex = new(true), new(int64(0)), new(s.AppliedIndex)
			node.Version, node.FormatLevel = n.opts.Version, n.opts.FormatLevel
			if leading {
				node.Lag = new(uint64(0)) // it applies what it commits
			}
		case leading, s.Leader.NodeID == "": // it asks the others for their votes
			if last, answers, known := n.parts.transport.LastContact(server.ID); known {
				ago := now.Sub(last)
				node.Reachable, node.LastContactMS = new(answers && ago <= n.contactLimit()), new(ago.Milliseconds())
			}
			if r, ok := n.lastReport(id); ok {
				node.AppliedIndex, node.Lag = new(r.Applied), new(r.lag)
				node.Version, node.FormatLevel = r.Version, r.Level
			}
		case id == s.Leader.NodeID: // its list has not come yet
			if last := n.raft.LastContact(); !last.IsZero() {
				node.Reachable, node.LastContactMS = new(true), new(now.Sub(last).Milliseconds())
			}
		}
		if node.Reachable != nil && !*node.Reachable {
			node.Lag = nil // its last report says nothing about now
		} else if node.AppliedIndex != nil && node.Lag == nil {
			node.Lag = new(s.CommitIndex - min(*node.AppliedIndex, s.CommitIndex))
		}
		out = append(out, node)
	}
	return out
}

// contactLimit is how long ago a replica may have been heard and still count as
// reachable. It allows for some late requests and responses.
func (n *Node) contactLimit() time.Duration { return max(2*time.Second, 2*n.leaderWait()) }

// aged returns the leader's list with the time since it arrived added.
func (n *Node) aged(list []NodeStatus, leader string, age time.Duration) []NodeStatus {
	out := slices.Clone(list)
	for i := range out {
		s := &out[i]
		if s.LastContactMS != nil {
			s.LastContactMS = new(*s.LastContactMS + age.Milliseconds())
		}
		if s.NodeID == leader {
			s.Reachable = new(age <= reportTick+n.contactLimit())
		}
		if s.Reachable != nil && !*s.Reachable { // a leader of the second release still says 0
			s.Lag = nil
		}
	}
	return out
}
