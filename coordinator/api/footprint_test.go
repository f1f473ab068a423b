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
)

// usedBytes is how much of a server's data was used within the window, and how much of that only it holds.
type usedBytes struct{ used, unique int }

// footprint is the expected footprint of a server.
type footprint struct {
	server        string
	windowSeconds int
	total, l1, l2 usedBytes
}

func (f footprint) json() string {
	return fmt.Sprintf(`{"instance_id":%q,"window_seconds":%d,"used_bytes":%d,"only_here_bytes":%d,"by_tier":{`+
		`"l1":{"used_bytes":%d,"only_here_bytes":%d},"l2":{"used_bytes":%d,"only_here_bytes":%d}},`+
		`"contents":"complete"}`, f.server, f.windowSeconds, f.total.used, f.total.unique,
		f.l1.used, f.l1.unique, f.l2.used, f.l2.unique)
}

// footprintFleet reports cache events to three replicas, and checks their footprint responses.
type footprintFleet struct {
	*replicas
	seq map[string]int // the number of each server's last batch
}

// chunkEvent is a batch of events for some chunks. Each chunk has two ranks of 50 bytes.
type chunkEvent struct {
	server, kind, tier, backend string
	hashes                      string // in hexadecimal, separated by spaces
}

// report sends a server's next batch. The replicas take turns in receiving them.
func (f footprintFleet) report(t *testing.T, e chunkEvent) {
	t.Helper()
	var entries []string
	for hash := range strings.FieldsSeq(e.hashes) {
		for rank := range 2 {
			entries = append(entries,
				fmt.Sprintf(`{"key":{"chunk_hash_hex":"%064s","model_name":"m","kv_rank":%d},"size_bytes":50}`,
					hash, chunks.KVRank(2, rank)))
		}
	}
	f.seq[e.server]++
	seq := f.seq[e.server]
	body := fmt.Sprintf(`{"batches":[{"instance_id":%q,`+
		`"incarnation":1,"seq":%d,"event_type":%q,"tier":%q,"backend":%q,"shared":%t,"entries":[%s]}]}`,
		e.server, seq, e.kind, e.tier, e.backend, e.backend == "s3", strings.Join(entries, ","))
	want(t, f.all[seq%len(f.all)].send(t, "POST", "/events", body), 200, oneApplied)
}

// check compares the response of every replica to a GET request.
func (f footprintFleet) check(t *testing.T, when, path, response string) {
	t.Helper()
	// A server that was silent stays suspect for two liveness reports, which are sent once a second: one
	// takes its heartbeat to the leader, and the response to the next one informs the followers.
	time.Sleep(3 * time.Second)
	for _, r := range f.all {
		if w := r.send(t, "GET", path, ""); w.Code != 200 || w.Body.String() != response {
			t.Errorf("%s: GET %s at %s: got %d %s\nwant %s", when, path, r.id, w.Code, w.Body, response)
		}
	}
}

