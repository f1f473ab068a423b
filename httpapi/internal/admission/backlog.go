package admission

import (
	"sync"
	"time"
)

const (
	// MaxBacklog is the number of a route's commands that may wait for the leader to accept them. The leader can have
	// as many open, and they leave most of a port's connections to other requests.
	MaxBacklog = 2048
	// burstTime is how long the backlog may exceed that.
	burstTime = time.Second
)

// Backlogs counts the commands that a replica has read and the leader has not taken over yet. They pile up if a flood
// is spread over so many members that no queue stays full. Each route has its own backlog, so a router's pins cannot
// displace an operator's moves. The zero value is ready, and safe for concurrent use.
type Backlogs struct {
	mu      sync.Mutex
	byRoute map[string]*backlog
}

type backlog struct {
	commands int
	// fullSince is when the backlog reached its limit. It is zero again once half of the commands have left.
	fullSince time.Time
}

// Enter counts a command until Leave is called, and reports whether the backlog has room for it.
func (b *Backlogs) Enter(route string) (hasRoom bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	current := b.byRoute[route]
	if current == nil {
		current = &backlog{}
		if b.byRoute == nil {
			b.byRoute = map[string]*backlog{}
		}
		b.byRoute[route] = current
	}
	current.commands++
	if current.commands <= MaxBacklog {
		return true
	}
	if current.fullSince.IsZero() {
		current.fullSince = time.Now()
	}
	return time.Since(current.fullSince) < burstTime
}

// Leave ends what Enter has begun.
func (b *Backlogs) Leave(route string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	current := b.byRoute[route]
	current.commands--
	if current.commands <= MaxBacklog/2 {
		current.fullSince = time.Time{}
	}
}
