package registry

import (
	"fmt"

	"pgregory.net/rapid"
)

// newFleet returns a registry in which every rank of every instance holds the keys 1 to chunks in its CPU cache.
func newFleet(instances, ranks, chunks int) *Registry {
	reg := New(Options{})
	peer := "h:1"
	for i := range instances {
		for rank := range ranks {
			ref := WorkerRef{fmt.Sprintf("instance-%04d", i), int64(rank)}
			reg.Register(Registration{WorkerRef: ref, PeerInitURL: &peer})
			admit(reg, ref, CPULocation, keyRange(1, chunks))
		}
	}
	return reg
}

// keyRange returns the keys from..to, inclusive.
func keyRange(from, to int) []Key {
	var out []Key
	for k := from; k <= to; k++ {
		out = append(out, Key(k))
	}
	return out
}

func admit(reg *Registry, ref WorkerRef, location string, keys []Key) {
	reg.ApplyOps(Ops{Stream: StreamRef{ref, location}, Keys: keys})
}

func evict(reg *Registry, ref WorkerRef, location string, keys []Key) {
	o := Ops{Stream: StreamRef{ref, location}, Keys: keys, Evict: make(Bitmap, len(keys)/8+1)}
	for i := range keys {
		o.Evict[i/8] |= 1 << (i % 8)
	}
	reg.ApplyOps(o)
}

// lookup returns the hits for a prompt, restricted to one instance unless that is empty.
func lookup(reg *Registry, instance string, keys []Key) []Hit {
	s := reg.NewSearch(instance)
	defer s.Close()
	for _, k := range keys {
		if !s.Next(k) {
			break
		}
	}
	hits := s.Hits()
	for i := range hits {
		hits[i].Order = 0 // an internal tie-breaker, which the order of the hits reflects
	}
	return hits
}

// reload returns a registry that is restored from a snapshot of reg, and checks that the digest is preserved.
func reload(t rapid.TB, reg *Registry, opts Options) *Registry {
	t.Helper()
	s := reg.Snapshot()
	defer s.Release()
	l, err := NewLoader(s.State(), opts)
	if err != nil {
		t.Fatalf("load: %v", err)
	}
	for i := range s.Shards() {
		s.Shard(i, func(k Key, holders []uint32) {
			if err := l.Add(k, holders); err != nil {
				t.Fatalf("load: %v", err)
			}
		})
	}
	loaded, err := l.Finish()
	if err != nil {
		t.Fatalf("load: %v", err)
	}
	if got, want := loaded.Digest(), reg.Digest(); got != want || s.Digest() != want {
		t.Fatalf("loaded digest = %v, snapshot digest = %v, want both %v", got, s.Digest(), want)
	}
	return loaded
}

// Reload exports reload to the external test package.
var Reload = reload
