package rest

import (
	"net/http"
	"strconv"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
)

// Headers of every response. They describe the responding replica and the freshness of its state.
const (
	HeaderNode      = "X-Kvctrl-Node"
	HeaderRole      = "X-Kvctrl-Role"
	HeaderLeader    = "X-Kvctrl-Leader"
	HeaderIndex     = "X-Kvctrl-Index"
	HeaderStaleness = "X-Kvctrl-Staleness-Ms"
)

// HeaderMiss carries the likely reason for a cache miss, in an empty response to POST /lookup.
const HeaderMiss = "X-Kvctrl-Miss"

// HeaderCommit is a request header of POST /events that delays the response until every batch is committed. Without
// the header, a replica may respond while the batches are buffered in memory, waiting for a leader.
const HeaderCommit = "X-Kvctrl-Commit"

// replicaInfo holds the values of the replica headers of a response.
type replicaInfo struct {
	Node   string            // this replica's node ID
	Role   string            // "leader", "follower" or "candidate"
	Leader string            // the leader's URL, or "" if unknown
	Fresh  cluster.Freshness // applied index and staleness of this replica's state
}

// ReplicaInfo returns this replica's identity, role and freshness without waiting. If the error is not nil, the
// replica cannot serve reads; the result is still valid, with unknown staleness.
func (s *Server) ReplicaInfo() (replicaInfo, error) {
	n := s.Node
	leader, known := n.Leader()
	info := replicaInfo{Node: n.NodeID(), Role: "candidate", Leader: leader.URL}
	switch {
	case n.IsLeader():
		info.Role = "leader"
	case known:
		info.Role = "follower"
	}
	var err error
	if info.Fresh, err = n.Read(s.Life, cluster.Read{}); err != nil {
		info.Fresh = cluster.Freshness{Index: s.Applied(), Staleness: cluster.StalenessUnknown}
	}
	return info, err
}

// SetReplicaHeaders sets the response headers that describe this replica and the freshness of its state.
func (s *Server) SetReplicaHeaders(h http.Header) {
	info, _ := s.ReplicaInfo()
	h.Set(HeaderNode, info.Node)
	h.Set(HeaderRole, info.Role)
	h.Set(HeaderLeader, info.Leader)
	setFreshnessHeaders(h, info.Fresh)
}

// setFreshnessHeaders sets HeaderIndex and HeaderStaleness.
func setFreshnessHeaders(h http.Header, f cluster.Freshness) {
	h.Set(HeaderIndex, strconv.FormatUint(f.Index, 10))
	h.Set(HeaderStaleness, StalenessMs(f))
}

// StalenessMs formats the value of HeaderStaleness: milliseconds, or "" if the staleness is unknown.
func StalenessMs(f cluster.Freshness) string {
	if f.Staleness == cluster.StalenessUnknown {
		return ""
	}
	// Rounded up, because it is an upper bound.
	return strconv.FormatInt(int64((f.Staleness+time.Millisecond-1)/time.Millisecond), 10)
}
