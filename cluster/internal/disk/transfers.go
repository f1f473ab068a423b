package disk

import (
	"slices"
	"sync"
	"time"
)

// minCatchUpTime is the least time that the receiver of a snapshot gets to replay the log that was written meanwhile.
// After a longer transfer, it gets as long as the transfer took.
const minCatchUpTime = time.Minute

// transfers tracks the snapshots that are being sent, or were sent recently. The zero value is ready to use.
type transfers struct {
	mu   sync.Mutex
	list []*transfer
}

type transfer struct {
	size    int64
	expires time.Time // zero until the transfer ends
}

// begin records the start of a transfer, and returns the function that ends it. sent is false if there is no receiver.
func (t *transfers) begin(size int64) (end func(sent bool)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	began := time.Now()
	added := &transfer{size: size}
	t.dropExpired()
	t.list = append(t.list, added)
	return func(sent bool) {
		t.mu.Lock()
		defer t.mu.Unlock()
		added.expires = time.Now()
		if sent {
			added.expires = added.expires.Add(max(time.Since(began), minCatchUpTime))
		}
	}
}

// largest returns the size of the largest transfer that has not expired, or 0.
func (t *transfers) largest() (size int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.dropExpired()
	for _, other := range t.list {
		size = max(size, other.size)
	}
	return size
}

func (t *transfers) dropExpired() {
	t.list = slices.DeleteFunc(t.list, func(other *transfer) bool {
		return !other.expires.IsZero() && !time.Now().Before(other.expires)
	})
}
