package httpapi

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/registry"
)

func TestEvents_SummarizesEvictions(t *testing.T) {
	r := newRig(t)
	reg := r.state.Registry()
	for i, op := range []struct {
		kind  registry.CommandKind
		state registry.EventState
	}{
		{registry.CommandPin, registry.EventDone},
		{registry.CommandEvict, registry.EventFailed},
		{registry.CommandEvict, registry.EventPartial},
		{registry.CommandClear, registry.EventFailed},
		{registry.CommandEvict, registry.EventDone},
		{registry.CommandEvict, registry.EventPending},
	} {
		id, at := fmt.Sprint(op.kind, i), registry.Micros(10+i)
		reg.CreateEvent(registry.EventCreate{ID: id, Kind: op.kind, At: at})
		if op.state.Final() {
			must(t, reg.FinishEvent(registry.EventFinish{ID: id, State: op.state, NumTokens: 5, At: at}))
		}
	}
	const all = `{"rounds":4,"failed_rounds":2,"keys":15,"first_us":11,"last_us":15}`
	for query, want := range map[string]string{
		"":                                   "evict5 evict4 clear3 evict2 evict1 pin0",
		"evictions=summary":                  "clear3 evict2 pin0 " + all,
		"evictions=summary&offset=1&limit=1": "evict2 more " + all,
		"evictions=summary&kind=evict":       "evict2 " + all,
		"evictions=summary&kind=pin":         "pin0",
		"evictions=summary&status=timed_out": "",

		"evictions=summary&status=done": `pin0 {"rounds":1,"failed_rounds":0,"keys":5,"first_us":14,"last_us":14}`,
	} {
		t.Run("?"+query, func(t *testing.T) {
			var response struct {
				Events []struct {
					ID string `json:"event_id"`
				}
				More      bool
				Evictions json.RawMessage
			}
			mustDecode(t, r.get("/events?"+query), 200, &response)
			var got string
			for _, op := range response.Events {
				got += op.ID + " "
			}
			if response.More {
				got += "more "
			}
			wantEqual(t, "events", strings.TrimSpace(got+string(response.Evictions)), want)
		})
	}
	wantResponse(t, r.get("/events?evictions=none"), 422)
}
