package fsm

import (
	"cmp"
	"slices"

	"github.com/kvctrl/kvctrl/registry"
)

// Operation returns an operation of the registry or of a plane. If both have the ID, the plane has
// taken the operation over from the registry, and its record is the current one.
func (f *FSM) Operation(id string) (registry.Event, bool) {
	if event, known := f.planeOperation(id); known {
		return event, true
	}
	return f.Registry().Event(id)
}

// Operations returns at most limit operations of the registry and of all planes, newest first. A
// limit of 0 or less returns all of them.
func (f *FSM) Operations(filter registry.EventFilter, limit int) []registry.Event {
	events := slices.DeleteFunc(f.Registry().Events(filter, limit), func(e registry.Event) bool {
		_, takenOver := f.planeOperation(e.ID)
		return takenOver
	})
	fromRegistry := len(events)
	for _, plane := range f.opts.Planes {
		events = append(events, plane.Operations(filter, limit)...)
	}
	if len(events) > fromRegistry {
		slices.SortStableFunc(events, func(a, b registry.Event) int { return cmp.Compare(b.Created, a.Created) })
	}
	if limit > 0 && len(events) > limit {
		return events[:limit]
	}
	return events
}

// planeOperation looks up an operation in the planes.
func (f *FSM) planeOperation(id string) (registry.Event, bool) {
	for _, plane := range f.opts.Planes {
		if event, known := plane.Operation(id); known {
			return event, true
		}
	}
	return registry.Event{}, false
}
