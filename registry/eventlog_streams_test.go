package registry

import (
	"fmt"
	"strings"
	"testing"
)

// commandStream applies commands to a registry whose history holds 100.
type commandStream struct {
	t    *testing.T
	reg  *Registry
	sent int
}

var streamOptions = Options{MaxEvents: 100}

func newCommandStream(t *testing.T, level int) *commandStream {
	s := &commandStream{t: t, reg: New(streamOptions)}
	s.reg.RaiseLevel(level)
	return s
}

func (s *commandStream) run(kind CommandKind, instance string, f EventFinish) {
	s.t.Helper()
	s.reg.CreateEvent(EventCreate{ID: f.ID, Kind: kind, Source: Target{Instance: instance}, At: f.At})
	if err := s.reg.FinishEvent(f); err != nil {
		s.t.Fatal(err)
	}
}

// repeat runs n commands for three engines in turn, with the IDs e0, e1 and so on.
func (s *commandStream) repeat(n int, kind CommandKind, state EventState, at Micros) {
	s.t.Helper()
	for range n {
		s.run(kind, fmt.Sprint("busy", s.sent%3), EventFinish{ID: fmt.Sprint("e", s.sent), State: state, At: at})
		s.sent++
	}
}

func (s *commandStream) wantKnown(id string, want bool) {
	s.t.Helper()
	if _, got := s.reg.Event(id); got != want {
		s.t.Errorf("operation %s: got known = %t, want %t", id, got, want)
	}
}

// A stream of routine commands leaves other operations in the history, and also the last response of a quiet engine,
// without which its earlier timeout would be reported again.
func TestEvents_StreamDisplacesOnlyItself(t *testing.T) {
	for _, kind := range []CommandKind{CommandPin, CommandUnpin, CommandPrefetch} {
		for _, state := range []EventState{EventDone, EventFailed} {
			for level, want := range map[int]string{Level12: "", Level13: "response move"} {
				// want lists the IDs of the quiet engine's operations that stay in the history, newest first.
				s := newCommandStream(t, level)
				s.run(CommandMove, "quiet", EventFinish{ID: "move", State: EventTimedOut})
				s.run(kind, "quiet", EventFinish{ID: "response", State: EventDone})
				s.repeat(1000, kind, state, 0)
				var kept []string
				history := s.reg.Events(EventFilter{}, 0)
				for _, e := range history {
					if e.Source.Instance == "quiet" {
						kept = append(kept, e.ID)
					}
				}
				if got := strings.Join(kept, " "); got != want || len(history) != streamOptions.MaxEvents {
					t.Errorf("%s, %s, level %d: got %q among %d operations, want %q among %d",
						kind, state, level, got, len(history), want, streamOptions.MaxEvents)
				}
			}
		}
	}
}

// A replica that has loaded a snapshot displaces the same records as one that has applied the log.
func TestEvents_StreamAfterSnapshot(t *testing.T) {
	applied, loaded := newCommandStream(t, Level13), newCommandStream(t, Level13)
	kinds := []CommandKind{CommandPin, CommandMove, CommandUnpin, CommandPin, CommandEvict}
	states := []EventState{EventDone, EventFailed}
	for round := range 100 {
		count := 1 + round*7%13 // varies irregularly from 1 to 13
		for _, s := range []*commandStream{applied, loaded} {
			s.repeat(count, kinds[round%len(kinds)], states[round%len(states)], 0)
		}
		loaded.reg = reload(t, loaded.reg, streamOptions)
		if got, want := loaded.reg.Digest(), applied.reg.Digest(); got != want {
			t.Fatalf("round %d: got digest %v, want %v", round, got, want)
		}
	}
}

// A displaced operation answers its retries until the window has passed.
func TestEvents_RetryWindow(t *testing.T) {
	s := newCommandStream(t, Level13)
	s.run(CommandPin, "busy0", EventFinish{ID: "pin", State: EventDone, NumTokens: 512,
		Workers: []WorkerOutcome{{State: EventDone}}})
	s.run(CommandMove, "a", EventFinish{ID: "move", State: EventFailed, Cause: "c", Detail: strings.Repeat("€", 99)})
	s.repeat(1000, CommandClear, EventDone, 0)
	for _, now := range []Micros{50 * second, 100 * second, retryWindow} {
		s.reg.ApplyLivenessReport(LivenessReport{At: now})
	}
	s.reg = reload(t, s.reg, streamOptions)

	retry := s.reg.CreateEvent(EventCreate{ID: "pin", Kind: CommandPin})
	isRecognized := retry.Existing && !retry.Conflict
	if e := retry.Event; !isRecognized || e.State != EventDone || e.NumTokens != 512 || e.Workers != nil {
		t.Errorf("retry: got %+v, want the earlier result without its workers", retry)
	}
	if other := s.reg.CreateEvent(EventCreate{ID: "pin", Kind: CommandUnpin}); !other.Conflict {
		t.Errorf("another command with the same ID: got %+v, want a conflict", other)
	}
	wantDetail := strings.Repeat("€", maxRetiredDetail/len("€")) + "..."
	if e, _ := s.reg.Event("move"); e.State != EventFailed || e.Cause != "c" || e.Detail != wantDetail {
		t.Errorf("got %+v, want the failure with the beginning of its detail", e)
	}

	s.reg.ApplyLivenessReport(LivenessReport{At: retryWindow + second})
	s.wantKnown("pin", false)
	s.wantKnown("e999", true)
	s.repeat(100, CommandClear, EventDone, retryWindow+second)
	s.wantKnown("e999", false) // It was too old to be retired.
}

func TestEvents_RetiredAreBounded(t *testing.T) {
	s := newCommandStream(t, Level13)
	capacity := streamOptions.MaxEvents + retiredPerEvent*streamOptions.MaxEvents // history and retired records
	s.repeat(capacity+1, CommandPin, EventDone, 0)
	s.wantKnown("e0", false)
	s.wantKnown("e1", true)
}
