package api

import (
	"context"
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// withP2PFixture runs a test with the P2P servers a, b and c, whose P2P ports are 7000, 7001 and 7002. Server a holds
// a prompt. setPeersOfB changes the status of b; c has no status. Only a fails health probes.
func withP2PFixture(t *testing.T, f func(m *moveFixture, setPeersOfB func(...string))) {
	config := replicas{}
	config.probe = func(_ context.Context, s directory.Server) bool { return s.ID != "a" }
	withCluster(t, config, 3, func(t *testing.T, c *replicas) {
		status := &mpRule{"GET", regexp.MustCompile("^/status$"), nil}
		m := &moveFixture{c, t, startServers(t, c.net, map[string]mpNode{
			"a": {Port: 8080}, "b": {Port: 8081, Rules: []*mpRule{status}}, "c": {Port: 8082},
		})}
		defer m.mocks.close()
		setPeersOfB := func(ids ...string) {
			m.mocks.mu.Lock()
			defer m.mocks.mu.Unlock()
			status.replies = []mpReply{{Status: 200, JSON: map[string]any{"p2p_peers": ids}}}
		}
		setPeersOfB("a", "c")
		for i, id := range []string{"a", "b", "c"} {
			want(t, c.all[0].send(t, "POST", "/instances", fmt.Sprintf(`{"instance_id":%q,"ip":"127.0.0.1",`+
				`"http_port":%d,"chunk_size":4,"p2p_advertised_url":"%[1]s:1","mq_port":%[3]d}`, id, 8080+i, 7000+i)),
				200, "")
		}
		m.storePrefix("a", 1, 8)
		f(m, setPeersOfB)
	})
}

const (
	offeredA   = `"p2p_advertised_url":"a:1","mq_port":7000`
	droppedA   = `"p2p_advertised_url":"a:1","mq_port":-1`
	withdrawnA = `"p2p_advertised_url":"a:1","mq_port":0`
)

// keepAlive sends heartbeats of all servers for a number of seconds.
func (m *moveFixture) keepAlive(seconds int, ids ...string) {
	for range seconds {
		for _, id := range ids {
			m.all[0].send(m.t, "PUT", "/instances/"+id+"/heartbeat", "")
		}
		time.Sleep(time.Second)
	}
}

func TestDrain_ServerCanStopOnlyAfterItsPeersHaveDroppedIt(t *testing.T) {
	withP2PFixture(t, func(m *moveFixture, setPeersOfB func(...string)) {
		m.storePrefix("b", 1, 8)
		want(m.t, m.all[0].send(m.t, "POST", "/instances/a/drain", `{"event_id":"1"}`), 202, "")
		m.wantBodyOnAll("during the drain", "/instances", offeredA)
		m.wantBodyOnAll("during the drain", "/events/1", `"status":"running"`, "!can_stop")
		m.keepAlive(40, "a", "b", "c")
		m.wantBodyOnAll("after the drain", "/instances", withdrawnA, `"mq_port":7001`)
		m.wantBodyOnAll("after the drain", "/events/1", `"status":"done"`,
			`"can_stop":false,"p2p_peers_left":["b","c"]`)

		m.keepAlive(30, "a", "b", "c")
		m.wantBodyOnAll("when c must have dropped it", "/events/1", `"can_stop":false,"p2p_peers_left":["b"]`)
		setPeersOfB("c")
		m.wantBodyOnAll("when b has dropped it", "/events/1", `"can_stop":true`, "!p2p_peers_left")

		setPeersOfB("a", "c")
		m.requestMove(0, `"target_instance_id":"b","timeout_seconds":5`, 200)
		m.wantBodyOnAll("during a move", "/instances", offeredA)
		m.keepAlive(7, "a", "b", "c")
		m.wantBodyOnAll("after the move", "/instances", droppedA)
		m.wantBodyOnAll("after the move", "/events/1", `"can_stop":false,"p2p_peers_left":["b","c"]`)

		want(m.t, m.all[0].send(m.t, "DELETE", "/instances/a/drain", ""), 200, "")
		m.wantBodyOnAll("back in service", "/instances", offeredA)
		m.wantBodyOnAll("back in service", "/events/1", "!can_stop")
	})
}

func TestDrain_FailedDrainWithdrawsServerButNeverReportsCanStop(t *testing.T) {
	withP2PFixture(t, func(m *moveFixture, setPeersOfB func(...string)) {
		want(m.t, m.all[0].send(m.t, "POST", "/instances/a/drain", `{"event_id":"1","min_saved":1}`), 202, "")
		m.keepAlive(120, "a", "b", "c")
		setPeersOfB("c")
		m.wantBodyOnAll("after the drain", "/instances", withdrawnA)
		m.wantBodyOnAll("after the drain", "/events/1", `"status":"failed"`, `"p2p_peers_left":["c"]`)
		m.keepAlive(30, "a", "b", "c")
		m.wantBodyOnAll("without peers", "/events/1", `"can_stop":false`, "!p2p_peers_left")
	})
}

func TestInstances_SuspectServerIsNoP2PPeerUnlessItResponds(t *testing.T) {
	withP2PFixture(t, func(m *moveFixture, _ func(...string)) {
		m.wantBodyOnAll("at first", "/instances", offeredA)
		m.keepAlive(18, "c")
		m.wantBodyOnAll("without heartbeats", "/instances", droppedA, `"mq_port":7001`)
		m.keepAlive(10, "c")
		m.wantBodyOnAll("when the peers have dropped it", "/instances", withdrawnA, `"mq_port":7001`)
		m.keepAlive(8, "a", "b", "c")
		m.wantBodyOnAll("with heartbeats", "/instances", offeredA)
	})
}

// closePeerPorts makes all replicas find the ports for P2P lookups closed.
func (m *moveFixture) closePeerPorts() {
	m.close()
	m.peerPortsClosed = true
	m.open()
	m.keepAlive(15, "a", "b", "c")
}

func TestInstances_PeersAreToldOfACrashAndARestart(t *testing.T) {
	withP2PFixture(t, func(m *moveFixture, _ func(...string)) {
		m.closePeerPorts()
		m.keepAlive(8, "b", "c")
		m.wantBodyOnAll("after the crash", "/instances", droppedA, `"mq_port":7001`)

		want(m.t, m.all[0].send(m.t, "POST", "/instances", `{"instance_id":"a","ip":"127.0.0.1","http_port":8080,`+
			`"p2p_advertised_url":"a:1","mq_port":7000}`), 200, "")
		m.keepAlive(3, "a", "b", "c")
		m.wantBodyOnAll("until every peer has polled", "/instances", droppedA)
		m.keepAlive(9, "a", "b", "c")
		m.wantBodyOnAll("after the restart", "/instances", offeredA)
	})
}

func TestInstances_OnlyANewProcessIsWithdrawnWhenItRegisters(t *testing.T) {
	for incarnation, entry := range map[int]string{1: offeredA, 2: droppedA} {
		withP2PFixture(t, func(m *moveFixture, _ func(...string)) {
			m.keepAlive(15, "a", "b", "c")
			want(m.t, m.all[0].send(m.t, "POST", "/instances", `{"instance_id":"a","ip":"127.0.0.1","http_port":8080,`+
				`"p2p_advertised_url":"a:1","mq_port":7000}`), 200, "")
			want(m.t, m.all[0].send(m.t, "POST", "/events", fmt.Sprintf(`{"batches":[{"instance_id":"a",`+
				`"incarnation":%d,"seq":2,"event_type":"config","tier":"l1","backend":"dram","entries":[],`+
				`"capacity_bytes":1000,"capacity_revision":1}]}`, incarnation)), 200, "")
			for range 3 {
				m.keepAlive(2, "a", "b", "c")
				m.wantBodyOnAll(fmt.Sprint("incarnation ", incarnation), "/instances", entry)
			}
		})
	}
}

// Server a is alive, but fails every probe. Faults of the cluster delay its heartbeats.
func TestInstances_FalseSignOfDeathEndsWithTheFault(t *testing.T) {
	isolate := func(m *moveFixture, r *testReplica) {
		for _, other := range m.all {
			if other != r {
				m.net.Partition([]string{r.id}, []string{other.id})
			}
		}
	}
	for name, fault := range map[string]func(m *moveFixture){
		"the leader is partitioned": func(m *moveFixture) {
			leader, _ := m.leaderAndFollowers()
			isolate(m, leader)
		},
		"the server's replica is partitioned": func(m *moveFixture) { isolate(m, m.all[0]) },
		"no replica reaches another":          func(m *moveFixture) { m.isolateAll() },
	} {
		withP2PFixture(t, func(m *moveFixture, _ func(...string)) {
			m.closePeerPorts()
			fault(m)
			m.keepAlive(25, "a", "b", "c")
			for _, r := range m.all {
				list := r.send(m.t, "GET", "/instances", "")
				if !strings.Contains(list.Body.String(), `"mq_port":7001`) {
					m.t.Errorf("%s: replica %s does not offer the server that responds: %s", name, r.id, list.Body)
				}
			}
			m.net.HealAll()
			m.waitReady()
			m.keepAlive(20, "a", "b", "c")
			m.wantBodyOnAll("after "+name, "/instances", offeredA, `"mq_port":7001`, `"mq_port":7002`)
		})
	}
}
