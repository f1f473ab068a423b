package client

import (
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/plan"
)

func TestPacer(t *testing.T) {
	const ms, s = time.Millisecond, time.Second
	type request struct {
		took  time.Duration
		err   error
		pause time.Duration
	}
	noAnswer, unreachable := errorf(plan.NoResponse, "timed out"), errorf(plan.Unreachable, "no connection")
	// After a response, the pause is 60 times the shorter of the last two response times.
	for name, requests := range map[string][]request{
		"a slow server": {
			{took: s, pause: 60 * s},
			{took: s, pause: 60 * s},
			{took: 10 * ms, pause: 600 * ms},
		},
		"one stall": {
			{took: 10 * ms, pause: 600 * ms},
			{took: 4 * s, pause: 600 * ms},
			{took: 10 * ms, pause: 600 * ms},
		},
		"a server that slows": {
			{took: 0, pause: 0},
			{took: s, pause: 60 * time.Nanosecond}, // The previous response counts as 1 ns.
			{took: 2 * s, pause: 60 * s},
		},
		"a slow error response": {{took: 2 * s, err: errorf(plan.BadResponse, "too large"), pause: 120 * s}},
		"no connection": {
			{took: 4 * s, err: unreachable, pause: 0},
			{took: 4 * s, err: unreachable, pause: 0},
		},
		"a reset connection": {{took: ms, err: noAnswer, pause: 60 * ms}},
		"timeouts": { // The pause doubles with each timeout, until a response arrives.
			{took: 100 * s, err: noAnswer, pause: 200 * s},
			{took: 100 * s, err: noAnswer, pause: 400 * s},
			{took: 100 * s, err: noAnswer, pause: maxPause},
			{took: ms, pause: 60 * ms},
			{took: 100 * s, err: noAnswer, pause: 200 * s},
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
