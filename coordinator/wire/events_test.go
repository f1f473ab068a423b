package wire

import (
	"bufio"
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

func entryJSON(hash, rank, moreFields string) string {
	return `{"key":{"chunk_hash_hex":"` + strings.Repeat(hash, 32) + `","model_name":"m","kv_rank":` + rank +
		`,"object_group_id":0,"cache_salt":""}` + moreFields + `}`
}

func TestReadEvents_GroupsRanksByChunk(t *testing.T) {
	const r0, r1 = "33554944", "33620481"
	family := chunks.Family{Model: "m", Ranks: 33554944, Width: 32}
	hashes := func(s string) (b []byte) {
		for _, c := range []byte(s) {
			b = append(b, []byte(strings.Repeat(string(c-'0'), 32))...)
		}
		return b
	}
	for _, tt := range []struct {
		event   string
		entries []string
		want    []chunks.Run
	}{
		{"store", []string{entryJSON("01", r0, `,"size_bytes":5`), entryJSON("02", r0, `,"size_bytes":5`),
			entryJSON("01", r1, `,"size_bytes":5`), entryJSON("02", r1, `,"size_bytes":5`)},
			[]chunks.Run{{Ranks: 3, Size: 5, Hashes: hashes("12")}}},
		{"store", []string{entryJSON("01", r0, `,"size_bytes":5`), entryJSON("01", r1, `,"size_bytes":6`),
			entryJSON("01", r0, `,"size_bytes":7`)},
			[]chunks.Run{{Ranks: 1, Size: 7, Hashes: hashes("1")}, {Ranks: 2, Size: 6, Hashes: hashes("1")}}},
		{"access", []string{entryJSON("01", r0, ``), entryJSON("01", r0, ``), entryJSON("01", r1, ``),
			entryJSON("02", r0, ``)},
			[]chunks.Run{{Ranks: 1, Times: 2, Hashes: hashes("1")}, {Ranks: 2, Times: 1, Hashes: hashes("1")},
				{Ranks: 1, Times: 1, Hashes: hashes("2")}}},
		{"delete", []string{entryJSON("01", r0, `,"size_bytes":5`), entryJSON("01", r0, ``), entryJSON("03", r0, ``)},
			[]chunks.Run{{Ranks: 1, Hashes: hashes("13")}}},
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
		entryJSON("01", "33554944", `,"token_ids":[1,2],"token_offset":4`),
		entryJSON("02", "33554944", `,"token_ids":[3]`),
		entryJSON("01", "33620481", `,"token_ids":[1,2],"token_offset":4`),
		entryJSON("03", "33554944", `,"token_ids":[-1]`), entryJSON("04", "33554944", `,"token_ids":[7]`),
	}, ",") + `]}]}`
	got, err := ReadEvents([]byte(body), func(hash []byte) bool { return hash[0] != 4 })
	if err != nil {
		t.Fatal(err)
	}
	want := []directory.ChunkTokens{
		{Hash: []byte(strings.Repeat("\x01", 32)), Offset: 4, Packed: []byte{1, 2}, Width: 1},
		{Hash: []byte(strings.Repeat("\x02", 32)), Offset: -1, Packed: []byte{3}, Width: 1}}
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
