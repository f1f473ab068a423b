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

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/liveness"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
	"github.com/kvctrl/kvctrl/registry"
)

// TestRegister_Hosts: what is no address and no name is refused in LMCache's words. Underscores and
// brackets are taken, which LMCache refuses.
func TestRegister_Hosts(t *testing.T) {
	const refusal = `"type":"value_error","loc":["body","ip"],` +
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
			if w.Code != status || status == 422 && !strings.Contains(w.Body.String(), refusal) {
				t.Errorf("%q: %d %s", host, w.Code, w.Body)
			}
		}
	})
}

func registration(id, ip string, port int) string {
	return fmt.Sprintf(`{"instance_id":%q,"ip":%q,"http_port":%d}`, id, ip, port)
}

// ids returns the registered servers, in order of their first registration.
func (r *standing) ids(t *testing.T) string {
	t.Helper()
	var all []string
	for _, s := range r.dir.State().Servers {
		all = append(all, s.ID)
	}
	return strings.Join(all, " ")
}

// TestRegister_NewIDAtItsAddress: LMCache's servers have a random id unless they are given one. One that
// crashes and is back ends its former id at once, also at another replica.
func TestRegister_NewIDAtItsAddress(t *testing.T) {
	withReplicas(t, 3, func(t *testing.T, c *replicas) {
		for _, r := range c.all {
			r.from = "10.0.0.5:4711"
		}
		want(t, c.all[0].send(t, "POST", "/instances", registration("old", "10.0.0.5", 8080)), 200, "")
		want(t, c.all[0].send(t, "POST", "/instances", registration("beside", "10.0.0.5", 8081)), 200, "")
		c.store(chunks.Holder{Instance: "old", Incarnation: 1, Tier: chunks.L1, Backend: "dram"}, 1,
			sequence(8), 4, 1, 1)
		w := c.all[1].send(t, "POST", "/instances", registration("new", "10.0.0.5", 8080))
		want(t, w, 200, `{"instance_id":"new","re_registered":false}`)
		for _, r := range c.all {
			if r.see(t, w); r.ids(t) != "beside new" || len(r.dir.Chunks().Usage()) != 0 {
				t.Errorf("%s: %s, %+v", r.id, r.ids(t), r.dir.Chunks().Usage())
			}
		}
	})
}

// TestRegister_OneAddressTwice: containers on two machines may have the same address. If one was ended
// though it lives, it registers again, and both stay.
func TestRegister_OneAddressTwice(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		for i, id := range []string{"a", "b"} {
			r.from = fmt.Sprintf("10.0.0.%d:1", i)
			want(t, r.send(t, "POST", "/instances", registration(id, "172.17.0.2", 8080)), 200, "")
		}
		if r.ids(t) != "a b" {
			t.Errorf("from two machines: %s", r.ids(t))
		}
		want(t, r.send(t, "POST", "/instances", registration("c", "172.17.0.2", 8080)), 200, "") // all behind one proxy
		if r.ids(t) != "a c" {
			t.Errorf("from one: %s", r.ids(t))
		}
		for range 3 {
			for _, id := range []string{"a", "b", "c"} {
				if w := r.send(t, "PUT", "/instances/"+id+"/heartbeat", ""); w.Code == 404 {
					want(t, r.send(t, "POST", "/instances", registration(id, "172.17.0.2", 8080)), 200, "")
				}
			}
		}
		if r.ids(t) != "a c b" {
			t.Errorf("in the end: %s", r.ids(t))
		}
	})
}

// concerns returns what a replica says that needs attention, as "id code".
func (r *standing) concerns(t *testing.T) (all string, detail string) {
	t.Helper()
	var status struct{ Attention []serverProblem }
	if err := json.Unmarshal(r.send(t, "GET", "/status", "").Body.Bytes(), &status); err != nil {
		t.Fatal(err)
	}
	for _, c := range status.Attention {
		all += c.ID + " " + c.Code + "; "
		detail += c.Detail + "; "
	}
	return all, detail
}

// TestAttention_TwoServersOneID: both addresses are named, in the log and at every replica, as long as
// both may run.
func TestAttention_TwoServersOneID(t *testing.T) {
	var later time.Duration
	withReplicas(t, 3, func(t *testing.T, c *replicas) {
		first, other := c.all[0], c.all[1]
		want(t, first.send(t, "POST", "/instances", registration("node", "10.0.0.1", 8080)), 200, "")
		w := first.send(t, "POST", "/instances", registration("node", "10.0.0.1", 8081))
		want(t, w, 200, "")
		both := func(text string) bool {
			return strings.Contains(text, "10.0.0.1:8080") && strings.Contains(text, "10.0.0.1:8081")
		}
		if log := first.log.String(); !strings.Contains(log, "[WARN]") || !both(log) {
			t.Error(log)
		}
		other.see(t, w)
		if all, detail := other.concerns(t); all != "node same_id; " || !both(detail) {
			t.Errorf("%q %q", all, detail)
		}
		for i := range 3 {
			second := strings.Replace(report("node", i+1), `"incarnation":1`, `"incarnation":2`, 1)
			want(t, other.send(t, "POST", "/events", second), 200, "")
			want(t, other.send(t, "POST", "/events", report("node", i+1)), 200, "")
			later += duplicateIDWindow / 2
		}
		if all, _ := other.concerns(t); all != "node same_id; " {
			t.Errorf("while both report: %q", all)
		}
		later += duplicateIDWindow
		if all, _ := other.concerns(t); all != "" {
			t.Errorf("long after the last report of the first: %q", all)
		}
	}, func(o *Options) { o.Now = func() time.Time { return time.Now().Add(later) } })
}

