package api

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/liveness"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
	"github.com/kvctrl/kvctrl/registry"
)

// An invalid host is rejected with LMCache's message. Unlike LMCache, kvctrl accepts underscores and brackets.
func TestRegister_AcceptsOnlyAddressesAndHostNames(t *testing.T) {
	const rejection = `"type":"value_error","loc":["body","ip"],` +
		`"msg":"Value error, ip must be a bare IPv4 address, IPv6 address, or DNS hostname"`
	label := strings.Repeat("a", 63)
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		for host, status := range map[string]int{
			"127.0.0.1": 200, "::1": 200, "fe80::1%eth0": 200, "[::1]": 200, "mp-0.mp.svc": 200,
			"mp-0.example.": 200, "MP0": 200,
			"127.1": 200, "1.2.3.999": 200, label + ".example": 200,
			"mp_server": 200, "_mp_": 200, " mp ": 200,
			"http://127.0.0.1": 422, "127.0.0.1:8080": 422, "[::1]:8080": 422, "[127.0.0.1]": 422,
			"[mp]": 422, "-mp": 422, "mp-": 422, "a..b": 422, ".": 422, ".a": 422, "a b": 422, "user@h": 422,
			"h/path": 422, "h?x": 422, "h#x": 422, "mü": 422, "a\nb": 422, label + "a": 422,
			strings.Repeat(label+".", 4): 422,
		} {
			body, err := json.Marshal(map[string]any{"instance_id": "i", "http_port": 8080, "ip": host})
			if err != nil {
				t.Fatal(err)
			}
			w := c.all[0].send(t, "POST", "/instances", string(body))
			if w.Code != status || status == 422 && !strings.Contains(w.Body.String(), rejection) {
				t.Errorf("host %q: got %d %s, want %d", host, w.Code, w.Body, status)
			}
		}
	})
}

// registration returns a POST /instances body.
func registration(id, ip string, port int) string {
	return fmt.Sprintf(`{"instance_id":%q,"ip":%q,"http_port":%d}`, id, ip, port)
}

// serverIDs returns the IDs of the registered servers, in the order of their first registration.
func (r *testReplica) serverIDs(t *testing.T) string {
	t.Helper()
	var all []string
	for _, s := range r.dir.State().Servers {
		all = append(all, s.ID)
	}
	return strings.Join(all, " ")
}

// An MP server has a random ID by default. When it restarts after a crash, its new registration removes the old ID
// immediately, even at another replica.
func TestRegister_NewIDReplacesOldIDAtSameAddress(t *testing.T) {
	withReplicas(t, 3, func(t *testing.T, c *replicas) {
		for _, r := range c.all {
			r.remoteAddr = "10.0.0.5:4711"
		}
		want(t, c.all[0].send(t, "POST", "/instances", registration("old", "10.0.0.5", 8080)), 200, "")
		want(t, c.all[0].send(t, "POST", "/instances", registration("beside", "10.0.0.5", 8081)), 200, "")
		c.store(l1Holder("old"), 1, sequence(8), singleRank)
		w := c.all[1].send(t, "POST", "/instances", registration("new", "10.0.0.5", 8080))
		want(t, w, 200, `{"instance_id":"new","re_registered":false}`)
		for _, r := range c.all {
			r.waitForIndex(t, w)
			if r.serverIDs(t) != "beside new" || len(r.dir.Chunks().Usage()) != 0 {
				t.Errorf("%s: got servers %q and holders %+v, want \"beside new\" and no holders", r.id, r.serverIDs(t),
					r.dir.Chunks().Usage())
			}
		}
	})
}

// Containers on two machines may have the same address. If a live server is replaced by mistake, it registers again,
// and both servers stay registered.
func TestRegister_TwoLiveServersCanShareAddress(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		for i, id := range []string{"a", "b"} {
			r.remoteAddr = fmt.Sprintf("10.0.0.%d:1", i)
			want(t, r.send(t, "POST", "/instances", registration(id, "172.17.0.2", 8080)), 200, "")
		}
		if r.serverIDs(t) != "a b" {
			t.Errorf("registrations from two machines: got servers %q, want a and b", r.serverIDs(t))
		}
		// Server c has the same origin as b, as if both were behind one proxy.
		want(t, r.send(t, "POST", "/instances", registration("c", "172.17.0.2", 8080)), 200, "")
		if r.serverIDs(t) != "a c" {
			t.Errorf("registrations from one machine: got servers %q, want a and c", r.serverIDs(t))
		}
		for range 3 {
			for _, id := range []string{"a", "b", "c"} {
				if w := r.send(t, "PUT", "/instances/"+id+"/heartbeat", ""); w.Code == 404 {
					want(t, r.send(t, "POST", "/instances", registration(id, "172.17.0.2", 8080)), 200, "")
				}
			}
		}
		if r.serverIDs(t) != "a c b" {
			t.Errorf("after b registered again: got servers %q, want a, c and b", r.serverIDs(t))
		}
	})
}

