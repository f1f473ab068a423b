package peer

import (
	"fmt"
	"sync"
)

// Identity identifies a replica.
type Identity struct {
	NodeID    string `json:"node_id"`
	PeerAddr  string `json:"peer_addr"`
	URL       string `json:"url"`
	ClusterID string `json:"cluster_id"` // "" if none yet
}

// Target returns where to reach the replica.
func (i Identity) Target() Target { return Target{i.NodeID, i.PeerAddr} }

// Cluster holds the ID of the cluster that a replica belongs to. The ID never changes once it is set, and is written to
// disk before any other replica learns of it. Cluster is safe for concurrent use.
type Cluster struct {
	node    string
	persist func(id string) error

	mu       sync.Mutex
	id       string // "" if none yet
	expected string // the cluster that the replica has agreed to bootstrap or join
}

// NewCluster returns the Cluster of a replica. id is "" if the replica is in no cluster yet. persist writes the cluster
// ID to disk, and may be nil.
func NewCluster(node, id string, persist func(id string) error) *Cluster {
	return &Cluster{node: node, id: id, persist: persist}
}

// ID returns the cluster's id, "" if there is none yet.
func (c *Cluster) ID() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.id
}

// Expect allows Raft connections from the cluster with the given ID, and from no other cluster. An empty ID withdraws
// the permission. Expect returns false if the replica already belongs to another cluster.
func (c *Cluster) Expect(id string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.id != "" {
		return c.id == id
	}
	c.expected = id
	return true
}

// Enter makes this replica part of that cluster, permanently.
func (c *Cluster) Enter(id string) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.enterLocked(id)
}

func (c *Cluster) enterLocked(id string) error {
	switch {
	case c.id == id:
		return nil
	case c.id != "":
		return fmt.Errorf("this node is in cluster %q and cannot join cluster %q", c.id, id)
	}
	if c.persist != nil {
		if err := c.persist(id); err != nil {
			return err
		}
	}
	c.id = id
	c.expected = ""
	return nil
}

// check accepts or rejects a dialer's hello (see DESIGN.md, "The peer port"). If check accepts a Raft connection while
// the replica is in no cluster, the replica enters the dialer's cluster.
func (c *Cluster) check(kind byte, h hello) *Rejection {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case h.Wanted != "" && h.Wanted != c.node:
		return refuse(WrongNode, "this is node %q, not %q: the address now belongs to another node", c.node, h.Wanted)
	case h.NodeID == c.node:
		return refuse(SameNode,
			"this is also node %q: two replicas have the same node id, or a replica is connecting to itself", c.node)
	case h.ClusterID != "" && c.id != "" && h.ClusterID != c.id:
		return refuse(WrongCluster, "this node is in cluster %q, not %q", c.id, h.ClusterID)
	case kind != streamRaft:
		return nil // checked for each request
	case h.ClusterID == "":
		return refuse(noCluster, "node %q is not in a cluster and cannot send Raft messages", h.NodeID)
	case c.id == h.ClusterID:
		return nil
	case h.ClusterID != c.expected:
		return refuse(notExpected, "this node is not in a cluster and has not agreed to join cluster %q", h.ClusterID)
	}
	if err := c.enterLocked(h.ClusterID); err != nil {
		return refuse(notExpected, "this node cannot record its cluster id: %v", err)
	}
	return nil
}
