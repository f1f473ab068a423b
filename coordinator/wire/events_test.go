package wire

import (
	"bufio"
	"bytes"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// recordedExchange is one request and the response of LMCache's coordinator.
type recordedExchange struct {
	Name, Verdict string
	Request       *struct {
		Method, Path string
		Body         *string
	}
	Response struct {
		Status int
		Body   any
	}
}

// recordedEvents returns the recorded POST /events exchanges of LMCache 0.5.7 and 0.5.8.
func recordedEvents(t testing.TB) (all []recordedExchange) {
	t.Helper()
	return append(eventsIn(t, "mp"), eventsIn(t, "mp-0.5.8")...)
}

func eventsIn(t testing.TB, recording string) (all []recordedExchange) {
	t.Helper()
	f, err := os.Open("../../testdata/" + recording + "/http.jsonl")
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	lines := bufio.NewScanner(f)
	lines.Buffer(nil, 4<<20)
	for lines.Scan() {
		var r recordedExchange
		if err := json.Unmarshal(lines.Bytes(), &r); err != nil {
			t.Fatal(err)
		}
		if r.Request != nil && r.Request.Path == "/events" && r.Request.Method == "POST" && r.Request.Body != nil &&
			(r.Response.Status == 200 || r.Response.Status == 422) {
			all = append(all, r)
		}
	}
	if len(all) < 20 {
		t.Fatalf("got %d recorded event requests (error: %v), want at least 20", len(all), lines.Err())
	}
	return all
}

// faultsOf returns the type, loc and msg of the validation errors in err, as a decoded 422 response.
func faultsOf(t testing.TB, err error) any {
	t.Helper()
	faults, ok := err.(rest.Faults)
	if !ok {
		t.Fatalf("got %T %v, want rest.Faults", err, err)
	}
	type short struct {
		Type string `json:"type"`
		Loc  []any  `json:"loc"`
		Msg  string `json:"msg"`
	}
	var all []short
	for _, f := range faults {
		all = append(all, short{f.Type, f.Loc, f.Msg})
	}
	b, err := json.Marshal(map[string]any{"detail": all})
	if err != nil {
		t.Fatal(err)
	}
	var out any
	if err := json.Unmarshal(b, &out); err != nil {
		t.Fatal(err)
	}
	return out
}

func TestReadEvents_MatchesRecordedLMCacheResponses(t *testing.T) {
	for _, r := range recordedEvents(t) {
		_, err := ReadEvents([]byte(*r.Request.Body), nil)
		switch {
		// LMCache accepts these values although it cannot store them.
		case strings.Contains(r.Name, "beyond 64 bits") || strings.Contains(r.Name, "hash of 100 bytes"):
			if err == nil {
				t.Errorf("%s: got no error, want one", r.Name)
			}
		case r.Response.Status == 200 && err != nil:
			t.Errorf("%s: got %v, want no error", r.Name, err)
		case r.Response.Status == 422:
			if diff := cmp.Diff(r.Response.Body, faultsOf(t, err)); diff != "" {
				t.Errorf("%s: errors (-want +got):\n%s", r.Name, diff)
			}
		}
	}
}

const batchPrefix = `{"batches":[{"instance_id":"i1","incarnation":100,"seq":1,"event_type":"EVENT","tier":"l2",` +
	`"backend":"fs","entries":[`

// entryJSON returns an entry of a batch. Its hash is the two hexadecimal digits in hash, repeated 32 times.
func entryJSON(hash, rank, moreFields string) string {
	return `{"key":{"chunk_hash_hex":"` + strings.Repeat(hash, 32) + `","model_name":"m","kv_rank":` + rank +
		`,"object_group_id":0,"cache_salt":""}` + moreFields + `}`
}

// The values of kv_rank for the two ranks of an engine with world size 2.
const rank0Of2, rank1Of2 = "33554944", "33620481"

// hashesOf returns the concatenated hashes of the given chunks. The hash of chunk 1 is that of entryJSON("01", …).
func hashesOf(numbers ...byte) (hashes []byte) {
	for _, n := range numbers {
		hashes = append(hashes, bytes.Repeat([]byte{n}, 32)...)
	}
	return hashes
}

func TestReadEvents_GroupsRanksByChunk(t *testing.T) {
	const first, second, both = 0b01, 0b10, 0b11 // masks of ranks
	family := chunks.Family{Model: "m", Ranks: chunks.KVRank(2, 0), Width: 32}
	for _, tt := range []struct {
		event   string
		entries []string
		want    []chunks.Run
	}{
		{ // Chunks with the same ranks and size form one run.
			event: "store",
			entries: []string{
				entryJSON("01", rank0Of2, `,"size_bytes":5`),
				entryJSON("02", rank0Of2, `,"size_bytes":5`),
				entryJSON("01", rank1Of2, `,"size_bytes":5`),
				entryJSON("02", rank1Of2, `,"size_bytes":5`),
			},
			want: []chunks.Run{{Ranks: both, Size: 5, Hashes: hashesOf(1, 2)}},
		},
		{ // Ranks with different sizes stay apart, and the last size of a repeated key counts.
			event: "store",
			entries: []string{
				entryJSON("01", rank0Of2, `,"size_bytes":5`),
				entryJSON("01", rank1Of2, `,"size_bytes":6`),
				entryJSON("01", rank0Of2, `,"size_bytes":7`),
			},
			want: []chunks.Run{
				{Ranks: first, Size: 7, Hashes: hashesOf(1)},
				{Ranks: second, Size: 6, Hashes: hashesOf(1)},
			},
		},
		{ // Accesses are counted per key.
			event: "access",
			entries: []string{
				entryJSON("01", rank0Of2, ``),
				entryJSON("01", rank0Of2, ``),
				entryJSON("01", rank1Of2, ``),
				entryJSON("02", rank0Of2, ``),
			},
			want: []chunks.Run{
				{Ranks: first, Times: 2, Hashes: hashesOf(1)},
				{Ranks: second, Times: 1, Hashes: hashesOf(1)},
				{Ranks: first, Times: 1, Hashes: hashesOf(2)},
			},
		},
		{ // Deletes ignore sizes and repetitions.
			event: "delete",
			entries: []string{
				entryJSON("01", rank0Of2, `,"size_bytes":5`),
				entryJSON("01", rank0Of2, ``),
				entryJSON("03", rank0Of2, ``),
			},
			want: []chunks.Run{{Ranks: first, Hashes: hashesOf(1, 3)}},
		},
	} {
		body := strings.Replace(batchPrefix, "EVENT", tt.event, 1) + strings.Join(tt.entries, ",") + `]}]}`
		got, err := ReadEvents([]byte(body), nil)
		if err != nil {
			t.Fatal(err)
		}
		if diff := cmp.Diff(tt.want, got[0].Runs); diff != "" {
			t.Errorf("%s %v: runs (-want +got):\n%s", tt.event, tt.entries, diff)
		}
		if diff := cmp.Diff([]chunks.Family{family}, got[0].Families); diff != "" {
			t.Error(diff)
		}
	}
}

func TestReadEvents_KeepsWantedValidTokensOncePerChunk(t *testing.T) {
	body := strings.Replace(batchPrefix, "EVENT", "store", 1) + strings.Join([]string{
		entryJSON("01", rank0Of2, `,"token_ids":[1,2],"token_offset":4`),
		entryJSON("02", rank0Of2, `,"token_ids":[3]`),
		entryJSON("01", rank1Of2, `,"token_ids":[1,2],"token_offset":4`),
		entryJSON("03", rank0Of2, `,"token_ids":[-1]`), // invalid
		entryJSON("04", rank0Of2, `,"token_ids":[7]`),  // not wanted
	}, ",") + `]}]}`
	got, err := ReadEvents([]byte(body), func(hash []byte) bool { return hash[0] != 4 })
	if err != nil {
		t.Fatal(err)
	}
	want := []directory.ChunkTokens{
		{Hash: hashesOf(1), Offset: 4, Packed: []byte{1, 2}, Width: 1},
		{Hash: hashesOf(2), Offset: -1, Packed: []byte{3}, Width: 1}}
	if diff := cmp.Diff(want, got[0].Contents); diff != "" {
		t.Error(diff)
	}
}

func TestReadEvents_KeepsThousandsOfTenantsApart(t *testing.T) {
	const tenants = 40_000
	var entries []string
	for i := range 2 * tenants {
		entries = append(entries, fmt.Sprintf(`{"key":{"chunk_hash_hex":"%064x","model_name":"m","kv_rank":16777472,`+
			`"object_group_id":0,"cache_salt":"tenant-%d"},"size_bytes":1,"token_ids":[],"token_offset":0}`,
			i, i%tenants))
	}
	body := strings.Replace(batchPrefix, "EVENT", "store", 1) + strings.Join(entries, ",") + `]}]}`
	got, err := ReadEvents([]byte(body), nil)
	if err != nil || len(got) != 1 {
		t.Fatalf("got %d batches, %v; want 1", len(got), err)
	}
	b := got[0]
	if len(b.Families) != tenants || len(b.Runs) != tenants {
		t.Fatalf("got %d families and %d runs, want %d of each", len(b.Families), len(b.Runs), tenants)
	}
	for i, r := range b.Runs {
		want := fmt.Sprintf("%064x%064x", i, i+tenants)
		if b.Families[r.Family].Salt != fmt.Sprint("tenant-", i) || hex.EncodeToString(r.Hashes) != want {
			t.Fatalf("run %d: got %+v, %x; want tenant-%d, %s", i, b.Families[r.Family], r.Hashes, i, want)
		}
	}
}
