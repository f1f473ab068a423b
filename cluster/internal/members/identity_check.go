package members

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
)

// A data directory can be copied, so it does not prove that a process is the member. The member is the process that
// responds at its address in the Raft configuration. While no process responds there, another one is admitted
// provisionally, unless its data is older than what the member last reported. This file has the checks that running
// replicas make, and copy.go those that a suspected copy makes.

// memberProcess is what this replica knows about the process of another member.
type memberProcess struct {
	current     peer.Process // the process that last responded at the member's address
	provisional string       // the claim that was admitted while current did not respond; see claimKey
}

// processTable maps node IDs to their processes. It is safe for concurrent use.
type processTable struct {
	mu   sync.Mutex
	byID map[string]memberProcess
}

func (s *processTable) get(id string) memberProcess {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.byID[id]
}

// claimKey identifies the process behind a claim. Releases before 0.5 give only their address.
func claimKey(c peer.Claim) string { return cmp.Or(c.Run, c.PeerAddr) }

// copyError says why a process is not the member whose data it has.
type copyError struct {
	reason string
	// certain is false if the process may yet turn out to be at the member's address.
	certain bool
}

func (e *copyError) Error() string { return e.reason }

// Process implements peer.Guard.
func (m *Membership) Process() peer.Process { return peer.Process{Run: m.run, Progress: m.Progress()} }

// Observe records the process that has responded at a member's address, and disconnects any other process that was
// admitted provisionally.
func (m *Membership) Observe(id string, p peer.Process) {
	m.processes.mu.Lock()
	provisional := m.processes.byID[id].provisional
	m.processes.byID[id] = memberProcess{current: p}
	m.processes.mu.Unlock()
	if provisional != "" && provisional != p.Run {
		m.Port.Disconnect(id, p.Run)
	}
}

// Admit implements peer.Guard. For a process that it has not seen before, it asks which process responds at the
// member's address.
func (m *Membership) Admit(ctx context.Context, c peer.Claim) error {
	known, isMember := Find(m.configuration(), c.NodeID)
	if !isMember || c.ClusterID == "" {
		return nil
	}
	at := m.Target(known)
	seen := m.processes.get(c.NodeID)
	key := claimKey(c)
	isOldReleaseAtAddress := key == at.Addr
	isKnownProcess := key == seen.current.Run || key == seen.provisional
	if isOldReleaseAtAddress || isKnownProcess {
		return nil
	}

	calling, cancel := context.WithTimeout(ctx, m.callbackTimeout())
	defer cancel()
	current, err := m.Describe(calling, at)
	// A claim from a release before 0.5 has no run, so only its address can tell it from the member.
	isDistinguishable := c.Run != "" || current.PeerAddr != c.PeerAddr
	switch {
	case ctx.Err() != nil:
		return context.Cause(ctx)
	case err == nil && current.Run != c.Run && isDistinguishable:
		return &copyError{reason: fmt.Sprintf("node %q is running at %s", c.NodeID, at.Addr), certain: true}
	case err == nil && c.Run != "": // The claim is from the process at the member's address.
		m.Observe(c.NodeID, current.process())
		return nil
	}
	// The member's address has not settled the question, so admit the process provisionally unless its data is old.
	if err := m.checkCurrent(known, c); err != nil {
		return err
	}
	m.processes.mu.Lock()
	defer m.processes.mu.Unlock()
	m.processes.byID[c.NodeID] = memberProcess{current: m.processes.byID[c.NodeID].current, provisional: key}
	return nil
}

// callbackTimeout limits the request with which Admit checks a claim. It is below the timeout of Raft's dials.
func (m *Membership) callbackTimeout() time.Duration { return min(m.LeaderWait, 2*time.Second) }

// checkCurrent returns an error if the data of a claim is older than what the member was last seen with.
func (m *Membership) checkCurrent(known raft.Server, c peer.Claim) error {
	current := m.processes.get(c.NodeID).current
	if c.Run == "" || c.Run == current.Run || !c.Progress.Behind(current.Progress) {
		return nil
	}
	addr := m.Address(known)
	return &copyError{
		reason:  fmt.Sprintf("node %q has run at %s with newer data", c.NodeID, addr),
		certain: c.PeerAddr != addr,
	}
}

// pathCopyCheck is the peer route at which a replica asks whether the responder considers it a copy. The path is part
// of the peer protocol, and must not change.
const pathCopyCheck = peer.PathFound + "seat"

// copyCheckResponse is the response to pathCopyCheck.
type copyCheckResponse struct {
	// Copy is the reason why the sender is certainly a copy, or "".
	Copy string `json:"copy,omitempty"`
	// Leading and Withheld describe the responder.
	Leading  bool `json:"leading"`
	Withheld bool `json:"withheld"`
}

func (m *Membership) handleCopyCheck(ctx context.Context, from peer.Identity, _ none) (copyCheckResponse, error) {
	if m.Cluster.ID() == "" {
		return copyCheckResponse{}, m.Waiting()
	}
	v := copyCheckResponse{Withheld: m.Withheld() != nil}
	_, v.Leading = m.Leads()
	if refused, ok := errors.AsType[*copyError](m.Admit(ctx, peer.ClaimOf(ctx))); ok && refused.certain {
		v.Copy = refused.reason
		m.logLimit.Log(m.Log.Warn, "copy "+from.NodeID, "refused a process that runs on a copy of a member's data",
			"node", from.NodeID, "peer", from.PeerAddr, "reason", refused.reason)
	}
	return v, nil
}
