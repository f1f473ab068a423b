package mpfsm

import (
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// WithIdempotencyKey wraps an entry with an idempotency key, which is a random number. The wrapped entry has the
// same effect and result, but a delayed duplicate of it does not undo a newer write. An entry that needs no key is
// returned unchanged. Wrapped entries need format level 3.
func WithIdempotencyKey(key uint64, entry []byte) []byte {
	t := fsm.Type(entry[0])
	if guardable[t] != entry[1] {
		return entry
	}
	return fsm.EncodePlane(Number, TypeGuarded, version2, func(b []byte) []byte {
		f := codec.Fields{Out: b}
		f.Fixed(&key)
		return append(append(f.Out, byte(t)), entryBody(entry)...)
	})
}
