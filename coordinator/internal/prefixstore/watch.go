package prefixstore

import "slices"

// maxPendingChanges is how many hashes a Watcher holds before it reports an overflow.
const maxPendingChanges = 1 << 17

// Watcher collects the chunks whose token IDs or parent became known, or whose token IDs were lost to damage. It does
// not report garbage collection, which removes only chunks that no server holds.
type Watcher struct {
	store *Store
	wake  func()

	// Store.mu guards these fields.
	hashes   []string
	overflow bool
}

// Watch returns a new Watcher. The store calls wake when the Watcher has something to take. wake must not block, and
// must not call the store.
func (s *Store) Watch(wake func()) *Watcher {
	w := &Watcher{store: s, wake: wake}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.watchers = append(s.watchers, w)
	return w
}

// Take returns the hashes of the chunks that changed since the last call, in order. If overflow is true, any chunk may
// have changed.
func (w *Watcher) Take() (hashes []string, overflow bool) {
	w.store.mu.Lock()
	defer w.store.mu.Unlock()
	hashes, overflow = w.hashes, w.overflow
	w.hashes, w.overflow = nil, false
	return hashes, overflow
}

// Close ends the notifications.
func (w *Watcher) Close() {
	s := w.store
	s.mu.Lock()
	defer s.mu.Unlock()
	s.watchers = slices.DeleteFunc(s.watchers, func(other *Watcher) bool { return other == w })
}

// notify queues the hash of a changed chunk for each watcher. The caller holds mu.
func (s *Store) notify(hash []byte) {
	for _, w := range s.watchers {
		switch {
		case w.overflow:
		case len(w.hashes) >= maxPendingChanges:
			w.hashes, w.overflow = nil, true
		default:
			if w.hashes = append(w.hashes, string(hash)); len(w.hashes) == 1 {
				w.wake()
			}
		}
	}
}
