package httpapi

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
)

// TestHistory tests that sampling starts with Serve, and that the first point has no values.
func TestHistory(t *testing.T) {
	type plot []*float64
	type history struct {
		Times   []int64 `json:"time_ms"`
		Events  plot    `json:"events_per_second"`
		Lookups plot    `json:"lookups_per_second"`
		Lookup  plot    `json:"lookup_ms"`
		Commit  plot    `json:"commit_ms"`
	}
	const none = `{"time_ms":[],"events_per_second":[],"lookups_per_second":[],"lookup_ms":[],"commit_ms":[],` +
		`"lookup_tokens_per_second":[],"found_tokens_per_second":[],` +
		`"p2p_lookups_per_second":[],"p2p_hits_per_second":[],"prompt_hit_rate":[],"prompt_recomputed_share":[],` +
		`"served_hit_rate":[],` +
		`"served_l1_hit_rate":[],"served_vllm_hit_rate":[],"recomputed_share":[],` +
		`"l2_used_bytes":[],"l2_limit_bytes":[],"l2_unlimited_bytes":[],"l2_fullest_ratio":[]}`
	r := newRig(t)
	want(t, r.get("/admin/history"), http.StatusOK, none)
	r.serve()
	after := func(time int64) (h history) {
		t.Helper()
		mustDecode(t, r.get(fmt.Sprint("/admin/history?after=", time)), 200, &h)
		return h
	}
	var first history
	memlog.Eventually(t, "a point", func() bool { first = after(0); return len(first.Times) > 0 })
	at := first.Times[0]
	again := after(at - 1) // More points may have been added.
	for _, values := range []plot{again.Events, again.Lookups, again.Lookup, again.Commit} {
		if again.Times[0] != at || len(values) != len(again.Times) || values[0] != nil {
			t.Errorf("got %+v, want a first point at %d without values", again, at)
		}
	}
	if later := after(at); len(later.Times) > 0 && later.Times[0] <= at {
		t.Errorf("after=%d: got %+v, want only later points", at, later)
	}
	wantResponse(t, r.get("/admin/history?after=-1"), 422)
	w := r.get("/admin/history?after=" + fmt.Sprint(time.Now().Add(time.Hour).UnixMilli()))
	want(t, w, 200, none)
}
