package cluster

import (
	"fmt"
	"math/rand/v2"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/registry"
)

// mpOperator sets quotas, pins and leases, and knows what is set. It also drains servers.
type mpOperator struct {
	f      *mpFleet
	rand   *rand.Rand
	quotas map[string]int64
	// quotas that were sent more than once: a copy may be under way for longer than a newer one
	late   map[string]map[int64]bool
	pins   map[int]int64
	leases map[int]int64 // their ends, in Unix seconds, of other keys
	drains int
}

const mpPins = 8 // keys that are pinned, and as many that are leased

func (o *mpOperator) step() {
	i := o.rand.IntN(mpPins)
	switch o.rand.IntN(12) {
	case 0, 1, 2, 3:
		o.lease(i)
		return
	case 4:
		o.drain(o.f.servers[i%len(o.f.servers)])
		return
	}
	if o.rand.IntN(2) == 0 {
		salt, size := fmt.Sprint("tenant-", i), o.rand.Int64N(1000)
		if size < 200 {
			size = directory.NoQuota
		}
		began := o.f.attempts.Load()
		if _, err := coordinator.DecodeQuota(o.f.submit(o.rand, coordinator.EncodeQuota(salt, size))); err != nil {
			o.f.c.h.failf("quota: %v", err)
		}
		if o.f.attempts.Load() > began { // maybe for another entry
			if o.late[salt] == nil {
				o.late[salt] = map[int64]bool{}
			}
			o.late[salt][size] = true
		}
		o.quotas[salt] = size
		return
	}
	change := o.rand.IntN(3) - 1
	err := coordinator.DecodePins(o.f.submit(o.rand,
		coordinator.EncodePins(o.rand.Uint64(), []chunks.Key{o.key(i)}, change)))
	if err != nil {
		o.f.c.h.failf("pins: %v", err)
	}
	if o.pins[i] = max(0, o.pins[i]+int64(change)); change == 0 {
		o.pins[i] = 0
	}
}

func (o *mpOperator) lease(i int) {
	x := directory.Lease{Until: int64(now()/1e6) + 1 + o.rand.Int64N(20)}
	keys := []chunks.Key{o.key(mpPins + i)}
	result, err := coordinator.DecodeLeased(o.f.submit(o.rand,
		coordinator.EncodeLease(o.rand.Uint64(), keys, x, directory.NoQuota)))
	if err != nil || result.Full {
		o.f.c.h.failf("lease: %+v, %v", result, err)
	}
	o.leases[i] = max(o.leases[i], x.Until)
}

// drain notes that a server is to leave, or no more, unless it has registered anew or is noted by then.
func (o *mpOperator) drain(s *mpServer) {
	known, registered := o.f.known(o.rand).Server(s.id)
	was := known.CopyMark()
	x := directory.CopyMark{Event: fmt.Sprint("drain ", o.drains), Drain: true, Requests: 4, Window: 3600}
	if o.drains++; was.Event != "" {
		x = directory.CopyMark{}
	}
	noted, err := coordinator.DecodeCopyMark(o.f.submit(o.rand,
		coordinator.EncodeCopyMark(s.id, known.Lease, was.Event, x)))
	if err != nil || noted && !registered {
		o.f.c.h.failf("drain of %s: noted %v, registered %v, %v", s.id, noted, registered, err)
	}
}

func (o *mpOperator) key(i int) chunks.Key {
	return chunks.Key{Hash: o.f.servers[0].hash(i), Model: "model", Rank: mpFamily.Ranks}
}

func (o *mpOperator) verify(node string, d *directory.Directory) {
	for salt, want := range o.quotas {
		got, ok := d.Quota(salt)
		if !ok {
			got = directory.NoQuota
		}
		if got != want && !o.late[salt][got] {
			o.f.c.h.failf("%s: the quota of %s is %d (%v), it was set to %d", node, salt, got, ok, want)
		}
	}
	for i, want := range o.pins {
		if got := d.Pinned(o.key(i)); got != want {
			o.f.c.h.failf("%s: key %d is pinned %d times, want %d", node, i, got, want)
		}
	}
	for _, s := range o.f.servers {
		if known, _ := d.Server(s.id); d.Draining(s.id) != known.CopyMark().Drain || s.left && d.Draining(s.id) {
			o.f.c.h.failf("%s: %s is drained: %v, its registration says %+v", node, s.id, d.Draining(s.id),
				known.CopyMark())
		}
	}
	for i, until := range o.leases {
		over := now() - registry.Micros(until*1e6)
		switch kept := d.Pinned(o.key(mpPins+i)) > 0; {
		case kept && over >= 1e6:
			o.f.c.h.failf("%s: the lease of key %d still holds %d µs after its end", node, i, over)
		case !kept && over < 0 && !o.f.forgets:
			o.f.c.h.failf("%s: the lease of key %d has ended %d µs early", node, i, -over)
		}
	}
}
