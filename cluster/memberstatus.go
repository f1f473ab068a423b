package cluster

import (
	"slices"
	"time"

	"github.com/hashicorp/raft"
)

// NodeStatus is one replica as the leader sees it. Only the leader hears from all replicas.
// Followers get its list once a second, so that every replica shows the same. Unknown
// values are nil.
type NodeStatus struct {
	NodeID        string  `json:"node_id"`
	PeerAddr      string  `json:"peer_addr"`
	URL           string  `json:"url"`
	Voter         bool    `json:"voter"`
	Joining       bool    `json:"joining,omitempty"` // The replica becomes a voter once it has caught up.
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
	list := n.leaderInfo.members.Load()
	if !leading && s.Leader.NodeID != "" && list != nil && len(list.nodes) > 0 {
		return n.aged(list.nodes, s.Leader.NodeID, now.Sub(list.receivedAt))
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
			if r, ok := n.followerReports.latest(id); ok {
				node.AppliedIndex, node.Lag = new(r.Applied), new(r.sustainedLag)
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
			s.Reachable = new(age <= reportInterval+n.contactLimit())
		}
		if s.Reachable != nil && !*s.Reachable { // a leader of the second release still says 0
			s.Lag = nil
		}
	}
	return out
}
