// Package fence keeps a deposed leader from causing side effects outside the Raft log.
//
// LMCache does not check Raft terms, so a server executes any request that reaches it. The leader
// therefore confirms its leadership with a Barrier immediately before such a request. A process can
// be paused after that confirmation (SIGSTOP, a suspended virtual machine, heavy swapping) and be
// deposed in the meantime. A PauseDetector reveals this, and the caller repeats the barrier.
//
// A pause between the last check and the write to the socket remains undetectable.
package fence

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
)

// Barrier confirms leadership by committing an entry. Concurrent callers share one commit.
//
// Concurrency: Wait may be called from any goroutine.
type Barrier struct {
	commit func(context.Context) error

	started atomic.Uint64 // number of commits that have been started
	lock    chan struct{} // held during a commit; guards completed and result

	completed uint64 // sequence number of the last commit that ran to its end
	result    error  // result of that commit
}

// NewBarrier returns a Barrier. The commit function must propose an entry that only the leader can
// commit, and return once the entry has been applied to the local state.
func NewBarrier(commit func(context.Context) error) *Barrier {
	return &Barrier{commit: commit, lock: make(chan struct{}, 1)}
}

// Wait returns nil once a commit that started after the call has succeeded. This node was then the
// leader, and its state contains every write that was acknowledged before the call.
func (b *Barrier) Wait(ctx context.Context) error {
	// A commit that is already running may predate a write that the caller must observe.
	required := b.started.Load() + 1
	select {
	case b.lock <- struct{}{}:
		defer func() { <-b.lock }()
	case <-ctx.Done():
		return ctx.Err()
	}
	if b.completed >= required {
		return b.result
	}
	sequence := b.started.Add(1)
	err := b.commit(ctx)
	if ctx.Err() == nil { // One caller's cancellation must not fail the other callers.
		b.completed = sequence
		b.result = err
	}
	return err
}

const (
	// MaxPause is the longest process pause that leaves a barrier valid. It is half of the 500 ms
	// that the other replicas need at least to elect a new leader.
	MaxPause = 250 * time.Millisecond

	sampleInterval = 50 * time.Millisecond
)

// PauseDetector detects that the process did not run for more than MaxPause. It samples the clock
// instead of timing the barrier, so a slow disk or network does not count as a pause.
//
// Concurrency: all methods may be called from any goroutine.
type PauseDetector struct {
	now func() time.Time

	mu         sync.Mutex
	timer      *time.Timer
	lastSample time.Time
	paused     bool
	stopped    bool
}

// DetectPauses starts a PauseDetector that reads the given clock. The caller must call Stop.
func DetectPauses(now func() time.Time) *PauseDetector {
	d := &PauseDetector{now: now, lastSample: now()}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.timer = time.AfterFunc(sampleInterval, d.tick)
	return d
}

// Paused reports whether the process has been paused since the detector was started or last reset.
func (d *PauseDetector) Paused() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.sample()
	return d.paused
}

// Reset discards earlier pauses. Call it before repeating a barrier.
func (d *PauseDetector) Reset() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.lastSample = d.now()
	d.paused = false
}

// Stop releases the detector's timer.
func (d *PauseDetector) Stop() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.stopped = true
	d.timer.Stop()
}

func (d *PauseDetector) tick() {
	d.mu.Lock()
	defer d.mu.Unlock()
	if !d.stopped {
		d.sample()
		d.timer.Reset(sampleInterval)
	}
}

// sample compares the clock with the previous sample. The caller holds d.mu.
func (d *PauseDetector) sample() {
	now := d.now()
	// The monotonic clock stands still while the machine is suspended, so check the wall clock too.
	monotonic := now.Sub(d.lastSample)
	wall := now.Round(0).Sub(d.lastSample.Round(0))
	if max(monotonic, wall) > MaxPause {
		d.paused = true
	}
	d.lastSample = now
}
