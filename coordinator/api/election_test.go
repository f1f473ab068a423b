package api

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/registry"
)

const server1 = `{"instance_id":"mp-1","ip":"10.0.0.1","http_port":8080}`

// TestElection_EnginesStart: while nobody leads, an engine whose fleet has a chunk size
// starts at once, at any replica. A first binding waits for a leader.
func TestElection_EnginesStart(t *testing.T) {
	withReplicas(t, 3, func(t *testing.T, c *replicas) {
		c.cutOff()
		for _, r := range c.all {
			began := time.Now()
			w := r.send(t, "PUT", "/config/chunk-size", `{"chunk_size":256}`)
			want(t, w, 503, "")
			took := time.Since(began)
			if took < chunkSizeWriteTimeout || took > chunkSizeWriteTimeout+500*time.Millisecond ||
				w.Header().Get("Retry-After") != "1" {
				t.Errorf("answered after %v with %v", took, w.Header())
			}
		}
		c.net.HealAll()
		c.ready()
		w := c.all[0].send(t, "PUT", "/config/chunk-size", `{"chunk_size":256}`)
		want(t, w, 200, `{"chunk_size":256}`)
		// else the size could change
		w = c.all[0].send(t, "POST", "/instances", `{"ip":"h","http_port":1,"chunk_size":256}`)
		want(t, w, 200, "")
		for _, r := range c.all {
			r.see(t, w)
		}
		c.cutOff()
		for _, r := range c.all {
			began := time.Now()
			want(t, r.send(t, "PUT", "/config/chunk-size", `{"chunk_size":256}`), 200, `{"chunk_size":256}`)
			want(t, r.send(t, "PUT", "/config/chunk-size", `{"chunk_size":16}`), 409, "")
			want(t, r.send(t, "POST", "/instances", `{"ip":"h","http_port":1,"chunk_size":16}`), 409, "")
			if took := time.Since(began); took > 0 {
				t.Errorf("a size that is known took %v to confirm or refuse", took)
			}
		}
	})
}

// TestElection_BindingSurvives: a binding that is asked for while the leader is lost is done
// by the next one.
func TestElection_BindingSurvives(t *testing.T) {
	withReplicas(t, 3, func(t *testing.T, c *replicas) {
		_, others := c.places()
		if err := c.all[0].node.Ready(); err != nil {
			t.Fatal(err)
		}
		answers := make(chan string)
		go func() { answers <- others[0].send(t, "PUT", "/config/chunk-size", `{"chunk_size":64}`).Body.String() }()
		leader, _ := c.places()
		if err := leader.node.Transfer(t.Context(), ""); err != nil {
			t.Fatal(err)
		}
		if got := <-answers; got != `{"chunk_size":64}` {
			t.Error(got)
		}
	})
}

// TestElection_Heartbeats: without a leader, a registered server is heard at any replica, and
// no server is told that it is unknown.
func TestElection_Heartbeats(t *testing.T) {
	withReplicas(t, 3, func(t *testing.T, c *replicas) {
		w := c.all[0].send(t, "POST", "/instances", server1)
		want(t, w, 200, `{"instance_id":"mp-1","re_registered":false}`)
		for _, r := range c.all {
			r.see(t, w)
		}
		c.cutOff()
		for _, r := range c.all {
			want(t, r.send(t, "PUT", "/instances/mp-1/heartbeat", ""), 200, `{"instance_id":"mp-1"}`)
			if n := len(r.heard); n == 0 || r.heard[n-1] != "mp-1" {
				t.Errorf("heard %q", r.heard)
			}
		}
		for _, r := range c.all {
			began := time.Now()
			want(t, r.send(t, "PUT", "/instances/mp-2/heartbeat", ""), 503, "")
			want(t, r.send(t, "POST", "/instances", strings.Replace(server1, "mp-1", "mp-2", 1)), 503, "")
			if took := time.Since(began); took > 12*time.Second {
				t.Errorf("took %v", took)
			}
		}
		c.net.HealAll()
		c.ready()
		want(t, c.all[1].send(t, "PUT", "/instances/mp-3/heartbeat", ""), 404,
			`{"error":"unknown instance mp-3; re-register"}`)
	})
}

