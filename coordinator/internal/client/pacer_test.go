package client

import (
	"testing"
	"time"
)

func TestPacer(t *testing.T) {
	const ms, s = time.Millisecond, time.Second
	type request struct {
		took  time.Duration
		err   error
		pause time.Duration
	}
	noAnswer, unreachable := errorf(NoAnswer, "timed out"), errorf(Unreachable, "no connection")
	for name, requests := range map[string][]request{
		"a slow server":         {{s, nil, 60 * s}, {s, nil, 60 * s}, {10 * ms, nil, 600 * ms}},
		"one stall":             {{10 * ms, nil, 600 * ms}, {4 * s, nil, 600 * ms}, {10 * ms, nil, 600 * ms}},
		"a server that slows":   {{0, nil, 0}, {s, nil, 60}, {2 * s, nil, 60 * s}},
		"a slow error response": {{2 * s, errorf(BadAnswer, "too large"), 120 * s}},
		"no connection":         {{4 * s, unreachable, 0}, {4 * s, unreachable, 0}},
		"a reset connection":    {{ms, noAnswer, 60 * ms}},
		"timeouts": {
			{100 * s, noAnswer, 200 * s}, {100 * s, noAnswer, 400 * s}, {100 * s, noAnswer, maxPause},
			{ms, nil, 60 * ms}, {100 * s, noAnswer, 200 * s},
		},
	} {
		var p Pacer
		for i, r := range requests {
			if got := p.Pause(r.took, r.err); got != r.pause {
				t.Errorf("%s, request %d: got a pause of %v, want %v", name, i, got, r.pause)
			}
		}
	}
}
