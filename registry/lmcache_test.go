package registry

import (
	"bufio"
	"bytes"
	"encoding/json"
	"os"
	"strconv"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// recorded is a row of testdata/lmcache.jsonl: what LMCache's own controller answered
// (registrations, events, lists, lookups of chunk keys), in order.
type recorded struct {
	Name     string
	Scenario string
	Verdict  string // contract, superset, shape, defect, optional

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
	Of      string // the instance asked for

	Lookup []json.Number
	Hits   map[string][2]any // instance -> location, chunks

	IP       string
	Instance string
}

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

// key is the 64-bit pattern of a number as LMCache writes it, signed or not.
func key(t *testing.T, n json.Number) Key {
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

func keysOf(t *testing.T, ns []json.Number) []Key {
	out := make([]Key, len(ns))
	for i, n := range ns {
		out[i] = key(t, n)
	}
	return out
}

// TestLMCache_Recording replays what LMCache's workers said and compares the answers
// that clients rely on.
func TestLMCache_Recording(t *testing.T) {
	// What we say instead, where LMCache is wrong (verdict defect), or names
	// one holder of a chunk where we name all.
	better := map[string]any{
		"registry: lookup: inst-b was there first": map[string][2]any{"inst-b": {CPULocation, 1.0},
			"inst-a": {CPULocation, 1.0}},
		"p2p: p2p hit":                                  P2PHit{"later", CPULocation, 3, "127.0.0.1:21905"},
		"p2p: p2p hit as rank 1":                        P2PHit{"holder2", CPULocation, 3, "127.0.0.1:21903"},
		"p2p: p2p holder without address first":         P2PHit{"later", CPULocation, 2, "127.0.0.1:21905"},
		"fleet: lookup ranks disagree":                  map[string][2]any{"tp2-b": {"LocalDiskBackend", 1.0}},
		"fleet: lookup chunks at two instances in turn": map[string][2]any{},
	}
	f, err := os.Open("testdata/lmcache.jsonl")
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	var reg *Registry
	var scenario string
	compared := 0
	lines := bufio.NewScanner(f)
	lines.Buffer(nil, 1<<20)
	for lines.Scan() {
		var row recorded
		dec := json.NewDecoder(bytes.NewReader(lines.Bytes()))
		if err := dec.Decode(&row); err != nil {
			t.Fatal(err)
		}
		if row.Scenario != scenario {
			reg, scenario = New(Options{}), row.Scenario
		}
		want, isBetter := better[row.Name]
		binding := row.Verdict == "contract" || row.Verdict == "superset" || isBetter
		check := func(got, recorded any) {
			t.Helper()
			if !isBetter {
				want = recorded
			}
			if !binding {
				return
			}
			compared++
			if diff := cmp.Diff(want, got); diff != "" {
				t.Errorf("%s (%s): -want +got\n%s", row.Name, row.Verdict, diff)
			}
		}
		for _, m := range row.Messages {
			if got, asked := say(t, reg, m); asked {
				var reply struct {
					Layout [][4]any `json:"layout_info"`
				}
				if err := json.Unmarshal(row.Reply, &reply); err != nil || len(reply.Layout) != 1 {
					t.Fatalf("%s: %v in %s", row.Name, err, row.Reply)
				}
				l := reply.Layout[0]
				check(got, P2PHit{l[0].(string), l[1].(string), int(l[2].(float64)), l[3].(string)})
			}
		}
		switch {
		case row.KeyStats != nil:
			check(keyStats(reg), keyStatsOf(row))
		case row.Workers != nil:
			check(workersOf(reg, row.Of), row.Workers)
		case row.Hits != nil:
			got := lookupOf(reg, keysOf(t, row.Lookup))
			if row.Verdict == "superset" {
				for inst := range got {
					if _, named := row.Hits[inst]; !named {
						delete(got, inst)
					}
				}
			}
			check(got, row.Hits)
		case row.IP != "":
			got, _ := reg.InstanceByIP(row.IP)
			check(got, row.Instance)
		}
	}
	if err := lines.Err(); err != nil {
		t.Fatal(err)
	}
	if compared < 60 {
		t.Errorf("compared %d answers, want at least 60: has the recording lost rows?", compared)
	}
}

// say applies a worker's message; a P2P lookup is answered.
func say(t *testing.T, reg *Registry, m recordedMessage) (P2PHit, bool) {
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
			o := Ops{Stream: stream, Keys: []Key{key(t, op.Key)}, First: op.Seq, Numbered: true, Continues: i > 0}
			if op.Type == "evict" {
				o.Evict = Bitmap{1}
			}
			reg.ApplyOps(o)
		}
	case "FullSyncStartMsg":
		reg.SyncStart(SyncStart{Stream: stream, SyncID: m.SyncID, TotalKeys: m.TotalKeys, BatchCount: m.BatchCount})
	case "FullSyncBatchMsg":
		reg.SyncBatch(SyncBatch{Stream: stream, SyncID: m.SyncID, BatchID: m.BatchID, Keys: keysOf(t, m.Keys)})
	case "FullSyncEndMsg":
		reg.SyncEnd(SyncEnd{Stream: stream, SyncID: m.SyncID, TotalKeys: m.Actual})
	case "BatchedP2PLookupMsg":
		hit, _ := reg.P2PLookup(ref, keysOf(t, m.Hashes))
		return hit, true
	default:
		t.Fatalf("message type %q", m.Type)
	}
	return P2PHit{}, false
}

func lookupOf(reg *Registry, keys []Key) map[string][2]any {
	got := make(map[string][2]any)
	for _, h := range lookup(reg, "", keys) {
		got[h.Instance] = [2]any{h.Location, float64(h.Chunks)}
	}
	return got
}

func lookup(reg *Registry, instance string, keys []Key) []Hit {
	s := reg.NewSearch(instance)
	defer s.Close()
	for _, k := range keys {
		if !s.Next(k) {
			break
		}
	}
	hits := s.Hits()
	for i := range hits {
		hits[i].Order = 0 // a number of ours: what it does is seen in the order of hits
	}
	return hits
}

func workersOf(reg *Registry, instance string) []recordedWorker {
	var out []recordedWorker
	for _, w := range reg.Workers(instance) {
		out = append(out, recordedWorker{w.Instance, w.Worker, w.IP, w.Port, w.PeerInitURL, w.Keys})
	}
	return out
}

type stats struct {
	Keys      int64
	Workers   int
	Instances [][3]any
}

func keyStats(reg *Registry) stats {
	totals := reg.Totals()
	s := stats{Keys: totals.Keys, Workers: totals.Workers}
	for _, i := range reg.Instances() {
		s.Instances = append(s.Instances, [3]any{i.Instance, i.Keys, len(i.Workers)})
	}
	return s
}

func keyStatsOf(row recorded) stats {
	s := stats{Keys: row.KeyStats.Keys, Workers: row.KeyStats.Workers}
	for _, i := range row.KeyStats.Instances {
		s.Instances = append(s.Instances, [3]any{i.ID, i.Keys, i.Workers})
	}
	return s
}
