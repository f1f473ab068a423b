package prefixstore

import "slices"

// maxPendingChanges is how many hashes a Watcher holds before it reports an overflow.
const maxPendingChanges = 1 << 17

// Watcher queues the hashes of chunks whose token IDs, offset or parent became known, or whose token IDs were lost to
// damage. It does not report garbage collection, which removes only chunks that no server holds.
type Watcher struct {
	// store is the watched store. Its mutex guards hashes and overflow.
	store *Store
	// wake is the callback that was passed to Store.Watch.
	wake func()
	// cursor is the node that Acquire, IDOf or HashOf found last.
	cursor nodeID

	// hashes lists the chunks that changed since the last Take, oldest first. It may contain duplicates.
	hashes []string
	// overflow is true if changes were discarded since the last Take, because the queue was full or the store was
	// reset.
	overflow bool
}

// Watch returns a new Watcher, which the caller must close. The store calls wake when the Watcher's queue becomes
// non-empty and when the store is reset. wake runs with the store's lock held, so it must not block or call the store.
func (s *Store) Watch(wake func()) *Watcher {
	w := &Watcher{store: s, wake: wake}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.watchers = append(s.watchers, w)
	return w
}

// Take empties the queue and returns the hashes of the chunks that changed since the last call, oldest first. If
// overflow is true, the hashes were discarded, and any chunk may have changed.
func (w *Watcher) Take() (hashes []string, overflow bool) {
	w.store.mu.Lock()
	defer w.store.mu.Unlock()
	hashes = w.hashes
	overflow = w.overflow
	w.hashes = nil
	w.overflow = false
	return hashes, overflow
}

// Close unregisters the Watcher from the store, which ends the notifications.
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
			w.hashes = nil
			w.overflow = true
		default:
			w.hashes = append(w.hashes, string(hash))
			if len(w.hashes) == 1 {
				w.wake()
			}
		}
	}
}

// notifyAll reports an overflow to each watcher, because any chunk may have changed. The caller holds mu.
func (s *Store) notifyAll() {
	for _, w := range s.watchers {
		w.hashes = nil
		w.overflow = true
		w.wake()
	}
}
