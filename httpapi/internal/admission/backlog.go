package admission

import (
	"sync"
	"time"
)

const (
	// MaxBacklog is the number of a route's commands that may wait for the leader to accept them. It equals the
	// leader's limit on open commands, and leaves most of a port's connections to other requests.
	MaxBacklog = 2048
	// burstTime is how long the backlog may exceed that.
	burstTime = time.Second

	// The pace of a backlog is measured only above minBacklog, where it is that of the cluster and not of the clients.
	// A sample covers at least sampleTime and sampleCommands, because commands are accepted in batches. A gap of
	// sampleTime is a stall, and starts a new sample.
	minBacklog     = 128
	sampleTime     = 250 * time.Millisecond
	sampleCommands = 16
)

// Backlog counts the commands that a replica has read and the leader has not accepted yet. They pile up if a flood is
// spread over so many members that no queue stays full. The zero value is ready, and safe for concurrent use.
type Backlog struct {
	mu       sync.Mutex
	commands int
	// fullSince is when the backlog reached its limit. It is zero again once half of the commands have left.
	fullSince time.Time

	// interval is the time between two commands that the leader accepts, from the latest sample, or 0.
	interval     time.Duration
	sampleBegan  time.Time // with an accepted command, so that it omits a stall that has caused the backlog
	accepted     int       // since then
	lastAccepted time.Time
}

// Enter counts a command until Leave is called, and reports whether the backlog has room for it.
func (b *Backlog) Enter() (hasRoom bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.commands++
	if b.commands <= MaxBacklog {
		return true
	}
	if b.fullSince.IsZero() {
		b.fullSince = time.Now()
	}
	return time.Since(b.fullSince) < burstTime
}

// Wait predicts how long the backlog and some more commands take to drain. It returns 0 if the pace is unknown.
func (b *Backlog) Wait(more int) time.Duration {
	b.mu.Lock()
	defer b.mu.Unlock()
	return time.Duration(b.commands+more) * b.interval
}

// Leave removes a command from the backlog. wasPassedOn is false if this replica has refused it.
func (b *Backlog) Leave(wasPassedOn bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.commands--
	if b.commands <= MaxBacklog/2 {
		b.fullSince = time.Time{}
	}
	switch {
	case b.commands < minBacklog:
		b.interval = 0
		b.sampleBegan = time.Time{}
	case wasPassedOn:
		b.sample(time.Now())
	}
}

// ForgetPace discards the measured pace, which says nothing about the next leader.
func (b *Backlog) ForgetPace() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.interval, b.sampleBegan = 0, time.Time{}
}

func (b *Backlog) sample(now time.Time) {
	hasStalled := now.Sub(b.lastAccepted) >= sampleTime
	b.lastAccepted = now
	b.accepted++
	if !b.sampleBegan.IsZero() && !hasStalled {
		elapsed := now.Sub(b.sampleBegan)
		if elapsed < sampleTime || b.accepted < sampleCommands {
			return
		}
		b.interval = elapsed / time.Duration(b.accepted)
	}
	b.sampleBegan = now
	b.accepted = 0
}
