package directory

import "slices"

// Below format level 4, an entry that changes pins or settings carries an idempotency key: a random number by which a
// duplicate of the entry is distinguished from a second change. From level 4 on, write tickets (tickets.go) and the pin
// history (pin_history.go) serve this purpose.

// maxIdempotencyKeys is the number of idempotency keys that the state keeps. All replicas must use the same value.
const maxIdempotencyKeys = 10_000

// HasIdempotencyKey reports whether one of the most recent changes was applied with this idempotency key.
func (d *Directory) HasIdempotencyKey(key uint64) bool {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return slices.Contains(d.idempotencyKeys, key)
}

// RecordIdempotencyKey records that the change with this idempotency key has been applied.
func (d *Directory) RecordIdempotencyKey(key uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.appendIdempotencyKey(key)
}

// appendIdempotencyKey records a key, and drops the oldest keys beyond maxIdempotencyKeys. The caller holds d.mu.
func (d *Directory) appendIdempotencyKey(key uint64) {
	excess := max(0, len(d.idempotencyKeys)+1-maxIdempotencyKeys)
	d.idempotencyKeys = append(d.idempotencyKeys[excess:], key)
}