// TestHeartbeat_AtAReplicaThatIsBehind: it asks before it says that a server is unknown.
func TestHeartbeat_AtAReplicaThatIsBehind(t *testing.T) {
	withReplicas(t, 3, func(t *testing.T, c *replicas) {
		leader, others := c.places()
		behind := others[0]
		c.net.Cut(leader.node.NodeID(), behind.node.NodeID())
		want(t, leader.send(t, "POST", "/instances", server1), 200, "")
		if _, known := behind.dir.Server("mp-1"); known {
			t.Fatal("the replica is not behind")
		}
		go func() {
			time.Sleep(300 * time.Millisecond)
			c.net.HealAll()
		}()
		if w := behind.send(t, "PUT", "/instances/mp-1/heartbeat", ""); w.Code == 404 {
			t.Errorf("%d %s", w.Code, w.Body)
		}
		c.ready()
		want(t, behind.send(t, "PUT", "/instances/mp-1/heartbeat", ""), 200, `{"instance_id":"mp-1"}`)
	})
}

// faulty is a node that fails where a test says so.
type faulty struct {
	Node
	submitted func() error // after an entry was applied
	read      error        // of linearizable reads
}

func (f *faulty) Submit(ctx context.Context, entry []byte) (cluster.Applied, error) {
	a, err := f.Node.Submit(ctx, entry)
	if err == nil && f.submitted != nil {
		err = f.submitted()
	}
	return a, err
}

func (f *faulty) Read(ctx context.Context, r cluster.Read) (cluster.Freshness, error) {
	if r.Consistency == cluster.Linearizable && f.read != nil {
		return cluster.Freshness{}, f.read
	}
	return f.Node.Read(ctx, r)
}

// TestDeregister_ARepetitionSparesTheNextRegistration: the answer to a removal is lost, and
// the server registers again before the second attempt.
func TestDeregister_ARepetitionSparesTheNextRegistration(t *testing.T) {
	for _, request := range [][]string{
		{"DELETE", "/instances/mp-1", ""}, {"POST", "/admin/forget", `{"instance_id":"mp-1"}`},
	} {
		node := &faulty{}
		withReplicas(t, 1, func(t *testing.T, c *replicas) {
			r := c.all[0]
			want(t, r.send(t, "POST", "/instances", server1), 200, "")
			attempts := 0
			node.submitted = func() error {
				if attempts++; attempts > 1 {
					return nil
				}
				if _, there := r.dir.Server("mp-1"); there {
					t.Error("not removed")
				}
				_, err := r.node.Submit(t.Context(),
					coordinator.EncodeRegister(directory.Registration{ID: "mp-1", IP: "h", HTTPPort: 1, Lease: 7}, 0))
				if err != nil {
					t.Error(err)
				}
				return cluster.ErrUnknownOutcome
			}
			if w := r.send(t, request[0], request[1], request[2]); w.Code >= 300 || attempts != 2 {
				t.Errorf("%d %s after %d attempts", w.Code, w.Body, attempts)
			}
			if s, _ := r.dir.Server("mp-1"); s.Lease != 7 {
				t.Errorf("%s removed the next registration", request[0])
			}
		}, func(o *Options) { node.Node, o.Node = o.Node, node })
	}
}

