package cluster

import (
	"io"
	"slices"
	"sync"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/telemetry/loglimit"
)

// raftMachine is the only layer between Raft and Options.FSM. It records the commit index for the next restart
// (restart.go), and captures the state at each consistency check (checks.go).
type raftMachine struct {
	StateMachine

	committed committedStore
	history   *historyEnd
	log       hclog.Logger
	warnings  loglimit.Limiter

	// wantsCheck reports whether to take part in the check at an index.
	wantsCheck func(index uint64) bool
	// pending holds the newest check that is waiting to be hashed.
	pending chan pendingCheck

	mu sync.Mutex // held while the state changes or is captured, so that any goroutine can call Capture
}

func (m *raftMachine) ApplyBatch(logs []*raft.Log) []any {
	m.recordCommitted(logs[len(logs)-1])
	m.mu.Lock()
	defer m.mu.Unlock()
	for i, log := range slices.Backward(logs) {
		if string(log.Extensions) != checkMark || !m.wantsCheck(log.Index) {
			continue
		}
		results := m.StateMachine.ApplyBatch(logs[:i+1])
		m.capture(log.Index)
		if rest := logs[i+1:]; len(rest) > 0 {
			results = append(results, m.StateMachine.ApplyBatch(rest)...)
		}
		return results
	}
	return m.StateMachine.ApplyBatch(logs)
}

// recordCommitted saves the commit index. It runs before the entry is applied, so that whatever has been read is
// recorded.
func (m *raftMachine) recordCommitted(entry *raft.Log) {
	last := disk.EntryID{Index: entry.Index, Term: entry.Term}
	m.history.advance(last)
	if err := m.committed.Save(last); err != nil {
		m.warnings.Log(m.log.Warn, "committed",
			"cannot record the commit index; after a restart without a leader, this replica will not serve lookups",
			"file", disk.CommittedFile, "error", err)
	}
}

// capture queues the current state. While a backup is being restored, there is none, and the digest is missing.
func (m *raftMachine) capture(index uint64) {
	if m.Applied() != index {
		return
	}
	if state, err := m.StateMachine.Capture(); err == nil {
		m.discardPending()
		m.pending <- pendingCheck{index, state}
	}
}

func (m *raftMachine) discardPending() {
	select {
	case check := <-m.pending:
		check.state.Release()
	default:
	}
}

func (m *raftMachine) Snapshot() (raft.FSMSnapshot, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.StateMachine.Snapshot()
}

func (m *raftMachine) Capture() (fsm.Captured, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.StateMachine.Capture()
}

func (m *raftMachine) Restore(source io.ReadCloser) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.StateMachine.Restore(source)
}