// serverProblems returns the attention list of /status: all has "ID CODE; " for each problem, and detail has the
// descriptions.
func (r *testReplica) serverProblems(t *testing.T) (all string, detail string) {
	t.Helper()
	var status struct{ Attention []attentionEntry }
	if err := json.Unmarshal(r.send(t, "GET", "/status", "").Body.Bytes(), &status); err != nil {
		t.Fatal(err)
	}
	for _, c := range status.Attention {
		all += c.ID + " " + c.Code + "; "
		detail += c.Detail + "; "
	}
	return all, detail
}

// The log and the status of every replica name both addresses.
func TestAttention_ReportsDuplicateIDWhileBothServersMayRun(t *testing.T) {
	var later time.Duration
	withReplicas(t, 3, func(t *testing.T, c *replicas) {
		first, other := c.all[0], c.all[1]
		want(t, first.send(t, "POST", "/instances", registration("node", "10.0.0.1", 8080)), 200, "")
		w := first.send(t, "POST", "/instances", registration("node", "10.0.0.1", 8081))
		want(t, w, 200, "")
		hasBothAddresses := func(text string) bool {
			return strings.Contains(text, "10.0.0.1:8080") && strings.Contains(text, "10.0.0.1:8081")
		}
		if log := first.log.String(); !strings.Contains(log, "[WARN]") || !hasBothAddresses(log) {
			t.Errorf("got log %q, want a warning with both addresses", log)
		}
		other.waitForIndex(t, w)
		if all, detail := other.serverProblems(t); all != "node same_id; " || !hasBothAddresses(detail) {
			t.Errorf("got problems %q with details %q, want same_id with both addresses", all, detail)
		}
		for i := range 3 {
			second := strings.Replace(report("node", i+1), `"incarnation":1`, `"incarnation":2`, 1)
			want(t, other.send(t, "POST", "/events", second), 200, "")
			want(t, other.send(t, "POST", "/events", report("node", i+1)), 200, "")
			later += duplicateIDWindow / 2
		}
		if all, _ := other.serverProblems(t); all != "node same_id; " {
			t.Errorf("while both servers report: got problems %q, want same_id", all)
		}
		later += duplicateIDWindow
		if all, _ := other.serverProblems(t); all != "" {
			t.Errorf("long after the last report of the first server: got problems %q, want none", all)
		}
	}, func(o *Options) { o.Now = func() time.Time { return time.Now().Add(later) } })
}

func TestAttention_RestartAtNewAddressIsNoDuplicateID(t *testing.T) {
	timing := liveness.Options{Timeout: time.Minute, CheckInterval: time.Second}
	withCluster(t, replicas{timing: timing}, 3, func(t *testing.T, c *replicas) {
		r := c.all[1]
		for _, id := range []string{"crashes", "lives"} {
			want(t, r.send(t, "POST", "/instances", registration(id, id+".old", 8080)), 200, "")
		}
		for range 4 {
			want(t, r.send(t, "PUT", "/instances/lives/heartbeat", ""), 200, "")
			time.Sleep(5 * time.Second)
		}
		for _, id := range []string{"crashes", "lives"} {
			want(t, r.send(t, "POST", "/instances", registration(id, id+".new", 8080)), 200, "")
		}
		if all, _ := r.serverProblems(t); all != "lives same_id; " {
			t.Errorf("got problems %q, want same_id only for the server that kept sending heartbeats", all)
		}
	})
}

// On the replica's machine, the loopback address may belong to an unrelated server.
func TestAttention_LoopbackAddressOfRemoteServerIsReportedAndNotDialed(t *testing.T) {
	for _, tt := range []struct {
		origin       string // where the registration comes from
		wantRefused  bool
		wantProblems string
	}{
		{origin: "10.0.0.7:1", wantRefused: true, wantProblems: "far unreachable_address; "},
		{origin: "127.0.0.1:1"},
		{origin: ""},
	} {
		withReplicas(t, 1, func(t *testing.T, c *replicas) {
			r := c.all[0]
			m := startServers(t, c.net, map[string]mpNode{"somebody": {Port: 8080}})
			defer m.close()
			r.remoteAddr = tt.origin
			want(t, r.send(t, "POST", "/instances", `{"instance_id":"far","ip":"127.0.0.1","http_port":8080,
				"metadata":{"rack":"7","kvctrl.registered_from":"me"}}`), 200, "")
			list := r.send(t, "GET", "/instances", "").Body.String()
			if !strings.Contains(list, `"metadata":{"rack":"7"}`) {
				t.Errorf("got %s, want only the rack in the metadata", list)
			}
			w := r.send(t, "POST", "/cache/prefetches",
				`{"instance_id":"far","model_name":"m","world_size":1,"token_ids":[1]}`)
			requests := m.takeRequests()
			notDialed := len(requests) == 0
			refused := w.Code == http.StatusBadGateway
			if notDialed != tt.wantRefused || refused != tt.wantRefused {
				t.Errorf("origin %q: got requests %v and response %d %s; want 502 without a request: %t",
					tt.origin, requests, w.Code, w.Body, tt.wantRefused)
			}
			if got, _ := r.serverProblems(t); got != tt.wantProblems {
				t.Errorf("origin %q: got problems %q, want %q", tt.origin, got, tt.wantProblems)
			}
		})
	}
}

