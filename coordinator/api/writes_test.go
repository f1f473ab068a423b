package api

import (
	"context"
	"fmt"
	"math"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi/access"
	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// stallingNode holds back entries of one type, like a connection to the leader that stalls.
type stallingNode struct {
	Node
	stall fsm.Type // 0 for none
	held  []byte
}

func (n *stallingNode) Submit(ctx context.Context, entry []byte) (cluster.Applied, error) {
	if fsm.Type(entry[0]) != n.stall {
		return n.Node.Submit(ctx, entry)
	}
	n.held = entry
	<-ctx.Done()
	return cluster.Applied{}, fmt.Errorf("%w: %w", cluster.ErrUnknownOutcome, ctx.Err())
}

type writeRequest struct{ method, path, body string }

func TestWrite_TimedOutWriteDoesNotUndoNewerWrite(t *testing.T) {
	setQuota := func(gib string) writeRequest { return writeRequest{"PUT", "/quota/a", `{"limit_gb":` + gib + "}"} }
	setDefault := func(gib string) writeRequest {
		return writeRequest{"PUT", "/quota/config", `{"default_limit_gb":` + gib + "}"}
	}
	setSize := func(size string) writeRequest {
		return writeRequest{"POST", "/admin/chunk-size", `{"chunk_size":` + size + "}"}
	}
	register := func(port string) writeRequest {
		return writeRequest{"POST", "/instances", strings.Replace(server1, "8080", port, 1)}
	}
	removeQuota := writeRequest{"DELETE", "/quota/a", ""}
	node := &stallingNode{}
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		send := func(w writeRequest) int { return r.send(t, w.method, w.path, w.body).Code }
		for _, x := range []struct{ older, newer writeRequest }{
			{setQuota("0"), removeQuota}, {setQuota("0"), setQuota("100")}, {removeQuota, setQuota("100")},
			{setDefault("0"), setDefault("null")}, {setDefault("0"), setDefault("100")},
			{setSize("512"), writeRequest{"PUT", "/config/chunk-size", `{"chunk_size":256}`}},
			{setSize("512"), setSize("256")}, {setSize("512"), setSize("128")},
			{register("1"), register("2")},
			{writeRequest{"POST", "/admin/forget", `{"instance_id":"mp-1","storage":true}`}, register("3")},
		} {
			for _, stall := range []fsm.Type{mpfsm.TypeTicketed, mpfsm.TypeIssueTicket} {
				node.stall = stall
				status := send(x.older)
				// The outcome is unknown (504) only if the write itself was submitted, not just its ticket.
				outcomeUnknown := status == 504 && stall != mpfsm.TypeIssueTicket
				if status != 503 && !outcomeUnknown {
					t.Fatalf("%v with entry type %d stalled: got status %d", x.older, stall, status)
				}
				node.stall = 0
				if status := send(x.newer); status != 200 {
					t.Fatalf("%v: got status %d, want 200", x.newer, status)
				}
				path := strings.NewReplacer("/config/", "/admin/").Replace(x.newer.path)
				before := r.send(t, "GET", path, "").Body.String()
				if _, err := r.node.Submit(t.Context(), node.held); err != nil {
					t.Fatal(err)
				}
				if after := r.send(t, "GET", path, "").Body.String(); after != before {
					t.Errorf("%v arrived after %v: got %s, want %s", x.older, x.newer, after, before)
				}
			}
		}
	}, func(o *Options) { node.Node, o.Node = o.Node, node })
}