func TestFootprint_CountsUsedAndUniqueBytesPerTier(t *testing.T) {
	withReplicas(t, 3, func(t *testing.T, c *replicas) {
		f := footprintFleet{replicas: c, seq: map[string]int{}}
		for i, id := range []string{"a", "b", "gone"} {
			want(t, c.all[0].send(t, "POST", "/instances",
				fmt.Sprintf(`{"instance_id":%q,"ip":"10.0.0.%d","http_port":1}`, id, i+1)), 200, "")
		}
		f.report(t, chunkEvent{server: "a", kind: "store", tier: "l1", backend: "dram", hashes: "01 02 03 04"})
		f.report(t, chunkEvent{server: "a", kind: "store", tier: "l2", backend: "fs", hashes: "01 05"})
		f.report(t, chunkEvent{server: "b", kind: "store", tier: "l1", backend: "dram", hashes: "02 06"})
		f.report(t, chunkEvent{server: "b", kind: "store", tier: "l2", backend: "s3", hashes: "03"})
		f.report(t, chunkEvent{server: "gone", kind: "store", tier: "l2", backend: "fs", hashes: "04"})
		f.report(t, chunkEvent{server: "stranger", kind: "store", tier: "l1", backend: "dram", hashes: "07"})
		// A chunk has 100 bytes. Server a holds chunks 01 to 05, and no other server holds 01 or 05.
		a := footprint{
			server: "a", windowSeconds: 3600,
			total: usedBytes{used: 500, unique: 200},
			l1:    usedBytes{used: 400, unique: 100},
			l2:    usedBytes{used: 200, unique: 200},
		}
		f.check(t, "at first", "/instances/a/worth", a.json())

		want(t, c.all[1].send(t, "DELETE", "/instances/gone", ""), 204, "")
		// This write was in flight during the deregistration.
		f.report(t, chunkEvent{server: "gone", kind: "store", tier: "l2", backend: "fs", hashes: "03"})
		a.total.unique = 300 // Chunk 04 now has no other copy.
		a.l1.unique = 200
		f.check(t, "after one server deregistered", "/instances/a/worth", a.json())

		inL1Only := func(server string, windowSeconds int, bytes usedBytes) string {
			return footprint{server: server, windowSeconds: windowSeconds, total: bytes, l1: bytes}.json()
		}
		b := inL1Only("b", 3600, usedBytes{used: 200, unique: 100})
		stranger := inL1Only("stranger", 3600, usedBytes{used: 100, unique: 100})
		f.check(t, "in the fleet-wide list", "/instances/worth", `{"instances":[`+a.json()+`,`+b+`,`+stranger+`]}`)
		f.checkStatusCodes(t)
		text := c.all[0].send(t, "GET", "/metrics", "").Body.String()
		if !strings.Contains(text, `_only_here_bytes{instance="a",instance_id="a",tier="l2"} 200`+"\n") {
			t.Error("got metrics without 200 unique L2 bytes for server a, want that series")
		}

		time.Sleep(3 * time.Minute)
		f.report(t, chunkEvent{server: "b", kind: "access", tier: "l1", hashes: "02 04"})
		lastMinute := inL1Only("a", 60, usedBytes{used: 200, unique: 100})
		f.check(t, "three minutes later", "/instances/a/worth?window=60", lastMinute)
		f.check(t, "within an hour", "/instances/a/worth", a.json())
		c.restart()
		f.check(t, "after a restart of all replicas", "/instances/a/worth?window=60", lastMinute)
		want(t, c.all[1].send(t, "DELETE", "/instances/b", ""), 204, "")
		f.check(t, "after both other servers deregistered", "/instances/a/worth?window=60",
			inL1Only("a", 60, usedBytes{used: 200, unique: 200}))
	})
}

// checkStatusCodes requests the footprints of unknown servers, and uses valid and invalid parameters.
func (f footprintFleet) checkStatusCodes(t *testing.T) {
	t.Helper()
	for path, status := range map[string]int{
		"gone/worth": 404, "nobody/worth": 404, "a%2Fb/worth": 404, "a/worth?window=0": 422,
		"a/worth?window=604801": 422, "a/worth?window=1h": 422,
		"a/worth?window=604800": 200, "a/worth?consistency=linearizable": 200,
	} {
		w := f.all[2].send(t, "GET", "/instances/"+path, "")
		want(t, w, status, "")
		if status == 404 && !strings.Contains(w.Body.String(), `"code":"unknown_server"`) {
			t.Errorf("%s: got %s, want the code unknown_server", path, w.Body)
		}
	}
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
				RegistrationID: uint64(i + 1)}, 4)
		}
		const hashBytes = 8
		families := []chunks.Family{{Model: "m", Ranks: chunks.KVRank(1, 0), Width: hashBytes}}
		var hashes []byte
		for i := range uint64(tableBytesPerCacheSecond / 64) {
			hashes = binary.LittleEndian.AppendUint64(hashes, i)
		}
		seq := map[string]int64{}
		store := func(id string, hashes []byte) {
			seq[id]++
			dir.Apply(&directory.Batch{Instance: id, Tier: chunks.L1, Backend: "dram",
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
		numChunks := len(hashes) / hashBytes // Each has a size of one byte.
		store("mp-0", hashes)
		check("at first", "", numChunks)
		store("mp-1", hashes[:10*hashBytes])
		check("a moment later", "", numChunks)
		check("with min_index", "?min_index=0", numChunks-10)
		store("mp-1", hashes[:20*hashBytes])
		dir.Deregister("mp-1", 0, 0)
		check("after a deregistration", "", numChunks)
		store("mp-0", []byte("one more"))
		time.Sleep(2 * time.Second)
		check("some seconds later", "", numChunks+1)
	})
}
