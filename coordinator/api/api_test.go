package api

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/outbox"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/testutil/apidoc"
)

// A registration that does not fit into a log entry is rejected with a validation error before it is proposed.
func TestRegister_RejectsInvalidAndOversizedFields(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		for _, tt := range []struct{ name, body, typ, field string }{
			{"port beyond 64 bits", `{"ip":"h","http_port":99999999999999999999999}`, "less_than_equal", "http_port"},
			{"port far below 0", `{"ip":"h","http_port":-99999999999999999999999}`, "greater_than_equal", "http_port"},
			{"chunk size beyond 64 bits", `{"ip":"h","http_port":1,"chunk_size":9223372036854775808}`,
				"less_than_equal", "chunk_size"},
			{"long id", `{"ip":"h","http_port":1,"instance_id":"` + strings.Repeat("i", 1025) + `"}`, "string_too_long",
				"instance_id"},
			{"long host", `{"ip":"` + strings.Repeat("h", 1025) + `","http_port":1}`, "string_too_long", "ip"},
			{"long URL", `{"ip":"h","http_port":1,"p2p_advertised_url":"` + strings.Repeat("u", 1025) + `"}`,
				"string_too_long", "p2p_advertised_url"},
			{"much metadata", `{"ip":"h","http_port":1,"metadata":{"n":"` +
				strings.Repeat("v", directory.MaxMetadata) + `"}}`, "too_long", "metadata"},
			{"metadata is a list", `{"ip":"h","http_port":1,"metadata":[]}`, "dict_type", "metadata"},
			{"metadata is null", `{"ip":"h","http_port":1,"metadata":null}`, "dict_type", "metadata"},
			{"metadata with null", `{"ip":"h","http_port":1,"metadata":{"a":null}}`, "string_type", "metadata"},
		} {
			w := r.send(t, "POST", "/instances", tt.body)
			var e struct {
				Detail []struct {
					Type string
					Loc  []string
					Msg  string
				}
			}
			err := json.Unmarshal(w.Body.Bytes(), &e)
			if err != nil || w.Code != 422 || len(e.Detail) != 1 || e.Detail[0].Type != tt.typ ||
				e.Detail[0].Loc[1] != tt.field || e.Detail[0].Msg == "" {
				t.Errorf("%s: got %d %.300s, want 422 with one %s error for %s",
					tt.name, w.Code, w.Body, tt.typ, tt.field)
			}
		}
		want(t, r.send(t, "GET", "/instances", ""), 200, `{"instances":[]}`)

		// The largest valid registration is accepted.
		large, err := json.Marshal(map[string]any{
			"instance_id": strings.Repeat("i", 1024), "ip": strings.Repeat("h.", 126), "http_port": 65535,
			"mq_port": 65535, "chunk_size": directory.MaxChunkSize,
			"p2p_advertised_url": strings.Repeat("u", 1024),
			"metadata":           map[string]string{"n": strings.Repeat("v", directory.MaxMetadata-1)},
		})
		if err != nil {
			t.Fatal(err)
		}
		want(t, r.send(t, "POST", "/instances", string(large)), 200, "")
	})
}

func TestInstances_IDsWithSpecialCharactersCanHeartbeatAndDeregister(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		for id, path := range map[string]string{
			"a/b": "a%2Fb", "rack/7/heartbeat": "rack%2F7%2Fheartbeat", "two\nlines": "two%0Alines", "100%": "100%25",
			"ü?#": "%C3%BC%3F%23", "end/": "end%2F", "//": "%2F%2F", "usage": "usage",
		} {
			name, err := json.Marshal(id)
			if err != nil {
				t.Fatal(err)
			}
			want(t, r.send(t, "POST", "/instances", `{"instance_id":`+string(name)+`,"ip":"h","http_port":1}`), 200, "")
			want(t, r.send(t, "PUT", "/instances/"+path+"/heartbeat", ""), 200, `{"instance_id":`+string(name)+`}`)
			w := r.send(t, "DELETE", "/instances/"+path, "")
			want(t, w, 204, "")
			if w.Body.Len() > 0 {
				t.Errorf("ID %q: got body %s with status 204, want no body", id, w.Body)
			}
			want(t, r.send(t, "PUT", "/instances/"+path+"/heartbeat", ""), 404, "")
		}
		want(t, r.send(t, "DELETE", "/instances/"+strings.Repeat("i", 2000), ""), 204, "")
	})
}

// LMCache stores nothing for a tenant whose name contains one of these characters.
func TestQuota_RejectsInvalidTenantNames(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		for _, path := range []string{"team%2Fproject", "team/project", "%2F", "a@b", "a%5Cb", "a%00"} {
			w := c.all[0].send(t, "PUT", "/quota/"+path, `{"limit_gb":5}`)
			want(t, w, 400, "")
			if !strings.Contains(w.Body.String(), "cache_salt must not contain") {
				t.Errorf("%s: got %s, want an error about the characters of cache_salt", path, w.Body)
			}
		}
	})
}