func TestWrite_SucceedsSequentiallyAndConcurrentlyAtAllReplicas(t *testing.T) {
	withReplicas(t, 3, func(t *testing.T, c *replicas) {
		for i := range 9 {
			r := c.all[i%3]
			want(t, r.send(t, "PUT", "/quota/a", fmt.Sprintf(`{"limit_gb":%d}`, i)), 200, "")
			if got := r.dir.EffectiveQuota("a"); got != int64(i)*gib {
				t.Fatalf("write %d: got a quota of %d bytes, want %d GiB", i, got, i)
			}
		}
		var writers sync.WaitGroup
		for i := range 60 {
			writers.Go(func() {
				for _, w := range []writeRequest{
					{"PUT", "/quota/a", fmt.Sprintf(`{"limit_gb":%d}`, i)},
					{"DELETE", "/quota/a", ""},
					{"PUT", "/quota/config", fmt.Sprintf(`{"default_limit_gb":%d}`, i)},
					{"POST", "/admin/chunk-size", fmt.Sprintf(`{"chunk_size":%d}`, 1+i)},
					{"PUT", fmt.Sprint("/quota/own-", i), `{"limit_gb":1}`},
				} {
					if got := c.all[i%3].send(t, w.method, w.path, w.body); got.Code != 200 {
						t.Errorf("%v: got %d %s, want 200", w, got.Code, got.Body)
					}
				}
			})
		}
		writers.Wait()
		leader, _ := c.leaderAndFollowers()
		if got := len(leader.dir.Quotas()); got != 60 {
			t.Errorf("got %d quotas, want one for each of the 60 writers", got)
		}
	})
}

// startingNode behaves like a replica that can reach the leader but has not applied its log yet.
type startingNode struct {
	Node
	starting atomic.Bool
}

func (n *startingNode) Ready() error {
	if n.starting.Load() {
		return cluster.ErrStarting
	}
	return n.Node.Ready()
}

func (n *startingNode) Read(ctx context.Context, r cluster.Read) (cluster.Freshness, error) {
	switch {
	case !n.starting.Load():
		return n.Node.Read(ctx, r)
	case r.Consistency == cluster.Linearizable:
		<-ctx.Done()
		return cluster.Freshness{}, fmt.Errorf("%w: %w", cluster.ErrStale, ctx.Err())
	}
	return cluster.Freshness{}, cluster.ErrStarting
}

// The test walks the routing table, so it also covers routes that are added later.
func TestWrite_Returns503UntilReplicaHasCaughtUp(t *testing.T) {
	node := &startingNode{}
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		want(t, r.send(t, "POST", "/instances", server1), 200, "")
		want(t, r.send(t, "PUT", "/config/chunk-size", `{"chunk_size":4}`), 200, "")
		values := map[string]string{
			"instance_id": `"mp-1"`, "source_instance_id": `"mp-1"`, "target_instance_id": `"mp-2"`,
			"model_name": `"m"`, "world_size": "1", "token_ids": "[1,2,3,4]", "limit_gb": "1", "chunk_size": "8",
		}
		clusterRoutes := map[string]bool{}
		for _, route := range r.api.CommonRoutes() {
			clusterRoutes[route.Path] = true
		}
		node.starting.Store(true)
		synctest.Wait() // for the commits of background tasks
		before, tested := r.state.Applied(), 0
		for _, route := range r.api.Routes {
			if route.Method == http.MethodGet || route.Fleet || route.Role == access.Read || clusterRoutes[route.Path] {
				continue
			}
			var fields []string
			for _, field := range route.Body {
				if value, ok := values[field.Name]; ok {
					fields = append(fields, fmt.Sprintf("%q:%s", field.Name, value))
				}
			}
			path := replica.PathVariable.ReplaceAllString(route.Path, "mp-1")
			if got := r.send(t, route.Method, path, "{"+strings.Join(fields, ",")+"}"); got.Code != 503 {
				t.Errorf("%s %s: got %d %s, want 503", route.Method, path, got.Code, got.Body)
			}
			tested++
		}
		if after := r.state.Applied(); after != before || tested < 10 {
			t.Errorf("%d routes committed %d entries, want at least 10 routes and no entry", tested, after-before)
		}

		// MP servers never resend these requests.
		want(t, r.send(t, "PUT", "/config/chunk-size", `{"chunk_size":4}`), 200, `{"chunk_size":4}`)
		want(t, r.send(t, "POST", "/events", storeEvent(1, 1, 0)), 200, `{"applied":1,"duplicates":0,"stale":0}`)
	}, func(o *Options) { node.Node, o.Node = o.Node, node })
}

