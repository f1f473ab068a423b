package leaderrpc

import "sync"

// MaxKeys limits the number of keys in a Buffer. It is twice the number of workers that can be registered.
const MaxKeys = 1 << 17

// Buffer collects updates, such as heartbeats, between two reports to the leader. It holds one update per key.
//
// Concurrency: any goroutine may call the methods once Merge is set.
type Buffer[K comparable, V any] struct {
	// Merge combines two updates with the same key into one.
	Merge func(older, newer V) V

	mu      sync.Mutex
	updates map[K]V
}

// Add buffers an update. It returns false and drops the update if the key is new and the buffer has MaxKeys keys.
func (b *Buffer[K, V]) Add(key K, update V) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if older, ok := b.updates[key]; ok {
		update = b.Merge(older, update)
	}
	return b.setLocked(key, update)
}

// Take removes and returns all updates.
func (b *Buffer[K, V]) Take() map[K]V {
	b.mu.Lock()
	defer b.mu.Unlock()
	updates := b.updates
	b.updates = nil
	return updates
}

// Requeue returns updates from Take to the buffer after a failed report. They count as older than the updates that
// were added in the meantime.
func (b *Buffer[K, V]) Requeue(updates map[K]V) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for key, update := range updates {
		if newer, ok := b.updates[key]; ok {
			update = b.Merge(update, newer)
		}
		b.setLocked(key, update)
	}
}

// setLocked stores an update, unless the key is new and the buffer is full.
func (b *Buffer[K, V]) setLocked(key K, update V) bool {
	if b.updates == nil {
		b.updates = map[K]V{}
	}
	if _, exists := b.updates[key]; !exists && len(b.updates) >= MaxKeys {
		return false
	}
	b.updates[key] = update
	return true
}
