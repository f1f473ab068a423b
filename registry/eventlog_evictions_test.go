package registry

import (
	"fmt"
	"testing"
)

// TestEvents_EvictionsDoNotDisplaceOtherOperations tests that from format level 6 on, frequent eviction records use
// only the part of the history that other operations leave, down to a tenth of it.
func TestEvents_EvictionsDoNotDisplaceOtherOperations(t *testing.T) {
	// One operation in 20 is a pin, and the history holds 100.
	for _, tt := range []struct{ level, operations, wantPins, wantEvictions int }{
		{level: Level5, operations: 1000, wantPins: 5, wantEvictions: 95},  // the latest 100 operations
		{level: Level6, operations: 1000, wantPins: 50, wantEvictions: 50}, // all pins
		{level: Level6, operations: 4000, wantPins: 90, wantEvictions: 10}, // evictions keep their tenth
	} {
		opts := Options{MaxEvents: 100}
		reg := New(opts)
		reg.RaiseLevel(tt.level)
		reg.BeginTerm(TermBegin{Term: 1})
		for i := range tt.operations {
			id, kind := fmt.Sprint("e", i), CommandEvict
			if i%20 == 0 {
				kind = CommandPin
			}
			reg.CreateEvent(EventCreate{ID: id, Kind: kind, Term: 1})
			if err := reg.FinishEvent(EventFinish{ID: id, Term: 1, State: EventDone}); err != nil {
				t.Fatal(err)
			}
			if i == 500 {
				reg = reload(t, reg, opts)
			}
		}
		pins, evictions := reg.Events(EventFilter{Kind: CommandPin}, 0), reg.Events(EventFilter{Kind: CommandEvict}, 0)
		newest := fmt.Sprint("e", tt.operations-1)
		if len(pins) != tt.wantPins || len(evictions) != tt.wantEvictions || evictions[0].ID != newest {
			t.Errorf("level %d: got %d pins and %d evictions up to %s, want %d and %d up to %s",
				tt.level, len(pins), len(evictions), evictions[0].ID, tt.wantPins, tt.wantEvictions, newest)
		}
	}
}
