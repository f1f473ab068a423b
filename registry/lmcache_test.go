package registry

import (
	"bytes"
	"encoding/json"
	"os"
	"strconv"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// recordedRow is a row of testdata/lmcache.jsonl: worker messages or a query, and the response of LMCache's own
// controller. The rows of one scenario build on each other.
type recordedRow struct {
	Name     string
	Scenario string
	// Verdict is "contract" if kvctrl must return the same result, or "superset" if it may return more. Rows marked
	// "shape", "defect" or "optional" are replayed but not compared.
	Verdict string

	Messages []recordedMessage
	Reply    json.RawMessage

	KeyStats *struct {
		Keys      int64 `json:"total_key_count"`
		Workers   int   `json:"total_worker_count"`
		Instances []struct {
			ID      string `json:"instance_id"`
			Keys    int64  `json:"key_count"`
			Workers int    `json:"worker_count"`
		}
	} `json:"key_stats"`

	Workers []recordedWorker
	Of      string // the instance whose workers were listed

	Lookup []json.Number
	Hits   recordedHits

	IP       string
	Instance string
}

// recordedHits is the result of a lookup in LMCache's format, which has a [location, chunks] pair for each instance.
type recordedHits map[string][2]any

// recordedHit returns a value of recordedHits, with the types that decoding JSON produces.
func recordedHit(location string, chunks int) [2]any { return [2]any{location, float64(chunks)} }

type recordedWorker struct {
	Instance string  `json:"instance_id"`
	Worker   int64   `json:"worker_id"`
	IP       string  `json:"ip"`
	Port     int64   `json:"port"`
	Peer     *string `json:"peer_init_url"`
	Keys     int64   `json:"key_count"`
}

type recordedMessage struct {
	Type     string
	Instance string `json:"instance_id"`
	Worker   int64  `json:"worker_id"`
	IP       string
	Port     int64
	Peer     *string `json:"peer_init_url"`
	Location string

	Operations []struct {
		Type string      `json:"op_type"`
		Key  json.Number `json:"key"`
		Seq  int64       `json:"seq_num"`
	}
	Hashes     []json.Number
	SyncID     string `json:"sync_id"`
	TotalKeys  int64  `json:"total_keys"`
	BatchCount int64  `json:"batch_count"`
	BatchID    int64  `json:"batch_id"`
	Keys       []json.Number
	Actual     int64 `json:"actual_total_keys"`
}

// parseKey parses a key, which LMCache may write as a signed or an unsigned number.
func parseKey(t *testing.T, n json.Number) Key {
	t.Helper()
	if i, err := strconv.ParseInt(n.String(), 10, 64); err == nil {
		return Key(i)
	}
	u, err := strconv.ParseUint(n.String(), 10, 64)
	if err != nil {
		t.Fatal(err)
	}
	return Key(u)
}

func parseKeys(t *testing.T, ns []json.Number) []Key {
	out := make([]Key, len(ns))
	for i, n := range ns {
		out[i] = parseKey(t, n)
	}
	return out
}

// TestLMCache_Recording tests that the registry gives the same results as LMCache's controller for a recorded sequence
// of messages and queries.
func TestLMCache_Recording(t *testing.T) {
	// For these rows, kvctrl differs on purpose: LMCache's result is wrong, or has only one of several holders.
	peer := func(instance string, chunks int, url string) P2PHit {
		return P2PHit{Instance: instance, Location: CPULocation, Chunks: chunks, PeerInitURL: url}
	}
	overrides := map[string]any{
		"registry: lookup: inst-b was there first": recordedHits{
			"inst-a": recordedHit(CPULocation, 1),
			"inst-b": recordedHit(CPULocation, 1),
		},
		"p2p: p2p hit":                                  peer("later", 3, "127.0.0.1:21905"),
		"p2p: p2p hit as rank 1":                        peer("holder2", 3, "127.0.0.1:21903"),
		"p2p: p2p holder without address first":         peer("later", 2, "127.0.0.1:21905"),
		"fleet: lookup ranks disagree":                  recordedHits{"tp2-b": recordedHit("LocalDiskBackend", 1)},
		"fleet: lookup chunks at two instances in turn": recordedHits{},
	}

	var reg *Registry
	var scenario string
	compared := 0
	for _, row := range loadRecording(t) {
		if row.Scenario != scenario {
			reg, scenario = New(Options{}), row.Scenario
		}
		for _, result := range replay(t, reg, row) {
			if override, ok := overrides[row.Name]; ok {
				result.want = override
			} else if row.Verdict != "contract" && row.Verdict != "superset" {
				continue
			}
			compared++
			if diff := cmp.Diff(result.want, result.got); diff != "" {
				t.Errorf("%s (%s): -want +got\n%s", row.Name, row.Verdict, diff)
			}
		}
	}
	if compared < 60 {
		t.Errorf("compared %d results, want at least 60", compared)
	}
}

func loadRecording(t *testing.T) (rows []recordedRow) {
	t.Helper()
	data, err := os.ReadFile("testdata/lmcache.jsonl")
	if err != nil {
		t.Fatal(err)
	}
	for line := range bytes.Lines(data) {
		var row recordedRow
		if err := json.Unmarshal(line, &row); err != nil {
			t.Fatal(err)
		}
		rows = append(rows, row)
	}
	return rows
}

// queryResult pairs the registry's result with the one that LMCache returned.
type queryResult struct{ got, want any }

// replay applies a row's messages, and runs its queries.
func replay(t *testing.T, reg *Registry, row recordedRow) (results []queryResult) {
	t.Helper()
	for _, m := range row.Messages {
		if got, isLookup := applyRecorded(t, reg, m); isLookup {
			results = append(results, queryResult{got, recordedPeer(t, row)})
		}
	}
	switch {
	case row.KeyStats != nil:
		results = append(results, queryResult{keyStats(reg), recordedKeyStats(row)})
	case row.Workers != nil:
		results = append(results, queryResult{workersOf(reg, row.Of), row.Workers})
	case row.Hits != nil:
		got := lookupOf(reg, parseKeys(t, row.Lookup))
		for instance := range got {
			if _, recorded := row.Hits[instance]; !recorded && row.Verdict == "superset" {
				delete(got, instance)
			}
		}
		results = append(results, queryResult{got, row.Hits})
	case row.IP != "":
		got, _ := reg.InstanceByIP(row.IP)
		results = append(results, queryResult{got, row.Instance})
	}
	return results
}

// recordedPeer decodes LMCache's response to a peer lookup.
func recordedPeer(t *testing.T, row recordedRow) P2PHit {
	t.Helper()
	var reply struct {
		Layout [][4]any `json:"layout_info"` // instance, location, chunks, peer URL
	}
	if err := json.Unmarshal(row.Reply, &reply); err != nil || len(reply.Layout) != 1 {
		t.Fatalf("%s: got reply %s (error %v), want one layout", row.Name, row.Reply, err)
	}
	layout := reply.Layout[0]
	return P2PHit{
		Instance:    layout[0].(string),
		Location:    layout[1].(string),
		Chunks:      int(layout[2].(float64)),
		PeerInitURL: layout[3].(string),
	}
}

// applyRecorded applies a worker's message. For a peer lookup, it returns the result and true.
func applyRecorded(t *testing.T, reg *Registry, m recordedMessage) (P2PHit, bool) {
	t.Helper()
	ref := WorkerRef{m.Instance, m.Worker}
	stream := StreamRef{ref, m.Location}
	switch m.Type {
	case "RegisterMsg", "HeartbeatMsg":
		reg.Register(Registration{WorkerRef: ref, IP: m.IP, Port: m.Port, PeerInitURL: m.Peer,
			ByHeartbeat: m.Type == "HeartbeatMsg"})
	case "DeRegisterMsg":
		reg.Deregister(ref, 0)
	case "BatchedKVOperationMsg":
		for i, op := range m.Operations {
			o := Ops{Stream: stream, Keys: []Key{parseKey(t, op.Key)}, First: op.Seq, Numbered: true, Continues: i > 0}
			if op.Type == "evict" {
				o.Evict = Bitmap{1}
			}
			reg.ApplyOps(o)
		}
	case "FullSyncStartMsg":
		reg.SyncStart(SyncStart{Stream: stream, SyncID: m.SyncID, TotalKeys: m.TotalKeys, BatchCount: m.BatchCount})
	case "FullSyncBatchMsg":
		reg.SyncBatch(SyncBatch{Stream: stream, SyncID: m.SyncID, BatchID: m.BatchID, Keys: parseKeys(t, m.Keys)})
	case "FullSyncEndMsg":
		reg.SyncEnd(SyncEnd{Stream: stream, SyncID: m.SyncID, TotalKeys: m.Actual})
	case "BatchedP2PLookupMsg":
		hit, _ := reg.P2PLookup(ref, parseKeys(t, m.Hashes))
		return hit, true
	default:
		t.Fatalf("unknown message type %q", m.Type)
	}
	return P2PHit{}, false
}

func lookupOf(reg *Registry, keys []Key) recordedHits {
	got := recordedHits{}
	for _, h := range lookup(reg, "", keys) {
		got[h.Instance] = recordedHit(h.Location, h.Chunks)
	}
	return got
}

func workersOf(reg *Registry, instance string) []recordedWorker {
	var out []recordedWorker
	for _, w := range reg.Workers(instance) {
		out = append(out, recordedWorker{
			Instance: w.Instance, Worker: w.Worker, IP: w.IP, Port: w.Port, Peer: w.PeerInitURL, Keys: w.Keys,
		})
	}
	return out
}

type keyCounts struct {
	Keys      int64
	Workers   int
	Instances []instanceCounts
}

type instanceCounts struct {
	ID      string
	Keys    int64
	Workers int
}

func keyStats(reg *Registry) keyCounts {
	totals := reg.Totals()
	s := keyCounts{Keys: totals.Keys, Workers: totals.Workers}
	for _, i := range reg.Instances() {
		s.Instances = append(s.Instances, instanceCounts{ID: i.Instance, Keys: i.Keys, Workers: len(i.Workers)})
	}
	return s
}

func recordedKeyStats(row recordedRow) keyCounts {
	s := keyCounts{Keys: row.KeyStats.Keys, Workers: row.KeyStats.Workers}
	for _, i := range row.KeyStats.Instances {
		s.Instances = append(s.Instances, instanceCounts(i))
	}
	return s
}
