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
)

// Backlog counts the commands that a replica has read and the leader has not accepted yet. They pile up if a flood is
// spread over so many members that no queue stays full. The zero value is ready, and safe for concurrent use.
type Backlog struct {
	mu       sync.Mutex
	commands int
	// fullSince is when the backlog reached its limit. It is zero again once half of the commands have left.
	fullSince time.Time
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

// Leave removes a command from the backlog.
func (b *Backlog) Leave() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.commands--
	if b.commands <= MaxBacklog/2 {
		b.fullSince = time.Time{}
	}
}
