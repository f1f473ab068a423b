package servers

import (
	"maps"
	"sync"
	"time"
)

// hungTTL is how long a server counts as hung after a timeout, unless it responds to a command.
const hungTTL = time.Minute

// hungServers remembers the servers whose latest request of a command timed out.
//
// Concurrency: all methods may be called from any goroutine.
type hungServers struct {
	mu    sync.Mutex
	since map[string]time.Time // by server ID
}

func (h *hungServers) add(id string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.since == nil {
		h.since = map[string]time.Time{}
	}
	maps.DeleteFunc(h.since, func(_ string, since time.Time) bool { return time.Since(since) >= hungTTL })
	h.since[id] = time.Now()
}

func (h *hungServers) remove(id string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	delete(h.since, id)
}

func (h *hungServers) contains(id string) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return time.Since(h.since[id]) < hungTTL
}
