package directory

import (
	"fmt"
	"runtime"
	"sync/atomic"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// TestDirectory_ReadsOfAll: who reads everything of a large fleet leaves the lock to heartbeats.
func TestDirectory_ReadsOfAll(t *testing.T) {
	d := &Directory{}
	pool := Pool{Instance: "mp-1", Backend: "fs"}
	for i := range MaxServers {
		id := fmt.Sprint("mp-", i*7919%MaxServers)
		d.Register(server(id, uint64(i+1)), 256)
		d.SetQuota(id, 1)
		h := chunks.Holder{Instance: id, Incarnation: 1, Tier: chunks.L2, Backend: "fs"}
		d.Apply(&Batch{Holder: h, Seq: 2, Type: Config, Capacity: 1, Revision: 1})
	}
	for name, read := range map[string]func() int{
		"streams":    func() int { return len(d.Streams()) },
		"capacities": func() int { return len(d.Capacities()) },
		"speakers":   func() int { return len(d.Speakers()) },
		"servers":    func() int { return len(d.State().Servers) },
		"quotas":     func() int { return len(d.Quotas()) },
		"mounting":   func() int { return MaxServers - len(d.Mounting(pool)) },
	} {
		// A reader that the machine stops while it has the lock looks like one that keeps it: so one
		// round in which others often got the lock is enough.
		free, taken := 0, 0
		for round := 0; round < 20 && free*10 <= taken+free; round++ {
			free, taken = locksBeside(d, func() {
				if n := read(); n < MaxServers-1 {
					t.Errorf("%s: %d", name, n)
				}
			})
		}
		if free*10 <= taken+free {
			t.Errorf("%s: the lock was taken %d times of %d", name, taken, taken+free)
		}
	}
}

// locksBeside returns how often the directory's lock was free and taken while something read it.
func locksBeside(d *Directory, read func()) (free, taken int) {
	var ended atomic.Bool
	go func() {
		defer ended.Store(true)
		for range 20 {
			read()
		}
	}()
	for !ended.Load() {
		if d.mu.TryLock() {
			d.mu.Unlock()
			free++
		} else {
			taken++
		}
		runtime.Gosched()
	}
	return free, taken
}
