package index

import "sync/atomic"

// evictedBits is the number of high hash bits that select a bucket of an evictionHistory.
const evictedBits = 16

// evictionHistory is a direct-mapped cache of the keys whose last holder evicted them and that have had no holder
// since. Each bucket stores the fingerprint of its most recent key. The history is only a hint: it may forget a
// key, and its false positive rate is about one in two billion.
type evictionHistory [1 << evictedBits]atomic.Uint32

// bucket returns the bucket for a key's hash.
func (e *evictionHistory) bucket(hash uint64) *atomic.Uint32 { return &e[hash>>(64-evictedBits)] }

// fingerprint distinguishes the keys that share a bucket. It is never 0, which marks an empty bucket.
func fingerprint(hash uint64) uint32 { return uint32(hash) | 1 }

// forget removes a key that has a holder again. If it loses that holder other than by an
// evict, the old record would be wrong. Writer only.
func (e *evictionHistory) forget(hash uint64) {
	if bucket := e.bucket(hash); bucket.Load() == fingerprint(hash) {
		bucket.Store(0)
	}
}

// Evicted reports whether a key lost its last holder by an evict and has had none since,
// among the latest 65 536 or so that did. It is a hint for users: freezes do not contain
// it, and a loaded index starts without it. Any goroutine.
func (x *Index[V]) Evicted(key Key) bool {
	hash := mix(key)
	return x.evicted.bucket(hash).Load() == fingerprint(hash)
}