// TestChanges_ARepetitionSparesNewerOnes: the answer to a change is lost, and a newer one is done before the second
// attempt.
func TestChanges_ARepetitionSparesNewerOnes(t *testing.T) {
	for _, x := range []struct{ method, path, old, newer, stays string }{
		{"POST", "/instances", server1, strings.Replace(server1, "8080", "9090", 1), `"http_port":9090`},
		{"PUT", "/quota/a", `{"limit_gb":1}`, `{"limit_gb":2}`, `limit_gb":2.0`},
		{"PUT", "/quota/config", `{"default_limit_gb":1}`, `{"default_limit_gb":2}`, `limit_gb":2.0`},
	} {
		node := &faulty{}
		withReplicasAt(t, 1, registry.Level3, func(t *testing.T, c *replicas) {
			r := c.all[0]
			node.submitted = func() error {
				node.submitted = nil
				time.Sleep(time.Millisecond) // of the test's own clock
				want(t, r.send(t, x.method, x.path, x.newer), 200, "")
				return cluster.ErrUnknownOutcome
			}
			r.send(t, x.method, x.path, x.old)
			if now := r.send(t, "GET", x.path, "").Body.String(); !strings.Contains(now, x.stays) {
				t.Errorf("%s is %s, want %s", x.path, now, x.stays)
			}
		}, func(o *Options) { node.Node, o.Node = o.Node, node })
	}
}

// TestChanges_UnknownOutcome: whoever is told to send a change again can do so without harm.
func TestChanges_UnknownOutcome(t *testing.T) {
	prompt := fmt.Sprintf(`{"model_name":"m","world_size":1,"token_ids":%s`, tokensJSON(make([]uint32, 256)))
	for _, x := range []struct {
		method, path, body string
		status             int
		advice             string
	}{
		{"POST", "/instances", server1, 503, adviceRetry},
		{"PUT", "/quota/a", `{"limit_gb":1}`, 504, adviceRetry},
		{"DELETE", "/quota/a", "", 504, adviceRetry},
		{"PUT", "/quota/config", `{"default_limit_gb":1}`, 504, adviceRetry},
		{"POST", "/cache/pins", prompt + `,"ttl_seconds":600}`, 504, adviceRetry},
		{"POST", "/cache/pins", prompt + "}", 504, adviceCheckPins},
		{"DELETE", "/cache/pins", prompt + "}", 504, adviceCheckPins},
	} {
		node := &faulty{submitted: func() error { return cluster.ErrUnknownOutcome }}
		withReplicasAt(t, 1, registry.Level3, func(t *testing.T, c *replicas) {
			w := c.all[0].send(t, x.method, x.path, x.body)
			said := w.Body.String()
			if w.Code != x.status || !strings.Contains(said, x.advice) || strings.Count(said, "send it again") != 1 {
				t.Errorf("%s %s: %d %s, want %d and %q", x.method, x.path, w.Code, said, x.status, x.advice)
			}
		}, func(o *Options) { node.Node, o.Node = o.Node, node })
	}
}

// TestRegister_AfterAClockThatIsAhead: the newer registration counts, whatever its replica's time is.
func TestRegister_AfterAClockThatIsAhead(t *testing.T) {
	ahead := time.Minute
	withReplicasAt(t, 1, registry.Level3, func(t *testing.T, c *replicas) {
		r := c.all[0]
		want(t, r.send(t, "POST", "/instances", server1), 200, "")
		ahead = 0
		want(t, r.send(t, "POST", "/instances", server1), 200, `{"instance_id":"mp-1","re_registered":true}`)
		want(t, r.send(t, "DELETE", "/instances/mp-1", ""), 204, "")
		want(t, r.send(t, "POST", "/instances", server1), 200, `{"instance_id":"mp-1","re_registered":false}`)
	}, func(o *Options) { o.Now = func() time.Time { return time.Now().Add(ahead) } })
}