// storeEvent returns the body of a report in which server mp-1 stores one key.
func storeEvent(seq, sizeBytes, tokenOffset int64) string {
	return fmt.Sprintf(`{"batches":[{"instance_id":"mp-1","incarnation":1,"seq":%d,"event_type":"store","tier":"l1",
		"backend":"dram","entries":[{"key":{"chunk_hash_hex":"%064x","model_name":"m","kv_rank":16777472},
		"size_bytes":%d,"token_ids":[1,2,3,4],"token_offset":%d}]}]}`, seq, seq, sizeBytes, tokenOffset)
}

func TestChunkSize_AboveLimitIsRejected(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		for _, size := range []int64{directory.MaxChunkSize + 1, 1 << 33, math.MaxInt64} {
			body := fmt.Sprintf(`{"ip":"h","http_port":1,"chunk_size":%d}`, size)
			want(t, r.send(t, "PUT", "/config/chunk-size", body), 422, "")
			want(t, r.send(t, "POST", "/admin/chunk-size", body), 422, "")
			want(t, r.send(t, "POST", "/instances", body), 422, "")
		}
		want(t, r.send(t, "GET", "/admin/chunk-size", ""), 200, `{"chunk_size":0}`)
	})
}

func TestChunkSize_HugeSizeFromOlderReleaseIsHarmless(t *testing.T) {
	for _, size := range []int64{1 << 45, 1 << 62, math.MaxInt64} {
		withReplicas(t, 1, func(t *testing.T, c *replicas) {
			r := c.all[0]
			if _, err := r.node.Submit(t.Context(), mpfsm.EncodeBindChunkSize(size)); err != nil {
				t.Fatal(err)
			}
			want(t, r.send(t, "POST", "/instances", server1), 200, "")
			want(t, r.send(t, "POST", "/events", storeEvent(1, math.MaxInt64, math.MaxInt64)), 200, "")
			const prompt = `{"instance_id":"mp-1","model_name":"m","world_size":1,"token_ids":[1,2,3,4]}`
			for _, path := range []string{
				"/directory/lookup", "/directory/match", "/directory/diagnose", "/cache/delete",
			} {
				want(t, r.send(t, "POST", path, prompt), 200, "")
			}
			for _, path := range []string{"/directory/keys", "/instances/usage", "/status", "/metrics"} {
				want(t, r.send(t, "GET", path, ""), 200, "")
			}
			want(t, r.send(t, "POST", "/admin/chunk-size", `{"chunk_size":4}`), 200, `{"chunk_size":4}`)
		})
	}
}

func TestEvents_RejectedBatchNamesTheLimit(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		var capacities []string
		for i := range directory.MaxCapacities + 1 {
			capacities = append(capacities, fmt.Sprintf(`{"instance_id":"mp-1","incarnation":1,"seq":%d,
				"event_type":"config","tier":"l1","backend":"b%d","entries":[],"capacity_revision":1}`, i+1, i))
		}
		for _, x := range []struct{ body, limit string }{
			{`{"batches":[` + strings.Join(capacities, ",") + "]}", "at most 64 capacities"},
			{storeEvent(100, directory.MaxObjectBytes+1, 0), "size_bytes may be at most 4398046511104"},
		} {
			response := r.send(t, "POST", "/events", x.body).Body.String()
			if !strings.Contains(response, `"stale":0,"refused":1,"limit":`) {
				t.Errorf("got %s, want one refused batch and no stale batch", response)
			}
			for where, text := range map[string]string{
				"response": response, "log": r.log.String(),
				"/status":       r.send(t, "GET", "/status", "").Body.String(),
				"/admin/status": r.send(t, "GET", "/admin/status", "").Body.String(),
			} {
				if !strings.Contains(text, x.limit) {
					t.Errorf("%s: got %s, want it to name the limit %q", where, text, x.limit)
				}
			}
			time.Sleep(rejectionVisibleFor + time.Minute)
			if status := r.send(t, "GET", "/status", "").Body.String(); strings.Contains(status, "limit_reached") {
				t.Errorf("an old rejection is still listed: %s", status)
			}
		}
	})
}
