// Package memlog is the replicated log for tests: one replica in memory, with the real state machine and
// without raft. It is a Log for whoever proposes entries, and a State for whoever reads.
package memlog

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

// Fault decides what happens to a proposed entry. With an error, its proposer gets that instead of the result,
// and the entry is applied only if apply is true. It may wait, as a log without a leader does, and is called for
// several entries at a time.
type Fault func(ctx context.Context, entry []byte) (apply bool, err error)

// Log applies what is proposed at once, unless a fault is set.
type Log struct {
	*fsm.FSM

	mu      sync.Mutex
	entries [][]byte
	fault   Fault
}

// New returns an empty log whose state machine has these planes, and the newest level.
func New(planes ...fsm.Plane) *Log {
	l := &Log{FSM: fsm.New(fsm.Options{Planes: planes, Registry: registry.Options{Shards: 1}})}
	if len(planes) > 0 {
		l.commit(fsm.EncodeRaiseLevel(registry.NewestLevel))
	}
	return l
}

// Propose applies an entry, as cluster.Node does at a leader.
func (l *Log) Propose(ctx context.Context, entry []byte) (cluster.Applied, error) {
	if err := ctx.Err(); err != nil {
		return cluster.Applied{}, err
	}
	if err := l.Check(entry); err != nil {
		return cluster.Applied{}, fmt.Errorf("%w: %w", cluster.ErrInvalid, err)
	}
	l.mu.Lock()
	fault := l.fault
	l.mu.Unlock()
	if fault != nil {
		if apply, err := fault(ctx, entry); err != nil {
			if apply {
				l.commit(entry)
			}
			return cluster.Applied{}, err
		}
	}
	return l.commit(entry), nil
}

// Submit is Propose: there is no other replica to send an entry to.
func (l *Log) Submit(ctx context.Context, entry []byte) (cluster.Applied, error) {
	return l.Propose(ctx, entry)
}

// Commit applies an entry that a test needs, whatever fault is set. It fails the test if the state refuses.
func (l *Log) Commit(t testing.TB, entry []byte) any {
	t.Helper()
	result := l.commit(entry).Result
	if err, refused := result.(error); refused {
		t.Errorf("an entry of the test: %v", err)
	}
	return result
}

func (l *Log) commit(entry []byte) cluster.Applied {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.entries = append(l.entries, entry)
	index := uint64(len(l.entries))
	result := l.Apply(&raft.Log{Index: index, Term: 1, Type: raft.LogCommand, Data: entry})
	return cluster.Applied{Index: index, Result: result}
}

// Entries returns what was applied.
func (l *Log) Entries() [][]byte {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.entries)
}

// Len returns how many entries were applied.
func (l *Log) Len() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.entries)
}

// SetFault sets what happens to the next entries; nil is nothing unusual.
func (l *Log) SetFault(f Fault) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.fault = f
}

// Refuse is a Fault that applies nothing.
func Refuse(err error) Fault {
	return func(context.Context, []byte) (bool, error) { return false, err }
}

// Hold makes proposals wait until release is called. Each that begins to wait is told to waiting.
func (l *Log) Hold() (waiting <-chan struct{}, release func()) {
	begun := make(chan struct{}, 1000)
	free := make(chan struct{})
	l.SetFault(func(ctx context.Context, _ []byte) (bool, error) {
		select {
		case begun <- struct{}{}:
		default: // nobody listens
		}
		select {
		case <-free:
			return true, nil
		case <-ctx.Done():
			return false, cluster.ErrUnknownOutcome
		}
	})
	return begun, func() {
		l.SetFault(nil)
		close(free)
	}
}