// TestDeregister_AtAReplicaThatIsBehind: it removes a server that it does not know yet, also
// if it cannot catch up in time.
func TestDeregister_AtAReplicaThatIsBehind(t *testing.T) {
	withReplicas(t, 3, func(t *testing.T, c *replicas) {
		leader, others := c.places()
		behind := others[0]
		c.net.Cut(leader.node.NodeID(), behind.node.NodeID())
		want(t, leader.send(t, "POST", "/instances", server1), 200, "")
		if _, known := behind.dir.Server("mp-1"); known {
			t.Fatal("the replica is not behind")
		}
		go func() {
			time.Sleep(300 * time.Millisecond)
			c.net.HealAll()
		}()
		want(t, behind.send(t, "DELETE", "/instances/mp-1", ""), 204, "")
		want(t, leader.send(t, "PUT", "/instances/mp-1/heartbeat", ""), 404, "")
	})
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		want(t, c.all[0].send(t, "POST", "/instances", server1), 200, "")
		want(t, c.all[0].send(t, "DELETE", "/instances/mp-1", ""), 204, "")
		want(t, c.all[0].send(t, "GET", "/instances", ""), 200, `{"instances":[]}`)
	}, func(o *Options) { o.Node = &faulty{Node: o.Node, read: cluster.ErrStale} })
}

// TestRegister_IsSeen: who registers at a replica finds itself there, and at any other with
// min_index.
func TestRegister_IsSeen(t *testing.T) {
	withReplicas(t, 3, func(t *testing.T, c *replicas) {
		for i, r := range c.all {
			w := r.send(t, "POST", "/instances", strings.Replace(server1, "mp-1", fmt.Sprint("mp-", i), 1))
			want(t, w, 200, "")
			for _, other := range c.all {
				target := "/instances"
				if other != r {
					target += "?min_index=" + w.Header().Get(rest.HeaderIndex)
				}
				var list struct{ Instances []json.RawMessage }
				got := other.send(t, "GET", target, "")
				if err := json.Unmarshal(got.Body.Bytes(), &list); err != nil || len(list.Instances) != i+1 {
					t.Errorf("%d %s", got.Code, got.Body)
				}
			}
		}
		want(t, c.all[0].send(t, "GET", "/instances?consistency=linearizable", ""), 200, "")
		want(t, c.all[0].send(t, "GET", "/instances?consistency=new", ""), 422, "")
		want(t, c.all[0].send(t, "GET", "/instances?min_index=100000&timeout=1s", ""), 503, "")
	})
}

// TestAdmin_AtAnyReplica: changes of the cluster are forwarded to the leader.
func TestAdmin_AtAnyReplica(t *testing.T) {
	withReplicas(t, 3, func(t *testing.T, c *replicas) {
		leader, others := c.places()
		var status struct {
			Leader struct {
				NodeID string `json:"node_id"`
			}
			ClusterID string `json:"cluster_id"`
			Nodes     []any
		}
		w := others[0].send(t, "GET", "/admin/status", "")
		err := json.Unmarshal(w.Body.Bytes(), &status)
		if err != nil || status.Leader.NodeID != leader.node.NodeID() || len(status.Nodes) != 3 ||
			status.ClusterID == "" {
			t.Errorf("%d %s", w.Code, w.Body)
		}
		want(t, others[0].send(t, "GET", "/readyz", ""), 200, `{"status":"ready"}`)
		want(t, others[0].send(t, "POST", "/admin/leave", `{"node_id":"nobody"}`), 404, "")
		gone := others[1].node.NodeID()
		want(t, others[0].send(t, "POST", "/admin/leave", `{"node_id":"`+gone+`"}`), 200, `{"node_id":"`+gone+`"}`)
		next := others[0].node.NodeID()
		want(t, others[0].send(t, "POST", "/admin/transfer", `{"node_id":"`+next+`"}`), 200, "")
	})
}

// TestRegister_DuringAnUpgrade: while an older replica takes part, nobody writes what it does
// not know, and MP servers are told to try again.
func TestRegister_DuringAnUpgrade(t *testing.T) {
	withReplicasAt(t, 3, fsm.PlaneLevel-1, func(t *testing.T, c *replicas) {
		for _, r := range c.all {
			for _, w := range []*httptest.ResponseRecorder{
				r.send(t, "POST", "/instances", server1), r.send(t, "PUT", "/config/chunk-size", `{"chunk_size":256}`),
			} {
				if w.Code != 503 || !strings.Contains(w.Body.String(), "version") {
					t.Errorf("%d %s", w.Code, w.Body)
				}
			}
		}
	})
}