// With P2P, every MP server lists all servers every 5 s. The total cost must not be quadratic in the fleet size.
func TestInstances_ListIsCachedUntilFleetChanges(t *testing.T) {
	dir := &directory.Directory{}
	for i := range 3000 {
		dir.Register(directory.Registration{ID: fmt.Sprint("mp-", i), IP: "10.0.0.1", HTTPPort: int64(i + 1),
			RegistrationID: uint64(i + 1)}, 4)
	}
	s, err := New(Options{Node: standaloneNode{cluster.New()}, State: fsm.New(fsm.Options{}), Directory: dir,
		Outbox: outbox.New(outbox.Options{}), Addr: "127.0.0.1:0"})
	if err != nil {
		t.Fatal(err)
	}
	list := func() string {
		w := httptest.NewRecorder()
		if err := s.handleListInstances(w, httptest.NewRequest("GET", "/instances", nil)); err != nil {
			t.Fatal(err)
		}
		return w.Body.String()
	}
	list()
	if allocs := testing.AllocsPerRun(10, func() { list() }); allocs > 300 {
		t.Errorf("got %v allocations per request, want at most 300 for a cached list", allocs)
	}
	dir.Register(directory.Registration{ID: "mp-7", IP: "moved", HTTPPort: 1, RegistrationID: 9999}, 4)
	if !strings.Contains(list(), `"ip":"moved"`) {
		t.Error("got a list without the server's new address, want the address in it")
	}
	dir.Deregister("mp-7", 0, 0)
	if strings.Contains(list(), "moved") {
		t.Error("got a list with the deregistered server, want a list without it")
	}
}

func TestRoutes_AllowHeaderComesFromFirstMatchingPattern(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		for path, allow := range map[string]string{
			"/instances/mp-1/heartbeat": "PUT", "/instances/mp-1": "DELETE", "/instances": "POST, GET",
		} {
			w := c.all[0].send(t, "PATCH", path, "")
			want(t, w, 405, "")
			if w.Header().Get("Allow") != allow {
				t.Errorf("%s: got Allow %q, want %q", path, w.Header().Get("Allow"), allow)
			}
		}
	})
}

func TestForget_RemovesKnownServerAndReturns404Otherwise(t *testing.T) {
	withReplicas(t, 3, func(t *testing.T, c *replicas) {
		want(t, c.all[0].send(t, "POST", "/instances", server1), 200, "")
		want(t, c.all[1].send(t, "POST", "/admin/forget", `{"instance_id":"mp-1","worker_id":0}`), 404, "")
		want(t, c.all[1].send(t, "POST", "/admin/forget", `{"instance_id":"mp-1"}`), 200,
			`{"instance_id":"mp-1","workers":[]}`)
		want(t, c.all[2].send(t, "POST", "/admin/forget", `{"instance_id":"mp-1"}`), 404, "")

		// A server that reports events appears in lookups even if it is not registered, so it can be forgotten too.
		c.store(l1Holder("mp-2"), 1, sequence(8), singleRank)
		want(t, c.all[1].send(t, "POST", "/admin/forget", `{"instance_id":"mp-2"}`), 200, "")
		if got := c.all[1].dir.Chunks().Usage(); len(got) != 0 {
			t.Errorf("got holders %+v after the forget request, want none", got)
		}
	})
}

// A server's local L2 placements survive its deregistration, until an operator forgets its storage.
func TestForget_WithStorageRemovesLocalL2AndKeepsSharedPools(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		prompt := sequence(8)
		own := chunks.Holder{Instance: "mp-1", Incarnation: 1, Tier: chunks.L2, Backend: "fs"}
		pool := own
		pool.Backend, pool.Shared = "s3", true
		c.store(own, 1, prompt, singleRank)
		c.store(pool, 2, prompt, singleRank)
		want(t, r.send(t, "POST", "/instances", server1), 200, "")
		want(t, r.send(t, "DELETE", "/instances/mp-1", ""), 204, "")
		wantHolders := func(n int) {
			t.Helper()
			if got := r.dir.Chunks().Usage(); len(got) != n {
				t.Errorf("got holders %+v, want %d", got, n)
			}
		}
		wantHolders(2)
		want(t, r.send(t, "POST", "/admin/forget", `{"instance_id":"mp-1"}`), 404, "")
		want(t, r.send(t, "POST", "/admin/forget", `{"instance_id":"mp-1","storage":true}`), 200,
			`{"instance_id":"mp-1","workers":[]}`)
		wantHolders(1)
		want(t, r.send(t, "POST", "/admin/forget", `{"instance_id":"mp-1","storage":true}`), 404, "")
	})
}

