package api

import (
	"encoding/binary"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// In these tests, server a starts with the first 8 tokens of the prompt. A chunk has 4 tokens and 20 bytes (two ranks
// of 10), so storing a prefix of 12 tokens adds 20 bytes. In wantBodyOnAll, "!" marks text that must not occur.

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
		m.store(old, 3, []uint32{9, 9, 9, 9}, storeLayout{chunkSize: 4, worldSize: 2, rankMask: 0b11})
		m.keepAlive(125, "a", "b")
		m.reportPromptWithTokens("a", 4)
		want(m.t, m.all[0].send(m.t, "POST", "/instances/a/drain", `{"event_id":"1","window_seconds":30}`), 202, "")
		m.keepAlive(3, "a", "b")
		m.reportPromptWithTokens("b", 1)
		m.keepAlive(20, "a", "b")
		m.wantBodyOnAll("after the drain", "/events/1", `"status":"done"`, `"outside_window_bytes":20`, "!new_unique")
	})
}

func TestDrain_ReportsEventsThatWereLostAfterIt(t *testing.T) {
	withP2PFixture(t, func(m *moveFixture, _ func(...string)) {
		m.storePrefix("b", 1, 8)
		want(m.t, m.all[0].send(m.t, "POST", "/instances/a/drain", `{"event_id":"1"}`), 202, "")
		m.keepAlive(40, "a", "b", "c")
		m.wantBodyOnAll("after the drain", "/events/1", `"status":"done"`, `!"index_incomplete":true`)
		m.storePrefix("a", 3, 8) // Batch 2 is lost.
		m.keepAlive(2, "a", "b", "c")
		m.wantBodyOnAll("after a gap", "/events/1", `"status":"done"`, `"index_incomplete":true`)
	})
}

// The scans of a large table are cached for several seconds, which is too long for can_stop.
func TestDrain_CanStopDoesNotRelyOnAnOldScan(t *testing.T) {
	withP2PFixture(t, func(m *moveFixture, setPeersOfB func(...string)) {
		setPeersOfB()
		m.storePrefix("b", 1, 8)
		want(m.t, m.all[0].send(m.t, "POST", "/instances/a/drain", `{"event_id":"1"}`), 202, "")
		m.keepAlive(40, "a", "b", "c")
		m.wantBodyOnAll("after the drain", "/events/1", "p2p_peers_left")
		m.keepAlive(26, "a", "b", "c")
		var hashes []byte
		for i := range uint64(2 * tableBytesPerCacheSecond / 64) {
			hashes = binary.LittleEndian.AppendUint64(hashes, i)
		}
		replica := m.all[0]
		replica.dir.Apply(&directory.Batch{
			Instance: "large", Tier: chunks.L1, Backend: "dram", Seq: 1, Type: directory.Store,
			Families: []chunks.Family{{Model: "other", Ranks: chunks.KVRank(1, 0), Width: 8}},
			Runs:     []chunks.Run{{Ranks: 1, Size: 1, Hashes: hashes}},
		})
		wantCanStop := func(field string) {
			if body := replica.send(m.t, "GET", "/events/1", "").Body.String(); !strings.Contains(body, field) {
				m.t.Errorf("got %s, want %s", body, field)
			}
		}
		wantCanStop(`"can_stop":true`)
		m.storePrefix("a", 2, 12)
		time.Sleep(maxVerdictAge)
		wantCanStop(`"can_stop":false`)
	})
}

func TestDrain_ShowsItsPresentAccount(t *testing.T) {
	withP2PFixture(t, func(m *moveFixture, setPeersOfB func(...string)) {
		setPeersOfB()
		m.storePrefix("b", 1, 8)
		want(m.t, m.all[0].send(m.t, "POST", "/instances/a/drain", `{"event_id":"1","restart":true}`), 202, "")
		m.keepAlive(70, "a", "b", "c")
		m.wantBodyOnAll("after the drain", "/events/1", `"saved_fraction":1,"restart":true`, `"drain"`)

		want(m.t, m.all[0].send(m.t, "POST", "/instances/b/drain", `{"event_id":"2"}`), 202, "")
		m.keepAlive(2, "a", "b", "c")
		m.wantBodyOnAll("without the copies", "/events/1", `"saved_fraction":0,`, `"lost_copy_bytes":`,
			`"can_stop":false`, "!new_unique_bytes")
		m.wantBodyOnAll("without the copies", "/instances", `"lost_copy_bytes":`, `!"drained"`, "!new_unique_bytes")
	})
}

func TestDrain_OtherRestartSettingReplacesRunningDrain(t *testing.T) {
	withP2PFixture(t, func(m *moveFixture, _ func(...string)) {
		for _, step := range []struct{ request, wantResponse string }{
			{request: `{"event_id":"1","restart":true}`, wantResponse: `{"event_id":"1"}`},
			{request: `{"event_id":"2"}`, wantResponse: `{"event_id":"1"}`},
			{request: `{"event_id":"3","restart":false}`, wantResponse: `{"event_id":"3"}`},
		} {
			want(m.t, m.all[0].send(m.t, "POST", "/instances/a/drain", step.request), 202, step.wantResponse)
		}
	})
}
