package promptkeys

import (
	"bytes"
	"cmp"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

const at = 1_700_000_000_000_000

// fleet is a registry that simulated engines fill.
type fleet struct {
	t testing.TB
	*registry.Registry
}

func newFleet(t testing.TB) fleet {
	return fleet{t, registry.New(registry.Options{Shards: 4})}
}

// cached describes the first chunks of a prompt on an instance, with the keys of a hash profile.
type cached struct {
	instance, profile string
	chunkSize         int // the default is 256
	tokens            []int64
	chunks            int // the default is all of them
}

// store admits chunks, and registers their instance if necessary.
func (f fleet) store(c cached) {
	f.t.Helper()
	f.apply(c, false)
}

func (f fleet) evict(c cached) {
	f.t.Helper()
	f.apply(c, true)
}

func (f fleet) apply(c cached, evict bool) {
	f.t.Helper()
	p, err := lmcache.ParseProfile(c.profile)
	if err != nil {
		f.t.Fatal(err)
	}
	ref := registry.WorkerRef{Instance: c.instance}
	if !f.Registered(c.instance) {
		f.Register(registry.Registration{WorkerRef: ref, IP: "127.0.0.1", Port: 1, At: at})
	}
	o := registry.Ops{Stream: registry.StreamRef{WorkerRef: ref, Location: "L"}, At: at}
	size := cmp.Or(c.chunkSize, lmcache.DefaultChunkSize)
	for _, k := range p.Chain(c.tokens, size, len(c.tokens) < size) {
		if c.chunks == 0 || len(o.Keys) < c.chunks {
			o.Keys = append(o.Keys, registry.Key(k))
		}
	}
	if evict {
		o.Evict = bytes.Repeat([]byte{0xff}, (len(o.Keys)+7)/8)
	}
	if res := f.ApplyOps(o); res.Unknown || res.Rejected != "" || len(o.Keys) == 0 {
		f.t.Fatalf("%s stores %d keys: %+v", c.instance, len(o.Keys), res)
	}
}

// lose creates a gap in an engine's events.
func (f fleet) lose(instance string) {
	f.t.Helper()
	ref := registry.WorkerRef{Instance: instance}
	for _, seq := range []int64{1, 7} {
		f.ApplyOps(registry.Ops{Stream: registry.StreamRef{WorkerRef: ref, Location: "L"}, At: at, First: seq,
			Numbered: true, Keys: []registry.Key{registry.Key(seq)}})
	}
	if w, ok := f.Worker(ref); !ok || !w.Locations[0].Lossy {
		f.t.Fatalf("%s has not lost anything: %+v", instance, w)
	}
}

func newFinder(t testing.TB, o Options) *Finder {
	t.Helper()
	if o.Now == nil {
		o.Now = func() time.Time { return time.UnixMicro(at) }
	}
	f, err := New(o)
	if err != nil {
		t.Fatal(err)
	}
	return f
}

// promptOf returns n tokens, different ones for each first.
func promptOf(first, n int) []int64 {
	out := make([]int64, n)
	for i := range out {
		out[i] = int64(first*100_000 + i)
	}
	return out
}

// inUse returns the names of the profiles in use, the latest hit first.
func inUse(f *Finder, reg *registry.Registry) []string {
	var names []string
	for _, p := range f.Stats(reg).Profiles {
		if p.InUse {
			names = append(names, p.Name)
		}
	}
	return names
}