// A rejected chunk size stops an engine from starting. The log must lead the operator to the MP server.
func TestChunkSize_RejectionLogNamesServer(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		r.remoteAddr = "192.0.2.1:7"
		want(t, r.send(t, "POST", "/instances",
			`{"instance_id":"mp-7","ip":"192.0.2.1","http_port":1,"chunk_size":256}`), 200, "")
		want(t, r.send(t, "PUT", "/config/chunk-size", `{"chunk_size":64}`), 409,
			`{"detail":"Coordinator is already bound to chunk size 256; use a separate coordinator for a fleet `+
				`requiring chunk size 64","code":"conflict"}`)
		logLines := 0
		for line := range strings.SplitSeq(r.log.String(), "\n") {
			if strings.Contains(line, "rejected an MP server") {
				logLines++
				if !strings.Contains(line, "192.0.2.1") || !strings.Contains(line, "mp-7") ||
					!strings.Contains(line, "64") {
					t.Errorf("got log line %q, want the server's address, its ID and the rejected size", line)
				}
			}
		}
		if logLines != 1 {
			t.Errorf("got %d log lines about the rejection, want 1:\n%s", logLines, r.log)
		}
	})
}

// An MP server can change the chunk size only while no server is registered. An administrator can always change it.
func TestChunkSize_ChangeDropsPlacementsAndPinsButKeepsQuotas(t *testing.T) {
	withCluster(t, replicas{}, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		checkState := func(when string, size, keys int) {
			t.Helper()
			want(t, r.send(t, "GET", "/admin/chunk-size", ""), 200, fmt.Sprintf(`{"chunk_size":%d}`, size))
			w := r.send(t, "GET", "/directory/keys", "")
			if !strings.Contains(w.Body.String(), fmt.Sprintf(`"total":%d`, keys)) {
				t.Errorf("%s: got %s, want %d keys", when, w.Body, keys)
			}
		}
		const server = `{"instance_id":"a","ip":"h","http_port":1`
		want(t, r.send(t, "PUT", "/config/chunk-size", `{"chunk_size":4}`), 200, "")
		want(t, r.send(t, "PUT", "/config/chunk-size", `{"chunk_size":8}`), 200, `{"chunk_size":8}`)
		want(t, r.send(t, "POST", "/instances", server+`,"chunk_size":4}`), 200, "")
		c.store(chunks.Holder{Instance: "a", Incarnation: 1, Tier: chunks.L2, Backend: "fs"}, 1,
			sequence(8), singleRank)
		want(t, r.send(t, "PUT", "/quota/t", `{"limit_gb":1}`), 200, "")
		want(t, r.send(t, "POST", "/cache/pins", `{"model_name":"m","world_size":1,"token_ids":[1,2,3,4]}`), 200, "")
		want(t, r.send(t, "PUT", "/config/chunk-size", `{"chunk_size":8}`), 409, "")
		checkState("with a server", 4, 2)
		want(t, r.send(t, "POST", "/admin/chunk-size", `{"chunk_size":0}`), 422, "")
		want(t, r.send(t, "POST", "/admin/chunk-size", `{"chunk_size":8}`), 200,
			`{"chunk_size":8,"pins_released":1}`)
		checkState("changed", 8, 0)
		want(t, r.send(t, "POST", "/admin/chunk-size", `{"chunk_size":8}`), 200, `{"chunk_size":8}`)
		c.store(chunks.Holder{Instance: "a", Incarnation: 1, Tier: chunks.L2, Backend: "fs"}, 2,
			sequence(8), storeLayout{chunkSize: 8, worldSize: 1, rankMask: 0b1})
		checkState("stored again", 8, 1)
		if q, ok := r.dir.Quota("t"); !ok || q != 1<<30 {
			t.Errorf("got a quota of %d bytes, want 1 GiB", q)
		}
		if n, _ := r.dir.Pins("", "", 0, 0); n != 0 {
			t.Errorf("got %d pinned keys of the old chunk size, want 0", n)
		}
	})
}

