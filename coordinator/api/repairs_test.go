package api

import (
	"encoding/json"
	"fmt"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/liveness"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
	"github.com/kvctrl/kvctrl/registry"
)

// tierStoreEvent returns a POST /events body in which mp-1 stores one chunk in the given tier and backend.
func tierStoreEvent(incarnation, seq int, tier, backend string, dropped int) string {
	return fmt.Sprintf(`{"batches":[{"instance_id":"mp-1","incarnation":%d,"seq":%d,"event_type":"store","tier":%q,
		"backend":%q,"ts":%d,"dropped_events":%d,"entries":[
		{"key":{"chunk_hash_hex":"%064x","model_name":"m","kv_rank":16777472},"size_bytes":1}]}]}`,
		incarnation, seq, tier, backend, 1000+seq, dropped, incarnation*100+seq)
}

// oneApplied is the response to a POST /events request whose only batch was applied.
const oneApplied = `{"applied":1,"duplicates":0,"stale":0}`

// A server that expired during a partition gets its placements back. A server that restarts with an earlier clock loses
// only the L1 placements of its previous process.
func TestRepair_ReturningServerKeepsItsPlacements(t *testing.T) {
	timing := liveness.Options{Timeout: 30 * time.Second, CheckInterval: 10 * time.Second}
	withCluster(t, replicas{level: fsm.PlaneLevel, timing: timing}, 3, func(t *testing.T, c *replicas) {
		total := func(when string, n int) {
			t.Helper()
			time.Sleep(time.Second)
			for _, r := range c.all {
				w := r.send(t, "GET", "/directory/keys", "")
				if !strings.Contains(w.Body.String(), fmt.Sprintf(`"total":%d`, n)) {
					t.Errorf("%s: replica %s: got %s, want %d keys", when, r.id, w.Body, n)
				}
			}
		}
		r := c.all[0]
		want(t, r.send(t, "POST", "/instances", server1), 200, "")
		want(t, r.send(t, "POST", "/events", tierStoreEvent(50, 1, "l1", "dram", 0)), 200, oneApplied)
		want(t, r.send(t, "POST", "/events", tierStoreEvent(50, 2, "l2", "fs", 0)), 200, oneApplied)
		total("at first", 2)
		time.Sleep(time.Minute)
		want(t, r.send(t, "GET", "/instances", ""), 200, `{"instances":[]}`)
		total("after the server expired", 1)
		want(t, c.all[1].send(t, "POST", "/events", tierStoreEvent(50, 3, "l1", "dram", 0)), 200, oneApplied)
		total("after the server reports again", 3)

		want(t, r.send(t, "POST", "/instances", server1), 200, "")
		want(t, c.all[2].send(t, "POST", "/events", tierStoreEvent(40, 1, "l1", "dram", 0)), 200, oneApplied)
		total("a new process whose clock was set back", 2)
		want(t, c.all[1].send(t, "POST", "/events", tierStoreEvent(50, 4, "l1", "dram", 0)), 200,
			`{"applied":0,"duplicates":0,"stale":1}`)
	})
}

// Both /status and /metrics name each incomplete holder and the way in which it will be repaired.
func TestRepair_EveryReplicaReportsIncompleteHolders(t *testing.T) {
	testIncompleteHoldersReported(t, registry.Level4, "turnover")
}

func TestRepair_L1NeedsARestartBelowLevel4(t *testing.T) {
	testIncompleteHoldersReported(t, registry.Level3, "restart")
}

func testIncompleteHoldersReported(t *testing.T, level int, l1Repair string) {
	withReplicasAt(t, 3, level, func(t *testing.T, c *replicas) {
		r := c.all[0]
		want(t, r.send(t, "POST", "/instances", server1), 200, "")
		for i, body := range []string{
			tierStoreEvent(1, 1, "l2", "s3", 0), tierStoreEvent(1, 4, "l1", "dram", 0),
			tierStoreEvent(1, 5, "l1", "dram", 7),
		} {
			want(t, c.all[i].send(t, "POST", "/events", body), 200, oneApplied)
		}
		time.Sleep(time.Second)
		for _, r := range c.all {
			var got struct {
				Healing struct {
					Incomplete []map[string]any
				}
			}
			if err := json.Unmarshal(r.send(t, "GET", "/status", "").Body.Bytes(), &got); err != nil {
				t.Fatal(err)
			}
			part := func(tier string, backend any, since float64, by string) map[string]any {
				return map[string]any{"instance_id": "mp-1", "tier": tier, "backend": backend, "since": since,
					"missing_batches": 2.0, "events_dropped": 7.0, "why": "events were lost", "repaired_by": by}
			}
			want := []map[string]any{part("l1", nil, 1004, l1Repair), part("l2", "s3", 1001, "listing")}
			if !reflect.DeepEqual(got.Healing.Incomplete, want) {
				t.Errorf("%s: got incomplete holders %v, want %v", r.id, got.Healing.Incomplete, want)
			}
			metrics := r.send(t, "GET", "/metrics", "").Body.String()
			for _, line := range []string{
				`lmcache_coordinator_ingest_server_view_incomplete{instance_id="mp-1"} 1`,
				`kvctrl_coordinator_incomplete_holders{repaired_by="` + l1Repair + `",tier="l1"} 1`,
				`kvctrl_coordinator_incomplete_holders{repaired_by="listing",tier="l2"} 1`,
				`kvctrl_coordinator_incomplete_holders{repaired_by="nothing",tier="l2"} 0`,
				`kvctrl_coordinator_repairs_total 0`,
			} {
				if !strings.Contains(metrics, line+"\n") {
					t.Errorf("%s: got metrics without the line %s, want it", r.id, line)
				}
			}
		}
		want(t, r.send(t, "POST", "/events", tierStoreEvent(2, 1, "l1", "dram", 0)), 200, oneApplied)
		if w := r.send(t, "GET", "/status", ""); strings.Contains(w.Body.String(), `"tier":"l1"`) {
			t.Errorf("after a restart: got status %s, want no incomplete L1", w.Body)
		}
	})
}

func TestIncomplete_AdviceFitsTheCause(t *testing.T) {
	scraped := &hitrate.Report{Overflowed: map[string]bool{"b": true}}
	for want, cache := range map[string]Incomplete{
		"If the server has an agent": {Repair: repairTurnover, Instance: new("a"), Events: 1},
		"after a restore":            {Repair: repairTurnover, Instance: new("a")},
		"--event-bus-queue-size":     {Repair: repairTurnover, Instance: new("b")},
		"if the server has no agent": {Repair: repairNone, Backend: new("fs"), Events: 1},
	} {
		if got := cache.advice(scraped); !strings.Contains(got, want) || strings.Contains(got, "no action") {
			t.Errorf("got the advice %q, want an action with %q", got, want)
		}
	}
}
