package cluster

import (
	"fmt"
	"math/rand/v2"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/registry"
)

// mpOperator is the operator in TestSim_Fleet. It sets quotas, pins, leases and drain marks, and keeps a model of the
// expected results.
type mpOperator struct {
	fleet  *mpFleet
	rand   *rand.Rand
	quotas map[string]int64 // by tenant
	// retriedQuotas has the values that were sent more than once. A delayed duplicate can overwrite a newer value.
	retriedQuotas map[string]map[int64]bool
	pins          map[int]int64 // key number -> pin count
	leases        map[int]int64 // key number -> expiry in Unix seconds
	drains        int
}

const mpPins = 8 // number of keys for pins; leases use as many other keys

const secondInMicros = 1e6

// step performs one random action.
func (o *mpOperator) step() {
	i := o.rand.IntN(mpPins)
	switch n := o.rand.IntN(12); {
	case n < 4:
		o.lease(i)
	case n == 4:
		o.toggleDrain(o.fleet.servers[i%len(o.fleet.servers)])
	case o.rand.IntN(2) == 0:
		o.setQuota(i)
	default:
		o.changePin(i)
	}
}

func (o *mpOperator) setQuota(i int) {
	salt := fmt.Sprint("tenant-", i)
	size := o.rand.Int64N(1000)
	if size < 200 { // One in five requests removes the quota.
		size = directory.NoQuota
	}
	retries := o.fleet.retries.Load()
	if _, err := mpfsm.DecodeQuota(o.fleet.submit(o.rand, mpfsm.EncodeQuota(salt, size))); err != nil {
		o.fleet.c.history.failf("set quota: got %v, want success", err)
	}
	if o.fleet.retries.Load() > retries { // The counter is shared, so this may include another entry's retries.
		if o.retriedQuotas[salt] == nil {
			o.retriedQuotas[salt] = map[int64]bool{}
		}
		o.retriedQuotas[salt][size] = true
	}
	o.quotas[salt] = size
}

// changePin pins a key (+1), unpins it (-1), or removes all its pins (0).
func (o *mpOperator) changePin(i int) {
	change := o.rand.IntN(3) - 1
	entry := mpfsm.EncodePins(o.rand.Uint64(), []chunks.Key{o.key(i)}, change)
	if err := mpfsm.DecodePins(o.fleet.submit(o.rand, entry)); err != nil {
		o.fleet.c.history.failf("change pin: got %v, want success", err)
	}
	o.pins[i] = max(0, o.pins[i]+int64(change))
	if change == 0 {
		o.pins[i] = 0
	}
}

// lease leases a key for 1 to 20 seconds.
func (o *mpOperator) lease(i int) {
	lease := directory.Lease{Until: int64(now()/secondInMicros) + 1 + o.rand.Int64N(20)}
	entry := mpfsm.EncodeLease(o.rand.Uint64(), []chunks.Key{o.key(mpPins + i)}, lease, directory.NoQuota)
	result, err := mpfsm.DecodeLeased(o.fleet.submit(o.rand, entry))
	if err != nil || result.Full {
		o.fleet.c.history.failf("lease: got %+v, %v, want success", result, err)
	}
	o.leases[i] = max(o.leases[i], lease.Until)
}

// toggleDrain sets or clears a server's drain mark. The entry has no effect if the registration or the mark has changed
// since it was read.
func (o *mpOperator) toggleDrain(s *mpServer) {
	server, registered := o.fleet.randomDirectory(o.rand).Server(s.id)
	previous := server.CopyMark()
	mark := directory.CopyMark{Event: fmt.Sprint("drain ", o.drains), Drain: true, Requests: 4, Window: 3600}
	o.drains++
	if previous.Event != "" {
		mark = directory.CopyMark{}
	}
	entry := mpfsm.EncodeCopyMark(s.id, server.RegistrationID, previous.Event, mark)
	marked, err := mpfsm.DecodeCopyMark(o.fleet.submit(o.rand, entry))
	isWronglyMarked := marked && !registered
	if err != nil || isWronglyMarked {
		o.fleet.c.history.failf("drain %s: got marked %t, registered %t, %v, want a mark only on a registered server",
			s.id, marked, registered, err)
	}
}

func (o *mpOperator) key(i int) chunks.Key {
	return chunks.Key{Hash: o.fleet.servers[0].hash(i), Model: "model", Rank: mpFamily.Ranks}
}

// verify compares a replica's directory with the model.
func (o *mpOperator) verify(node string, d *directory.Directory) {
	for salt, want := range o.quotas {
		got, ok := d.Quota(salt)
		if !ok {
			got = directory.NoQuota
		}
		if got != want && !o.retriedQuotas[salt][got] {
			o.fleet.c.history.failf("%s: quota of %s: got %d (set: %t), want %d", node, salt, got, ok, want)
		}
	}
	for i, want := range o.pins {
		if got := d.Pinned(o.key(i)); got != want {
			o.fleet.c.history.failf("%s: pin count of key %d: got %d, want %d", node, i, got, want)
		}
	}
	for _, s := range o.fleet.servers {
		server, _ := d.Server(s.id)
		got := d.Draining(s.id)
		drainsAfterLeaving := got && s.deregistered
		if got != server.CopyMark().Drain || drainsAfterLeaving {
			o.fleet.c.history.failf("%s: %s (deregistered: %t): got draining %t, want it to match %+v",
				node, s.id, s.deregistered, got, server.CopyMark())
		}
	}
	for i, until := range o.leases {
		sinceExpiry := now() - registry.Micros(until*secondInMicros)
		switch pinned := d.Pinned(o.key(mpPins+i)) > 0; {
		case pinned && sinceExpiry >= secondInMicros:
			o.fleet.c.history.failf("%s: lease of key %d: got active %d µs after its expiry, want expired",
				node, i, sinceExpiry)
		case !pinned && sinceExpiry < 0 && !o.fleet.forgetsExpired:
			o.fleet.c.history.failf("%s: lease of key %d: got expired %d µs early, want active", node, i, -sinceExpiry)
		}
	}
}