func TestChunkSize_StartingServerKeepsPinsAndChunks(t *testing.T) {
	for name, fill := range map[string]func(*testing.T, *replicas){
		"a pin": func(t *testing.T, c *replicas) {
			mustSend(t, c.all[0], "POST", "/cache/pins", `{"model_name":"m","world_size":1,"token_ids":[1,2,3,4]}`)
		},
		"a disk": func(_ *testing.T, c *replicas) {
			disk := chunks.Holder{Instance: "a", Incarnation: 1, Tier: chunks.L2, Backend: "fs"}
			c.store(disk, 1, sequence(8), singleRank)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, replicas{}, 1, func(t *testing.T, c *replicas) {
				r := c.all[0]
				mustSend(t, r, "PUT", "/config/chunk-size", `{"chunk_size":4}`)
				fill(t, c)
				const server = `{"instance_id":"b","ip":"h","http_port":1,"chunk_size":8}`
				for path, method := range map[string]string{"/config/chunk-size": "PUT", "/instances": "POST"} {
					w := r.send(t, method, path, server)
					if w.Code != 409 || !strings.Contains(w.Body.String(), "kvctrld chunk-size 8") {
						t.Errorf("%s: got %d %s, want 409 and the command that changes the size", path, w.Code, w.Body)
					}
				}
				want(t, r.send(t, "GET", "/admin/chunk-size", ""), 200, `{"chunk_size":4}`)
				mustSend(t, r, "POST", "/admin/chunk-size", `{"chunk_size":8}`)
				mustSend(t, r, "POST", "/instances", server)
			})
		})
	}
}

func TestChunkSize_MinimumAppliesOnlyUntilSizeIsBound(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		want(t, r.send(t, "POST", "/instances", `{"ip":"h","http_port":1,"chunk_size":128}`), 409,
			`{"detail":"Chunk size 128 is smaller than the coordinator's configured minimum 256","code":"conflict"}`)
		// A replica with a different minimum may have bound the smaller size.
		if _, err := r.node.Submit(t.Context(), mpfsm.EncodeBindChunkSize(128)); err != nil {
			t.Fatal(err)
		}
		want(t, r.send(t, "PUT", "/config/chunk-size", `{"chunk_size":128}`), 200, `{"chunk_size":128}`)
		want(t, r.send(t, "POST", "/instances", `{"ip":"h","http_port":1,"chunk_size":128}`), 200, "")
	}, func(o *Options) { o.ChunkSize = 256 })
}

func TestOpenAPI_DocumentsEveryRouteAndResponse(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		want(t, r.send(t, "POST", "/instances", `{"instance_id":"a","ip":"h","http_port":1,"chunk_size":1}`), 200, "")
		doc := apidoc.Read(t, r.send(t, "GET", "/openapi.json", "").Body.Bytes())
		if n := len(doc.Operations()); n != len(r.api.Routes) {
			t.Errorf("got %d documented operations, want %d, one per route", n, len(r.api.Routes))
		}
		for _, rt := range r.api.Routes {
			path := replica.PathVariable.ReplaceAllString(rt.Path, "{$1}")
			for _, body := range []string{
				"", "{}", `{"token_ids":[1],"model_name":"m","world_size":1,"limit_gb":1,"default_limit_gb":1}`,
			} {
				time.Sleep(time.Millisecond) // Snapshot names contain the time and must be unique.
				w := r.send(t, rt.Method, strings.NewReplacer("{", "", "}", "").Replace(path), body)
				err := doc.Response(rt.Method, path, w.Code, w.Header().Get("Content-Type"), w.Body.Bytes())
				if err != nil {
					t.Errorf("%s %s %s: got %d %.200s, want a documented response: %v",
						rt.Method, path, body, w.Code, w.Body, err)
				}
			}
		}
	})
}

func TestServe_ServesHealthButNoStateBeforeNodeStarts(t *testing.T) {
	state := fsm.New(fsm.Options{})
	s, err := New(Options{Node: cluster.New(), State: state, Directory: &directory.Directory{},
		Outbox: outbox.New(outbox.Options{}), Addr: "127.0.0.1:0"})
	if err != nil {
		t.Fatal(err)
	}
	if err := s.Open(); err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(t.Context())
	ended := make(chan error)
	go func() { ended <- s.Serve(ctx) }()
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	for path, status := range map[string]int{
		"/healthz": 200, "/metrics": 200, "/admin/status": 200, "/readyz": 503, "/instances": 503,
	} {
		resp, err := client.Get("http://" + s.Addr() + path)
		if err != nil {
			t.Fatal(err)
		}
		resp.Body.Close()
		if resp.StatusCode != status {
			t.Errorf("%s: got status %d, want %d", path, resp.StatusCode, status)
		}
	}
	req := httptest.NewRequest("PUT", "/instances/mp-1/heartbeat", nil)
	w := httptest.NewRecorder()
	s.Handler().ServeHTTP(w, req)
	want(t, w, 503, "")
	stop()
	if err := <-ended; err != nil {
		t.Error(err)
	}
}

func TestOptions_ReportsAllValidationErrorsAtOnce(t *testing.T) {
	_, err := New(Options{ChunkSize: -1, Addr: "x"})
	if err == nil || strings.Count(err.Error(), "\n") != 5 {
		t.Errorf("got error %v, want 6 validation errors", err)
	}
}
