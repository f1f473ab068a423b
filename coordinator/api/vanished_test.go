package api

import (
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/liveness"
	"github.com/kvctrl/kvctrl/registry"
)

// withExpiringServers runs a test with three replicas that expire servers, and with a registered server for each ID.
func withExpiringServers(t *testing.T, ids []string, f func(m *moveFixture)) {
	timing := liveness.Options{Timeout: 10 * time.Second, CheckInterval: time.Second}
	withCluster(t, replicas{timing: timing}, 3, func(t *testing.T, c *replicas) {
		for _, id := range ids {
			want(t, c.all[0].send(t, "POST", "/instances", registration(id, id+".host", 8080)), 200, "")
		}
		f(&moveFixture{replicas: c, t: t})
	})
}

// wantVanished checks that every replica reports exactly the given servers as vanished.
func (m *moveFixture) wantVanished(when string, ids ...string) {
	m.t.Helper()
	for _, r := range m.all {
		all, _ := r.serverProblems(m.t)
		if want := strings.Join(append(ids, ""), " vanished; "); all != want {
			m.t.Errorf("%s: replica %s reports %q, want %q", when, r.id, all, want)
		}
	}
}

func TestVanished_IsAProblemUntilItIsResolved(t *testing.T) {
	ids := []string{"lives", "drained", "returns", "replaced", "forgotten", "deregisters"}
	withExpiringServers(t, ids, func(m *moveFixture) {
		r := m.all[0]
		want(m.t, r.send(m.t, "POST", "/events", `{"batches":[{"instance_id":"drained","incarnation":1,"seq":1,`+
			`"event_type":"config","tier":"l1","backend":"dram","entries":[],"capacity_revision":1}]}`), 200, "")
		want(m.t, r.send(m.t, "POST", "/instances/drained/drain", `{}`), 202, "")
		m.keepAlive(20, ids...)
		m.wantBodyOnAll("after the drain", "/instances", `"drained":true`)
		want(m.t, r.send(m.t, "POST", "/instances/returns/drain", `{}`), 202, "") // This one does not succeed.
		m.keepAlive(20, "lives")
		m.wantVanished("after the crash", ids[2:]...)
		m.wantBodyOnAll("after the crash", "/admin/status", `"code":"vanished"`, `s ago at returns.host:8080`)
		m.wantBodyOnAll("after the crash", "/metrics", "\nkvctrl_coordinator_servers_vanished 4\n")
		m.wantBodyOnAll("after the crash", "/fleet/totals", `{"active":1,"vanished":4}`)
		m.wantBodyOnAll("after the crash", "/fleet/servers?instance_id=returns",
			`"state":"vanished","address":"returns.host:8080"`, `"seconds_since_heartbeat":2`)

		m.restart()
		m.keepAlive(2, "lives")
		m.wantVanished("after a restart of the cluster", ids[2:]...)

		want(m.t, r.send(m.t, "POST", "/instances", registration("returns", "returns.host", 8080)), 200, "")
		want(m.t, r.send(m.t, "POST", "/admin/forget", `{"instance_id":"forgotten"}`), 200, "")
		want(m.t, r.send(m.t, "DELETE", "/instances/deregisters", ""), 204, "")
		m.keepAlive(3, "lives", "returns")
		m.wantVanished("before the replacement", "replaced")

		want(m.t, r.send(m.t, "POST", "/instances", registration("new", "new.host", 8080)), 200, "")
		m.keepAlive(3, "lives", "returns", "new")
		m.wantVanished("after the replacement")
	})
}

func TestVanished_IncludesServersThatDoNotReturnAfterARestore(t *testing.T) {
	withExpiringServers(t, []string{"a", "b", "c"}, func(m *moveFixture) {
		m.keepAlive(10, "a", "b", "c")
		for _, r := range m.all {
			r.dir.MarkRestored(registry.NewestLevel)
		}
		m.keepAlive(20)
		m.wantVanished("after the restore", "a", "b", "c")
		m.wantBodyOnAll("after the restore", "/admin/status", "the restored cluster", "restart every agent")

		want(m.t, m.all[0].send(m.t, "POST", "/instances", registration("a", "a.host", 8080)), 200, "")
		m.keepAlive(3, "a")
		m.wantVanished("after one has returned", "b", "c")

		want(m.t, m.all[0].send(m.t, "POST", "/instances", registration("new", "b.host", 8080)), 200, "")
		m.keepAlive(3, "a", "new")
		m.wantVanished("after one has returned with a new ID", "c")
	})
}
