package directory

import (
	"fmt"
	"runtime"
	"sync/atomic"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// Heartbeats need the directory's lock, so a scan of a large fleet must do most of its work without it.
func TestFleetScans_DoNotHoldTheLockThroughout(t *testing.T) {
	d := &Directory{}
	for i := range MaxServers {
		id := fmt.Sprint("mp-", i*7919%MaxServers) // The prime shuffles the IDs, so that sorting takes time.
		d.Register(newRegistration(id, uint64(i+1)), 256)
		d.SetQuota(id, 1)
		holder := chunks.Holder{Instance: id, Incarnation: 1, Tier: chunks.L2, Backend: "fs"}
		d.Apply(&Batch{Holder: holder, Seq: 2, Type: Config, Capacity: 1, Revision: 1})
	}
	pool := Pool{Instance: "mp-1", Backend: "fs"}
	for name, test := range map[string]struct {
		scan      func() (items int)
		wantItems int
	}{
		"Streams":         {scan: func() int { return len(d.Streams()) }, wantItems: MaxServers},
		"Capacities":      {scan: func() int { return len(d.Capacities()) }, wantItems: MaxServers},
		"ActiveReporters": {scan: func() int { return len(d.ActiveReporters()) }, wantItems: MaxServers},
		"State":           {scan: func() int { return len(d.State().Servers) }, wantItems: MaxServers},
		"Quotas":          {scan: func() int { return len(d.Quotas()) }, wantItems: MaxServers},
		"MountingServers": {scan: func() int { return len(d.MountingServers(pool)) }, wantItems: 1},
	} {
		// A scan that the OS preempts while it holds the lock looks like one that never releases the lock. One round in
		// which the lock was often free is therefore enough.
		var free, samples int
		for round := 0; round < 20 && free*10 <= samples; round++ {
			free, samples = sampleLock(d, func() { expectEqual(t, name+": items", test.scan(), test.wantItems) })
		}
		if free*10 <= samples {
			t.Errorf("%s: got a free lock in %d of %d samples, want more than 10%%", name, free, samples)
		}
	}
}

// sampleLock runs scan repeatedly in another goroutine, and meanwhile samples whether the directory's lock is free.
func sampleLock(d *Directory, scan func()) (free, samples int) {
	var done atomic.Bool
	go func() {
		defer done.Store(true)
		for range 20 {
			scan()
		}
	}()
	for !done.Load() {
		samples++
		if d.mu.TryLock() {
			d.mu.Unlock()
			free++
		}
		runtime.Gosched()
	}
	return free, samples
}
