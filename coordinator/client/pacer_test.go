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
	tooLarge := errorf(plan.BadResponse, "too large")
	// After a response, the pause is 60 times the shorter of the last two response times. After the first, it
	// is 4 times the response time.
	for name, requests := range map[string][]request{
		"a slow server": {
			{took: s, pause: 4 * s},
			{took: s, pause: 60 * s},
			{took: 10 * ms, pause: 600 * ms},
		},
		"a stall at the start": {
			{took: 4 * s, pause: 16 * s},
			{took: 10 * ms, pause: 600 * ms},
		},
		"a later stall": {
			{took: 10 * ms, pause: 40 * ms},
			{took: 4 * s, pause: 600 * ms},
			{took: 10 * ms, pause: 600 * ms},
		},
		"a server that slows": {
			{took: 0, pause: 0},
			{took: s, pause: 60 * time.Nanosecond}, // The previous response counts as 1 ns.
			{took: 2 * s, pause: 60 * s},
		},
		"a slow error response": {
			{took: 2 * s, err: tooLarge, pause: 8 * s},
			{took: 2 * s, err: tooLarge, pause: 120 * s},
		},
		"no connection": {
			{took: 4 * s, err: unreachable, pause: 0},
			{took: 4 * s, err: unreachable, pause: 0},
		},
		"a reset connection": {{took: ms, err: noAnswer, pause: 4 * ms}},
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