func TestAttention_ReportsStorageOfServerAbsentForADay(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		want(t, r.send(t, "POST", "/instances", server1), 200, "")
		c.store(chunks.Holder{Instance: "mp-1", Incarnation: 1, Tier: chunks.L2, Backend: "fs"}, 1,
			sequence(8), singleRank)
		pool := chunks.Holder{Instance: "mp-1", Incarnation: 1, Tier: chunks.L2, Backend: "s3", Shared: true}
		c.store(pool, 2, sequence(8), singleRank)
		want(t, r.send(t, "DELETE", "/instances/mp-1", ""), 204, "")
		expireAfter := func(d time.Duration) {
			at := registry.Micros(time.Now().Add(d).UnixMicro())
			if _, err := r.node.Submit(t.Context(), mpfsm.EncodeExpire(nil, nil, at)); err != nil {
				t.Fatal(err)
			}
		}
		expireAfter(23 * time.Hour)
		if all, _ := r.serverProblems(t); all != "" {
			t.Errorf("after 23 hours: got problems %q, want none", all)
		}
		expireAfter(25 * time.Hour)
		if all, _ := r.serverProblems(t); all != "mp-1 gone; " {
			t.Errorf("after 25 hours: got problems %q, want mp-1 gone", all)
		}
		want(t, r.send(t, "POST", "/admin/forget", `{"instance_id":"mp-1","storage":true}`), 200, "")
		if all, _ := r.serverProblems(t); all != "" {
			t.Errorf("after the forget request: got problems %q, want none", all)
		}
	})
}

// Servers on two machines have different origins, even if their containers have the same address. All addresses of the
// replica's machine have the same origin.
func TestRequestOrigin_IdentifiesMachine(t *testing.T) {
	here := loopback.HostID()
	for name, tt := range map[string]struct {
		peer, local  string // the two ends of the TCP connection
		forwardedFor []string
		want         string
	}{
		"other machine": {peer: "10.0.0.7", local: "10.0.0.1", want: "10.0.0.7"},
		"loopback":      {peer: "127.0.0.1", local: "127.0.0.1", want: here},
		"own address":   {peer: "10.0.0.1", local: "10.0.0.1", want: here},
		"proxy on the replica's machine": {
			peer: "10.0.0.1", local: "10.0.0.1", forwardedFor: []string{"127.0.0.1"}, want: here,
		},
		"container behind its machine's proxy": {
			peer: "10.0.0.8", local: "10.0.0.1", forwardedFor: []string{"172.17.0.2"}, want: "172.17.0.2,10.0.0.8",
		},
		"same container address on another machine": {
			peer: "10.0.0.9", local: "10.0.0.1", forwardedFor: []string{"172.17.0.2"}, want: "172.17.0.2,10.0.0.9",
		},
		"replica's machine through a remote proxy": {
			peer: "10.0.0.9", local: "10.0.0.1", forwardedFor: []string{"10.0.0.1"}, want: "10.0.0.1,10.0.0.9",
		},
		"invalid and IPv4-mapped hops": {
			peer: "10.0.0.9", local: "10.0.0.1", forwardedFor: []string{"odd, ::ffff:10.0.0.5"},
			want: "10.0.0.5,10.0.0.9",
		},
		"more hops than are kept": {
			peer: "10.0.0.9", local: "10.0.0.1", forwardedFor: []string{"1.1.1.1,1.1.1.2", "1.1.1.3,1.1.1.4"},
			want: "1.1.1.2,1.1.1.3,1.1.1.4,10.0.0.9",
		},
	} {
		localAddr := net.Addr(&net.TCPAddr{IP: net.ParseIP(tt.local)})
		r := httptest.NewRequest(http.MethodPost, "/instances", nil)
		r = r.WithContext(context.WithValue(r.Context(), http.LocalAddrContextKey, localAddr))
		r.RemoteAddr = net.JoinHostPort(tt.peer, "5000")
		for _, hop := range tt.forwardedFor {
			r.Header.Add("X-Forwarded-For", hop)
		}
		if got := requestOrigin(r); got != tt.want {
			t.Errorf("%s: got origin %q, want %q", name, got, tt.want)
		}
	}
}