// TestAttention_BackAtAnotherAddress: a pod that has crashed, and is back before it has expired, is not two.
func TestAttention_BackAtAnotherAddress(t *testing.T) {
	timing := liveness.Options{Timeout: time.Minute, CheckInterval: time.Second}
	withCluster(t, replicas{level: fsm.PlaneLevel, timing: timing}, 3, func(t *testing.T, c *replicas) {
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
		if all, _ := r.concerns(t); all != "lives same_id; " {
			t.Errorf("%q", all)
		}
	})
}

// TestAttention_Loopback: an address that leads to the replica's own machine is never used for a server
// on another one, which may be somebody else's there.
func TestAttention_Loopback(t *testing.T) {
	for from, astray := range map[string]bool{"10.0.0.7:1": true, "127.0.0.1:1": false, "": false} {
		withReplicas(t, 1, func(t *testing.T, c *replicas) {
			r := c.all[0]
			m := startServers(t, c.net, map[string]mpNode{"somebody": {Port: 8080}})
			defer m.close()
			r.from = from
			want(t, r.send(t, "POST", "/instances", `{"instance_id":"far","ip":"127.0.0.1","http_port":8080,
				"metadata":{"rack":"7","kvctrl.registered_from":"me"}}`), 200, "")
			list := r.send(t, "GET", "/instances", "").Body.String()
			if !strings.Contains(list, `"metadata":{"rack":"7"}`) {
				t.Error(list)
			}
			w := r.send(t, "POST", "/cache/prefetches",
				`{"instance_id":"far","model_name":"m","world_size":1,"token_ids":[1]}`)
			if asked := m.take(); len(asked) == 0 != astray || w.Code == 502 != astray {
				t.Errorf("from %q: asked %v; %d %s", from, asked, w.Code, w.Body)
			}
			if all, _ := r.concerns(t); all != map[bool]string{true: "far unreachable_address; "}[astray] {
				t.Errorf("from %q: %q", from, all)
			}
		})
	}
}

// TestAttention_Gone: whoever has left its disks behind is named, and what to type about it.
func TestAttention_Gone(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		want(t, r.send(t, "POST", "/instances", server1), 200, "")
		c.store(chunks.Holder{Instance: "mp-1", Incarnation: 1, Tier: chunks.L2, Backend: "fs"}, 1,
			sequence(8), 4, 1, 1)
		pool := chunks.Holder{Instance: "mp-1", Incarnation: 1, Tier: chunks.L2, Backend: "s3", Shared: true}
		c.store(pool, 2, sequence(8), 4, 1, 1)
		want(t, r.send(t, "DELETE", "/instances/mp-1", ""), 204, "")
		after := func(d time.Duration) {
			at := registry.Micros(time.Now().Add(d).UnixMicro())
			if _, err := r.node.Submit(t.Context(), coordinator.EncodeExpire(nil, nil, at)); err != nil {
				t.Fatal(err)
			}
		}
		after(23 * time.Hour)
		if all, _ := r.concerns(t); all != "" {
			t.Errorf("it may come back: %q", all)
		}
		after(25 * time.Hour)
		if all, _ := r.concerns(t); all != "mp-1 gone; " {
			t.Errorf("after a day: %q", all)
		}
		want(t, r.send(t, "POST", "/admin/forget", `{"instance_id":"mp-1","storage":true}`), 200, "")
		if all, _ := r.concerns(t); all != "" {
			t.Errorf("forgotten: %q", all)
		}
	})
}

// TestOrigin: servers on two machines have two origins, whichever address they have in their containers, and this
// machine has one.
func TestOrigin(t *testing.T) {
	of := func(peer, own string, hops ...string) string {
		r := httptest.NewRequest(http.MethodPost, "/instances", nil)
		r = r.WithContext(context.WithValue(r.Context(), http.LocalAddrContextKey,
			net.Addr(&net.TCPAddr{IP: net.ParseIP(own)})))
		r.RemoteAddr = net.JoinHostPort(peer, "5000")
		for _, hop := range hops {
			r.Header.Add("X-Forwarded-For", hop)
		}
		return requestOrigin(r)
	}
	here := loopback.HostID()
	for _, c := range []struct{ got, want string }{
		{of("10.0.0.7", "10.0.0.1"), "10.0.0.7"},
		{of("127.0.0.1", "127.0.0.1"), here},
		{of("10.0.0.1", "10.0.0.1"), here},
		{of("10.0.0.1", "10.0.0.1", "127.0.0.1"), here},
		{of("10.0.0.8", "10.0.0.1", "172.17.0.2"), "172.17.0.2,10.0.0.8"}, // a container, through its machine's proxy
		{of("10.0.0.9", "10.0.0.1", "172.17.0.2"), "172.17.0.2,10.0.0.9"},
		// on a replica's machine, through a proxy elsewhere
		{of("10.0.0.9", "10.0.0.1", "10.0.0.1"), "10.0.0.1,10.0.0.9"},
		{of("10.0.0.9", "10.0.0.1", "odd, ::ffff:10.0.0.5"), "10.0.0.5,10.0.0.9"},
		{of("10.0.0.9", "10.0.0.1", "1.1.1.1,1.1.1.2", "1.1.1.3,1.1.1.4"), "1.1.1.2,1.1.1.3,1.1.1.4,10.0.0.9"},
	} {
		if c.got != c.want {
			t.Errorf("%q, want %q", c.got, c.want)
		}
	}
}
