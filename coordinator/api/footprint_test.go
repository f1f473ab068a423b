package api

import (
	"encoding/binary"
	"fmt"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/outbox"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

// footprintJSON returns the expected footprint response of a server. The values in n are three pairs of used and unique
// bytes: in total, in L1 and in L2.
func footprintJSON(id string, window int, n ...int) string {
	return fmt.Sprintf(`{"instance_id":%q,"window_seconds":%d,"used_bytes":%d,"only_here_bytes":%d,"by_tier":{`+
		`"l1":{"used_bytes":%d,"only_here_bytes":%d},"l2":{"used_bytes":%d,"only_here_bytes":%d}},`+
		`"contents":"complete"}`, id, window, n[0], n[1], n[2], n[3], n[4], n[5])
}

func TestFootprint_CountsUsedAndUniqueBytesPerTier(t *testing.T) {
	withReplicasAt(t, 3, registry.NewestLevel, func(t *testing.T, c *replicas) {
		seq := map[string]int{}
		report := func(id, kind, tier, backend, hashes string) {
			t.Helper()
			var entries []string
			for _, hash := range strings.Fields(hashes) {
				for _, rank := range []int{0x02000200, 0x02010201} {
					entries = append(entries,
						fmt.Sprintf(`{"key":{"chunk_hash_hex":"%064s","model_name":"m","kv_rank":%d},"size_bytes":50}`,
							hash, rank))
				}
			}
			seq[id]++
			want(t, c.all[seq[id]%3].send(t, "POST", "/events", fmt.Sprintf(`{"batches":[{"instance_id":%q,`+
				`"incarnation":1,"seq":%d,"event_type":%q,"tier":%q,"backend":%q,"shared":%t,"entries":[%s]}]}`,
				id, seq[id], kind, tier, backend, backend == "s3", strings.Join(entries, ","))), 200, oneApplied)
		}
		check := func(when, path, response string) {
			t.Helper()
			// A server that was silent stays suspect for two liveness reports, which are sent once a second: one
			// takes its heartbeat to the leader, and the response to the next one informs the followers.
			time.Sleep(3 * time.Second)
			for _, r := range c.all {
				if w := r.send(t, "GET", path, ""); w.Code != 200 || w.Body.String() != response {
					t.Errorf("%s: GET %s at %s: got %d %s\nwant %s", when, path, r.id, w.Code, w.Body, response)
				}
			}
		}
		for i, id := range []string{"a", "b", "gone"} {
			want(t, c.all[0].send(t, "POST", "/instances",
				fmt.Sprintf(`{"instance_id":%q,"ip":"10.0.0.%d","http_port":1}`, id, i+1)), 200, "")
		}
		report("a", "store", "l1", "dram", "01 02 03 04")
		report("a", "store", "l2", "fs", "01 05")
		report("b", "store", "l1", "dram", "02 06")
		report("b", "store", "l2", "s3", "03")
		report("gone", "store", "l2", "fs", "04")
		report("stranger", "store", "l1", "dram", "07")
		check("at first", "/instances/a/worth", footprintJSON("a", 3600, 500, 200, 400, 100, 200, 200))

		want(t, c.all[1].send(t, "DELETE", "/instances/gone", ""), 204, "")
		report("gone", "store", "l2", "fs", "03") // a write that was in flight during the deregistration
		a, b := footprintJSON("a", 3600, 500, 300, 400, 200, 200, 200),
			footprintJSON("b", 3600, 200, 100, 200, 100, 0, 0)
		check("after one server deregistered", "/instances/a/worth", a)
		check("in the fleet-wide list", "/instances/worth",
			`{"instances":[`+a+`,`+b+`,`+footprintJSON("stranger", 3600, 100, 100, 100, 100, 0, 0)+`]}`)
		for path, status := range map[string]int{
			"gone/worth": 404, "nobody/worth": 404, "a%2Fb/worth": 404, "a/worth?window=0": 422,
			"a/worth?window=604801": 422, "a/worth?window=1h": 422,
			"a/worth?window=604800": 200, "a/worth?consistency=linearizable": 200,
		} {
			w := c.all[2].send(t, "GET", "/instances/"+path, "")
			want(t, w, status, "")
			if status == 404 && !strings.Contains(w.Body.String(), `"code":"unknown_server"`) {
				t.Errorf("%s: got %s, want the code unknown_server", path, w.Body)
			}
		}
		text := c.all[0].send(t, "GET", "/metrics", "").Body.String()
		if !strings.Contains(text, `_only_here_bytes{instance="a",instance_id="a",tier="l2"} 200`+"\n") {
			t.Error("got metrics without 200 unique L2 bytes for server a, want that series")
		}

		time.Sleep(3 * time.Minute)
		report("b", "access", "l1", "", "02 04")
		check("three minutes later", "/instances/a/worth?window=60", footprintJSON("a", 60, 200, 100, 200, 100, 0, 0))
		check("within an hour", "/instances/a/worth", footprintJSON("a", 3600, 500, 300, 400, 200, 200, 200))
		c.restart()
		check("after a restart of all replicas", "/instances/a/worth?window=60",
			footprintJSON("a", 60, 200, 100, 200, 100, 0, 0))
		want(t, c.all[1].send(t, "DELETE", "/instances/b", ""), 204, "")
		check("after both other servers deregistered", "/instances/a/worth?window=60",
			footprintJSON("a", 60, 200, 200, 200, 200, 0, 0))
	})
}

func TestFootprint_IsUnknownInsteadOfZero(t *testing.T) {
	withMoveFixture(t, func(m *moveFixture) {
		m.wantBodyOnAll("without reports", "/instances/b/worth", `"used_bytes":null,"only_here_bytes":null`,
			`"contents":"unknown"`)
		m.wantBodyOnAll("without reports", "/metrics", `!only_here_bytes{instance="b"`, `only_here_bytes{instance="a"`)
		m.storePrefix("b", 1, 8)
		m.wantBodyOnAll("with a copy", "/instances/a/worth", `"only_here_bytes":0`, `"contents":"complete"`)
		m.storePrefix("b", 3, 8)
		m.wantBodyOnAll("after a gap", "/instances/b/worth", `"only_here_bytes":null`, `!"used_bytes":null`,
			`"contents":"incomplete"`)
		m.wantBodyOnAll("beside a gap", "/instances/a/worth", `"only_here_bytes":40,`, `"contents":"complete"`)
	})
}

// Requests for each server of a large fleet must not each scan all chunks. A request with min_index bypasses the cache.
func TestFootprint_IsCachedUntilFleetChangesOrTTLExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := &directory.Directory{}
		s, err := New(Options{Node: standaloneNode{cluster.New()}, State: fsm.New(fsm.Options{}), Directory: dir,
			Outbox: outbox.New(outbox.Options{}), Addr: "127.0.0.1:0"})
		if err != nil {
			t.Fatal(err)
		}
		for i := range 2 {
			dir.Register(directory.Registration{ID: fmt.Sprint("mp-", i), IP: "10.0.0.1", HTTPPort: int64(i + 1),
				Lease: uint64(i + 1)}, 4)
		}
		families, hashes := []chunks.Family{{Model: "m", Ranks: chunks.KVRank(1, 0), Width: 8}}, []byte(nil)
		for i := range uint64(tableBytesPerCacheSecond / 64) {
			hashes = binary.LittleEndian.AppendUint64(hashes, i)
		}
		seq := map[string]int64{}
		store := func(id string, hashes []byte) {
			seq[id]++
			dir.Apply(&directory.Batch{Holder: chunks.Holder{Instance: id, Tier: chunks.L1, Backend: "dram"},
				Seq: seq[id], Type: directory.Store,
				Families: families, Runs: []chunks.Run{{Ranks: 1, Size: 1, Hashes: hashes}}})
		}
		check := func(kind, path string, want int) {
			t.Helper()
			w := httptest.NewRecorder()
			s.Handler().ServeHTTP(w, httptest.NewRequest("GET", "/instances/mp-0/worth"+path, nil))
			if !strings.Contains(w.Body.String(), fmt.Sprintf(`"only_here_bytes":%d,"by_tier"`, want)) {
				t.Errorf("%s: got %d %s, want %d unique bytes", kind, w.Code, w.Body, want)
			}
		}
		store("mp-0", hashes)
		check("at first", "", len(hashes)/8)
		store("mp-1", hashes[:80])
		check("a moment later", "", len(hashes)/8)
		check("with min_index", "?min_index=0", len(hashes)/8-10)
		store("mp-1", hashes[:160])
		dir.Deregister("mp-1", 0, 0)
		check("after a deregistration", "", len(hashes)/8)
		store("mp-0", []byte("one more"))
		time.Sleep(2 * time.Second)
		check("some seconds later", "", len(hashes)/8+1)
	})
}
