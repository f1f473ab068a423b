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

// A data directory can be copied, so it does not prove that a process is the member. The process that responds at the
// member's address holds the member's seat. While nobody responds there, another process may stand in, unless its data
// is older than what the member was last seen with. This file has the side of the running replicas, and copy.go that
// of the copy.

// seat is what this replica knows about the process of another member.
type seat struct {
	holder  peer.Process // the process that last responded at the member's address
	standIn string       // the claim that was admitted while the holder did not respond; see claimKey
}

// seats is safe for concurrent use.
type seats struct {
	mu   sync.Mutex
	byID map[string]seat
}

func (s *seats) get(id string) seat {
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

// Observe records the process that has responded at a member's address. A stand-in loses its connections.
func (m *Membership) Observe(id string, p peer.Process) {
	m.seats.mu.Lock()
	standIn := m.seats.byID[id].standIn
	m.seats.byID[id] = seat{holder: p}
	m.seats.mu.Unlock()
	if standIn != "" && standIn != p.Run {
		m.Port.Disconnect(id, p.Run)
	}
}

// Admit implements peer.Guard. It calls the member back only for a process that it has not seen there before.
func (m *Membership) Admit(ctx context.Context, c peer.Claim) error {
	known, isMember := Find(m.configuration(), c.NodeID)
	if !isMember || c.ClusterID == "" {
		return nil
	}
	at, s := m.Target(known), m.seats.get(c.NodeID)
	if key := claimKey(c); key == at.Addr || key == s.holder.Run || key == s.standIn {
		return nil
	}

	calling, cancel := context.WithTimeout(ctx, m.callbackTimeout())
	defer cancel()
	holder, err := m.Describe(calling, at)
	switch {
	case ctx.Err() != nil:
		return context.Cause(ctx)
	case err == nil && holder.Run != c.Run && (c.Run != "" || holder.PeerAddr != c.PeerAddr):
		return &copyError{reason: fmt.Sprintf("node %q is running at %s", c.NodeID, at.Addr), certain: true}
	case err == nil && c.Run != "":
		m.Observe(c.NodeID, holder.process())
		return nil
	}
	if err := m.checkCurrent(known, c); err != nil {
		return err
	}
	m.seats.mu.Lock()
	defer m.seats.mu.Unlock()
	m.seats.byID[c.NodeID] = seat{holder: m.seats.byID[c.NodeID].holder, standIn: claimKey(c)}
	return nil
}

// callbackTimeout limits the request with which Admit checks a claim. It is below the timeout of Raft's dials.
func (m *Membership) callbackTimeout() time.Duration { return min(m.LeaderWait, 2*time.Second) }

// checkCurrent returns an error if the data of a claim is older than what the member was last seen with.
func (m *Membership) checkCurrent(known raft.Server, c peer.Claim) error {
	holder := m.seats.get(c.NodeID).holder
	if c.Run == "" || c.Run == holder.Run || !c.Progress.Behind(holder.Progress) {
		return nil
	}
	addr := m.Address(known)
	return &copyError{
		reason:  fmt.Sprintf("node %q has run at %s with newer data", c.NodeID, addr),
		certain: c.PeerAddr != addr,
	}
}

// pathSeat is the peer route at which a replica asks whether the responder takes it for a copy.
const pathSeat = peer.PathFound + "seat"

// seatVerdict is the response to pathSeat.
type seatVerdict struct {
	// Copy is the reason why the sender is certainly a copy, or "".
	Copy string `json:"copy,omitempty"`
	// Leading and Withheld describe the responder.
	Leading  bool `json:"leading"`
	Withheld bool `json:"withheld"`
}

func (m *Membership) handleSeat(ctx context.Context, from peer.Identity, _ none) (seatVerdict, error) {
	if m.Cluster.ID() == "" {
		return seatVerdict{}, m.Waiting()
	}
	v := seatVerdict{Withheld: m.Withheld() != nil}
	_, v.Leading = m.Leads()
	if refused, ok := errors.AsType[*copyError](m.Admit(ctx, peer.ClaimOf(ctx))); ok && refused.certain {
		v.Copy = refused.reason
		m.logLimit.Log(m.Log.Warn, "copy "+from.NodeID, "refused a process that runs on a copy of a member's data",
			"node", from.NodeID, "peer", from.PeerAddr, "reason", refused.reason)
	}
	return v, nil
}
