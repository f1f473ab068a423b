package api

import (
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

func TestDrain_EndsWhenServerGainsUniqueData(t *testing.T) {
	withP2PFixture(t, func(m *moveFixture, setPeersOfB func(...string)) {
		setPeersOfB()
		m.storePrefix("b", 1, 8)
		want(m.t, m.all[0].send(m.t, "POST", "/instances/a/drain", `{"event_id":"1"}`), 202, "")
		m.keepAlive(40, "a", "b", "c")
		m.wantBodyOnAll("after the drain", "/instances", `"drained":true`, "!new_unique_bytes")
		m.wantBodyOnAll("after the drain", "/events/1", "p2p_peers_left")
		m.keepAlive(26, "a", "b", "c")

		m.storePrefix("a", 2, 12)
		m.keepAlive(2, "a", "b", "c")
		m.wantBodyOnAll("after a store", "/instances", `"draining":true,"new_unique_bytes":20`, `!"drained"`)
		m.wantBodyOnAll("after a store", "/events/1", `"status":"done"`, `"new_unique_bytes":20`, `"can_stop":false`,
			"!p2p_peers_left")
		m.wantBodyOnAll("after a store", "/admin/status", "has gained unique data", "drain it again")

		m.storePrefix("b", 2, 12)
		m.keepAlive(2, "a", "b", "c")
		m.wantBodyOnAll("when the data has a copy", "/instances", `"drained":true`, "!new_unique_bytes")
		m.wantBodyOnAll("when the data has a copy", "/events/1", `"can_stop":true`)
	})
}

func TestDrain_DrainedServersDoNotCountEachOthersCopies(t *testing.T) {
	withP2PFixture(t, func(m *moveFixture, _ func(...string)) {
		m.storePrefix("b", 1, 8)
		m.storePrefix("c", 1, 8)
		want(m.t, m.all[0].send(m.t, "POST", "/instances/a/drain", `{"event_id":"1"}`), 202, "")
		want(m.t, m.all[0].send(m.t, "POST", "/instances/b/drain", `{"event_id":"2"}`), 202, "")
		m.keepAlive(70, "a", "b", "c")
		m.wantBodyOnAll("after the drains", "/instances", `"drained":true`, "!new_unique_bytes")

		m.storePrefix("a", 2, 12)
		m.storePrefix("b", 2, 12)
		m.keepAlive(2, "a", "b", "c")
		m.wantBodyOnAll("when both have a new chunk", "/instances", `"new_unique_bytes":20`, `!"drained"`)

		m.storePrefix("c", 2, 12)
		m.keepAlive(2, "a", "b", "c")
		m.wantBodyOnAll("when a server in service has it", "/instances", `"drained":true`, "!new_unique_bytes")
	})
}

func TestDrain_ReportsUniqueDataOutsideItsWindow(t *testing.T) {
	withMoveFixture(t, func(m *moveFixture) {
		m.reportPromptWithTokens("a", 2)
		old := chunks.Holder{Instance: "a", Incarnation: 1, Tier: chunks.L1, Backend: "dram"}
		m.store(old, 3, []uint32{9, 9, 9, 9}, 4, 2, 3)
		m.keepAlive(125, "a", "b")
		m.reportPromptWithTokens("a", 4)
		want(m.t, m.all[0].send(m.t, "POST", "/instances/a/drain", `{"event_id":"1","window_seconds":30}`), 202, "")
		m.keepAlive(3, "a", "b")
		m.reportPromptWithTokens("b", 1)
		m.keepAlive(20, "a", "b")
		m.wantBodyOnAll("after the drain", "/events/1", `"status":"done"`, `"outside_window_bytes":20`, "!new_unique")
	})
}
