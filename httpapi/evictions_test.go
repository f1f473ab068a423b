package httpapi

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil"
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
		id := fmt.Sprint(op.kind, i) // pin0, evict1, evict2, clear3, evict4 and evict5
		at := registry.Micros(10 + i)
		reg.CreateEvent(registry.EventCreate{ID: id, Kind: op.kind, At: at})
		if op.state.Final() {
			testutil.Must(t, reg.FinishEvent(registry.EventFinish{ID: id, State: op.state, NumTokens: 5, At: at}))
		}
	}
	// Each of the four eviction rounds counts, and each of the three that have finished has evicted 5 keys.
	const all = `{"rounds":4,"failed_rounds":2,"keys":15,"first_us":11,"last_us":15}`
	for _, tt := range []struct {
		query       string
		wantIDs     []string // newest first; with a summary, the only eviction round is the newest that failed
		wantMore    bool
		wantSummary string
	}{
		{query: "", wantIDs: []string{"evict5", "evict4", "clear3", "evict2", "evict1", "pin0"}},
		{query: "evictions=summary", wantIDs: []string{"clear3", "evict2", "pin0"}, wantSummary: all},
		{query: "evictions=summary&offset=1&limit=1", wantIDs: []string{"evict2"}, wantMore: true, wantSummary: all},
		{query: "evictions=summary&kind=evict", wantIDs: []string{"evict2"}, wantSummary: all},
		{query: "evictions=summary&kind=pin", wantIDs: []string{"pin0"}},
		{query: "evictions=summary&status=timed_out"},
		{query: "evictions=summary&status=done", wantIDs: []string{"pin0"},
			wantSummary: `{"rounds":1,"failed_rounds":0,"keys":5,"first_us":14,"last_us":14}`},
	} {
		t.Run("?"+tt.query, func(t *testing.T) {
			var response struct {
				Events []struct {
					ID string `json:"event_id"`
				}
				More      bool
				Evictions json.RawMessage
			}
			mustDecode(t, r.get("/events?"+tt.query), 200, &response)
			var ids []string
			for _, op := range response.Events {
				ids = append(ids, op.ID)
			}
			wantEqual(t, "operations", strings.Join(ids, " "), strings.Join(tt.wantIDs, " "))
			wantEqual(t, "more", response.More, tt.wantMore)
			wantEqual(t, "summary", string(response.Evictions), tt.wantSummary)
		})
	}
	wantResponse(t, r.get("/events?evictions=none"), 422)
}
