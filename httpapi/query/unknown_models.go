package query

import (
	"maps"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	// unknownModelTTL is how long a query for an unknown model is remembered.
	unknownModelTTL = 5 * time.Minute
	// maxUnknownModels and maxUnknownModelBytes bound what clients can make a replica remember.
	maxUnknownModels     = 16
	maxUnknownModelBytes = 256
)

// unknownModels remembers the model names for which queries have recently found nothing at all.
type unknownModels struct {
	mu        sync.Mutex
	lastAsked map[string]time.Time
}

// add records a query for an unknown model.
func (u *unknownModels) add(name string) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.expire()
	if _, seen := u.lastAsked[name]; len(name) > maxUnknownModelBytes || !seen && len(u.lastAsked) == maxUnknownModels {
		return
	}
	if u.lastAsked == nil {
		u.lastAsked = map[string]time.Time{}
	}
	u.lastAsked[strings.Clone(name)] = time.Now() // The name may point into a request buffer.
}

// expire forgets the old queries. The caller holds mu.
func (u *unknownModels) expire() {
	maps.DeleteFunc(u.lastAsked, func(_ string, at time.Time) bool { return time.Since(at) >= unknownModelTTL })
}

// UnknownModels returns the sorted model names for which a query got 404 in the last five minutes.
func (e *Endpoint) UnknownModels() []string {
	u := &e.unknown
	u.mu.Lock()
	defer u.mu.Unlock()
	u.expire()
	return slices.Sorted(maps.Keys(u.lastAsked))
}
