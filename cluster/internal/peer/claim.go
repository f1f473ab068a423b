package peer

import (
	"context"
	"fmt"
	"strings"
)

// Process distinguishes the processes that run with the same node ID: the successive runs of a replica, and those on
// copies of its data directory. Releases before 0.5 send none. Their hello is still accepted, because such a replica
// would otherwise count as silent, and the leader would raise the format level under it.
type Process struct {
	// Run is a random ID that changes with every start.
	Run      string   `json:"run"`
	Progress Progress `json:"progress"`
}

// Progress measures how far a data directory has advanced. A copy stays behind as the original keeps running.
type Progress struct {
	// Applied is the index of the last applied entry, and Last that of the last stored one.
	Applied uint64 `json:"applied"`
	Last    uint64 `json:"last"`
	// Ticks is a counter on disk that advances while a member has a leader and its log is idle.
	Ticks uint64 `json:"ticks"`
}

// Behind reports whether p lacks something that was durable at seen. Stored entries can be overwritten, so only applied
// ones count. Ticks only break a tie, because those of a replacement start at 0.
func (p Progress) Behind(seen Progress) bool {
	losesTie := p.Last == seen.Applied && p.Ticks < seen.Ticks
	return p.Last < seen.Applied || losesTie
}

const progressFormat = "%d %d %d"

func (p Progress) format() string { return fmt.Sprintf(progressFormat, p.Applied, p.Last, p.Ticks) }

func parseProgress(text string) (p Progress, err error) {
	_, err = fmt.Sscanf(text, progressFormat, &p.Applied, &p.Last, &p.Ticks)
	return p, err
}

// Claim is what a dialer says about itself in its hello.
type Claim struct {
	Identity
	Process
}

// ClaimOf returns the claim of the replica that sent a request.
func ClaimOf(ctx context.Context) Claim {
	c, _ := ctx.Value(senderKey{}).(Claim)
	return c
}

// Guard keeps processes on copied data directories out of a cluster. It covers Raft and all requests except those that
// are open to replicas in no cluster.
type Guard interface {
	// Process returns this replica's process.
	Process() Process
	// Admit returns an error if the claim comes from a copy of a member. It may send open requests.
	Admit(context.Context, Claim) error
	// Withheld returns an error while this replica may itself be a copy, and so must not act as a member.
	Withheld() error
}

// noGuard admits everybody.
type noGuard struct{}

func (noGuard) Process() Process                   { return Process{} }
func (noGuard) Admit(context.Context, Claim) error { return nil }
func (noGuard) Withheld() error                    { return nil }

// isOpen reports whether replicas in no cluster may use a path.
func isOpen(path string) bool { return path == PathJoin || strings.HasPrefix(path, PathFound) }

// Disconnect closes the connections from the replica with the given ID, except those of one run.
func (p *Port) Disconnect(id, exceptRun string) {
	var others []*conn
	p.mu.Lock()
	for c := range p.conns {
		if c.kind == member && c.from.NodeID == id && c.from.Run != exceptRun {
			others = append(others, c)
		}
	}
	p.mu.Unlock()
	for _, c := range others {
		c.abort()
	}
}
