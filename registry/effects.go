package registry

import (
	"errors"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// EventEffects is the log entry that records the side effects of an open operation, from Level8 on. It is not
// idempotent, so it must not be proposed again after an unknown outcome.
type EventEffects struct {
	ID   string
	Term uint64
	// Warnings and Remaining replace those of the operation; see Event.
	Warnings  []string
	Remaining int64
	Marks     []MarkChange
}

// Fields encodes or decodes the entry.
func (e *EventEffects) Fields(f *codec.Fields) {
	f.Name("event id", &e.ID)
	f.Uint(&e.Term)
	codec.List(f, "warnings", 1, &e.Warnings, func(w *string) { f.Text("warning", w) })
	f.Int(&e.Remaining)
	codec.List(f, "mark changes", 14, &e.Marks, func(c *MarkChange) {
		targetFields(f, &c.Target)
		codec.List(f, "ranks", 1, &c.Ranks, func(rank *int64) { f.Int(rank) })
		codec.Enum(f, "mark kind", markKinds, &c.Kind)
		codec.List(f, "keys", 8, &c.Keys, func(k *Key) { f.Fixed((*uint64)(k)) })
		f.Fixed(&c.Head)
		f.Int(&c.Evictions)
	})
}

// RecordEffects applies an EventEffects. If a change would exceed the limit on marks, it skips that change and those
// after it, and returns an error.
func (r *Registry) RecordEffects(e EventEffects) error {
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.state.Level < Level8 {
		return errors.New("effects are not recorded below format level 8")
	}
	ev, err := r.findOpenEvent(e.ID, e.Term)
	if err != nil {
		return err
	}
	ev.Warnings = e.Warnings
	ev.Remaining = e.Remaining
	for _, change := range e.Marks {
		if err := r.makeRoomForMarks(change); err != nil {
			return err
		}
		r.observeReloads(ev, change)
		r.marks.apply(change, r.state.Time)
	}
	return nil
}
