package divergence

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/fsm/statecheck"
)

// This file tracks the steps of a repair.

const (
	// MaxRepairs is how often a replica repairs itself within RepairPeriod. A bug that keeps damaging the state then
	// raises an alert, instead of keeping the leader busy with snapshots.
	MaxRepairs   = 3
	RepairPeriod = time.Hour
	// noticePeriod is how long a replica reports a repair.
	noticePeriod = 2 * time.Hour
)

// Incoming is a snapshot that a repair adds to the data directory. After a crash, it tells the next start whether to
// complete the repair or to undo it.
type Incoming struct {
	// ID is the snapshot's ID in the store.
	ID string `json:"id"`
	// Accepted is true once the snapshot has been loaded successfully.
	Accepted bool `json:"accepted,omitempty"`
}

// CheckRepair returns an error if the replica must not take the given leader's state now. now is cluster time.
func (m *Monitor) CheckRepair(leader string, now time.Time) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if repairs := m.record.Repairs; len(repairs) >= MaxRepairs {
		// A repair in the future means that the clock has been set back.
		if age := now.Sub(repairs[0].RepairedAt); age >= 0 && age < RepairPeriod {
			return fmt.Errorf("it has been repaired %d times within an hour, and waits until %s", MaxRepairs,
				repairs[0].RepairedAt.Add(RepairPeriod).UTC().Format(time.RFC3339))
		}
	}
	if m.verdict.outvotes(leader) {
		return fmt.Errorf("the leader, %q, differs from the majority too", leader)
	}
	return nil
}

// Update changes the description of the current divergence, if there is one.
func (m *Monitor) Update(change func(*statecheck.Divergence)) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.record.Diverged == nil {
		return
	}
	d := *m.record.Diverged
	change(&d)
	if d != *m.record.Diverged {
		m.record.Diverged = &d
		m.conclude()
	}
}

// Incoming returns the snapshot of the repair in progress, or nil.
func (m *Monitor) Incoming() *Incoming {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.record.Incoming
}

// SetIncoming records the snapshot of the repair in progress, or nil when the repair has been undone.
func (m *Monitor) SetIncoming(in *Incoming) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if in != nil && m.record.Diverged == nil {
		return errors.New("the replica no longer differs from the majority")
	}
	m.record.Incoming = in
	return m.save()
}

// Repaired records that the incoming snapshot has replaced the state. now is cluster time.
func (m *Monitor) Repaired(now time.Time) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	done := *m.record.Diverged
	repairs := m.record.Repairs
	done.Obstacle = ""
	done.RepairedAt = now.UTC()
	m.record = record{
		Repairs: slices.Concat(repairs[max(len(repairs)-MaxRepairs+1, 0):], []statecheck.Divergence{done}),
	}
	m.results = nil
	m.verdict = verdict{}
	clear(m.differing)
	return m.save()
}
