package registry

import (
	"fmt"
	"testing"
)

func TestEvents_EvictionsDoNotDisplaceOtherOperations(t *testing.T) {
	for _, tt := range []struct{ level, operations, wantPins, wantEvictions int }{
		{level: Level5, operations: 1000, wantPins: 5, wantEvictions: 95},
		{level: Level6, operations: 1000, wantPins: 50, wantEvictions: 50},
		{level: Level6, operations: 4000, wantPins: 90, wantEvictions: 10},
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
		pins, rounds := reg.Events(EventFilter{Kind: CommandPin}, 0), reg.Events(EventFilter{Kind: CommandEvict}, 0)
		newest := fmt.Sprint("e", tt.operations-1)
		if len(pins) != tt.wantPins || len(rounds) != tt.wantEvictions || rounds[0].ID != newest {
			t.Errorf("%+v: got %d pins and %d rounds, the newest being %s", tt, len(pins), len(rounds), rounds[0].ID)
		}
	}
}
