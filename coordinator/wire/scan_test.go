package wire

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// tokenFilters returns new filters for ReadEvents, by name. The filter
// "new" accepts each hash once, as in production.
func tokenFilters() map[string]func([]byte) bool {
	seen := map[string]bool{}
	return map[string]func([]byte) bool{
		"all":  func([]byte) bool { return true },
		"some": func(hash []byte) bool { return hash[0]&1 == 0 },
		"no":   nil,
		"new": func(hash []byte) bool {
			defer func() { seen[string(hash)] = true }()
			return !seen[string(hash)]
		},
	}
}

// checkScannerMatchesDecoder fails the test unless both parsers reject body or both return the same batches. It
// reports whether body is valid.
func checkScannerMatchesDecoder(t *testing.T, body []byte) (valid bool) {
	t.Helper()
	forDecoder := tokenFilters()
	for name, wantTokens := range tokenFilters() {
		got, ok := scanEvents(slices.Clip(bytes.Clone(body)), wantTokens)
		want, err := decodeEvents(body, forDecoder[name])
		if ok != (err == nil) {
			t.Fatalf("the scanner accepts the body: %t, the decoder's error: %v\n%s", ok, err, body)
		}
		if !reflect.DeepEqual(got, want) {
			t.Fatalf("keeping %s token IDs (-decoder +scanner):\n%s\n%s", name, cmp.Diff(want, got), body)
		}
		valid = ok
	}
	return valid
}

// bodyShape describes a POST /events body.
type bodyShape struct {
	batches  int
	entries  int // per batch
	ranks    int
	tokenIDs int  // per entry
	spaced   bool // whether a space follows each comma and colon
}

// addSpaces puts a space after each comma and each field name.
var addSpaces = strings.NewReplacer(`,`, `, `, `":`, `": `).Replace

// eventsBody returns a body in LMCache's layout, in which each rank lists all chunks.
func eventsBody(shape bodyShape) []byte {
	const vocabularySize = 128256
	chunksPerRank := shape.entries / shape.ranks
	var b strings.Builder
	b.WriteString(`{"batches":[`)
	for n := range shape.batches {
		if n > 0 {
			b.WriteByte(',')
		}
		fmt.Fprintf(&b, `{"instance_id":"mp-1","incarnation":1790000000,"seq":%d,"event_type":"store","tier":"l1",`+
			`"backend":"dram","entries":[`, n+1)
		for i := range shape.entries {
			chunk, rank := i%chunksPerRank, i/chunksPerRank
			if i > 0 {
				b.WriteByte(',')
			}
			random := rand.New(rand.NewPCG(uint64(n), uint64(chunk)))
			fmt.Fprintf(&b, `{"key":{"chunk_hash_hex":"%016x%016x%016x%016x",`+
				`"model_name":"meta-llama/Llama-3.1-8B-Instruct","kv_rank":%d,"object_group_id":0,"cache_salt":""},`+
				`"size_bytes":4194304,"token_ids":[`,
				random.Uint64(), random.Uint64(), random.Uint64(), random.Uint64(), chunks.KVRank(shape.ranks, rank))
			for j := range shape.tokenIDs {
				if j > 0 {
					b.WriteByte(',')
				}
				fmt.Fprint(&b, random.IntN(vocabularySize))
			}
			fmt.Fprintf(&b, `],"token_offset":%d}`, 256*chunk)
		}
		b.WriteString(
			`],"shared":false,"ts":1790000123.25,"capacity_bytes":0,"capacity_revision":0,"dropped_events":0}`)
	}
	b.WriteString(`]}`)
	if shape.spaced {
		return []byte(addSpaces(b.String()))
	}
	return []byte(b.String())
}

// bodyMutations are text replacements that change the meaning of a valid body or make it invalid.
var bodyMutations = []struct{ old, new string }{
	{`"dropped_events":0`, `"dropped_events":0,"new_field":{"a":[1,"]"]}`},
	{`"token_offset":0}`, `"token_offset":0,"new_field":"}"}`},
	{`"token_offset":0}`, `"token_offset":0,"size_bytes":1}`},
	{`"token_offset":0}`, `"token_offset":0,"siz\u0065_bytes":1}`},
	{`"cache_salt":""`, `"cache_salt":"","chunk_hash_hex":"00"`},
	{`"cache_salt":""`, `"cache_salt":"","chunk\u005fhash_hex":"00"`},
	{`"cache_salt":""`, `"cache_salt":"","model_name":"b"`},
	{`"cache_salt":""`, `"cache_salt":"a/b"`},
	{`"cache_salt":""`, `"cache_salt":"ü"`},
	{`"cache_salt":""`, "\"cache_salt\":\"\xff\""},
	{`"cache_salt":""`, `"cache_salt":"","x":` + strings.Repeat("[", 60) + strings.Repeat("]", 60)},
	{`"cache_salt":""`, `"cache_salt":"","x":` + strings.Repeat("[", 57) + strings.Repeat("]", 57)},
	{`"shared":false`, `"shared":false,"x":` + strings.Repeat("[", 61) + strings.Repeat("]", 61)},
	{`"shared":false`, `"shared":"yes"`},
	{`"event_type":"store"`, `"event_type":"access"`},
	{`"event_type":"store"`, `"event_type":"delete"`},
	{`"event_type":"store"`, `"event_type":"config"`},
	{`"event_type":"store"`, `"event_type":"x"`},
	{`"tier":"l1"`, `"tier":"all"`},
	{`"seq":1`, `"seq":"1"`},
	{`"seq":1`, `"seq":0`},
	{`"seq":1,`, ``},
	{`"size_bytes":4194304`, `"size_bytes":04`},
	{`"size_bytes":4194304`, `"size_bytes":4.0`},
	{`"size_bytes":4194304`, `"size_bytes":-4`},
	{`"size_bytes":4194304`, `"size_bytes":"4"`},
	{`"size_bytes":4194304`, `"size_bytes":9223372036854775808`},
	{`"size_bytes":4194304`, `"size_bytes":7`},
	{`"token_ids":[`, `"token_ids":[-1,`},
	{`"token_ids":[`, `"token_ids":[4294967296,`},
	{`"token_ids":[`, `"token_ids":[,`},
	{`"token_ids":[`, `"token_ids":[01,`},
	{`"token_ids":[`, `"token_ids":[1.5,`},
	{`"token_ids":[`, `"token_ids":["1",`},
	{`"chunk_hash_hex":"`, `"chunk_hash_hex":"0`},
	{`"chunk_hash_hex":"`, `"chunk_hash_hex":"AB`},
	{`"chunk_hash_hex":"`, `"chunk_hash_hex":"AB `},
	{`"chunk_hash_hex":"`, `"chunk_hash_hex":"` + strings.Repeat("00", 33)},
	{`"chunk_hash_hex":"`, `"chunk_hash_hex":"","x":"`},
	{`"kv_rank":33620481`, `"kv_rank":-1`},
	{`"kv_rank":33620481`, `"kv_rank":1180591620717411303424`},
	{`]}`, `]]}`}, {`]}`, `]}x`}, {`]}`, `],"x":1}`}, {`{"batches":[`, `{"batches":[],"batches":[`}, {`},{`, `},,{`},
	{`}]`, `},]`},
	{`"cache_salt":""`, `"cache_salt":"a\"b"`},
	{`{"batches":[`, "\ufeff {\"batches\":["},
	{`{"batches":[`, `{"batches":7,"x":null,"b\u0061tches":[`},
	{`"entries":[`, `"entries":[{}],"entries":[`},
	{`"shared":false`, `"entries":[],"shared":false`},
	{`"shared":false`, `"event_type":"access"`},
	{`"event_type":"store"`, `"event_type":"\u0061ccess"`},
	{`{"key":`, `{"key":1,"key":`},
	{`{"key":`, `{"key":{"chunk_hash_hex":"00"},"key":`},
	{`,"size_bytes"`, `,"key":{"model_name":"m","kv_rank":1},"size_bytes"`},
	{`,"size_bytes"`, `,"key":[],"size_bytes"`},
	{`"size_bytes":4194304,`, ``},
	{`"size_bytes":4194304,`, strings.Repeat(`"":0,"size_bytes":1,`, 2*maxEntryValues)},
	{`"size_bytes":4194304`, `"size_bytes":null,"size_bytes":4e2`},
	{`"token_ids":[`, `"token_ids":null,"token_ids":[`},
	{`"token_ids":[`, `"token_ids":[1,42949672960,`},
	{`"token_ids":[`, `"token_ids":[1,4294967295,`},
	{`"token_ids":[`, `"token_ids":[1180591620717411303424,`},
	{`"token_offset":0}`, `"parent_hash_hex":"0a0b" }`},
	{`"token_offset":0}`, `"token_offset":-2}`},
	{`"chunk_hash_hex":"`, `"chunk_hash_hex":"\u00300`},
}

func TestScanEvents_MatchesDecoder(t *testing.T) {
	numAccepted := 0
	for _, ids := range []int{0, 3} {
		for _, spaced := range []bool{false, true} {
			numAccepted += checkMutations(t, bodyShape{batches: 2, entries: 6, ranks: 2, tokenIDs: ids, spaced: spaced})
			checkByteEdits(t, eventsBody(bodyShape{batches: 1, entries: 2, ranks: 1, tokenIDs: ids, spaced: spaced}))
		}
	}
	if numAccepted < 20 {
		t.Errorf("the scanner accepted %d mutated bodies, want at least 20", numAccepted)
	}
	for _, r := range recordedEvents(t) {
		checkScannerMatchesDecoder(t, []byte(*r.Request.Body))
	}
}

// checkMutations compares the parsers on a body, and on the result of applying each of bodyMutations to its first match
// and to all matches. It returns the number of mutated bodies that are valid.
func checkMutations(t *testing.T, shape bodyShape) (numAccepted int) {
	t.Helper()
	const firstMatch, allMatches = 1, -1
	body := eventsBody(shape)
	if !checkScannerMatchesDecoder(t, body) {
		t.Fatalf("the scanner rejected a body in LMCache's layout: %s", body)
	}
	for _, change := range bodyMutations {
		if shape.spaced {
			change.old = addSpaces(change.old)
			change.new = addSpaces(change.new)
		}
		for _, n := range []int{firstMatch, allMatches} {
			if checkScannerMatchesDecoder(t, bytes.Replace(body, []byte(change.old), []byte(change.new), n)) {
				numAccepted++
			}
		}
	}
	return numAccepted
}

// checkByteEdits compares the parsers on a body in which each byte in turn is deleted, and then replaced.
func checkByteEdits(t *testing.T, body []byte) {
	t.Helper()
	const replacements = `0"],{}x `
	for i := range body {
		checkScannerMatchesDecoder(t, slices.Concat(body[:i], body[i+1:]))
		changed := bytes.Clone(body)
		changed[i] = replacements[i%len(replacements)]
		checkScannerMatchesDecoder(t, changed)
	}
}

// reencoded returns a body with its fields in alphabetical order, which puts entries before event_type.
func reencoded(t testing.TB, body []byte, indent string) []byte {
	t.Helper()
	var document any
	d := json.NewDecoder(bytes.NewReader(body))
	d.UseNumber()
	if err := d.Decode(&document); err != nil {
		t.Fatal(err)
	}
	out, err := json.Marshal(document)
	if indent != "" {
		out, err = json.MarshalIndent(document, "", indent)
	}
	if err != nil {
		t.Fatal(err)
	}
	return out
}

// Whatever else a report contains, and however it is spelled, every chunk keeps its token IDs.
func TestReadEvents_KeepsTokenIDsInEverySpelling(t *testing.T) {
	usual := eventsBody(bodyShape{batches: 2, entries: 6, ranks: 2, tokenIDs: 3})
	lastReplaced := func(old, new string) []byte {
		at := bytes.LastIndex(usual, []byte(old))
		return slices.Concat(usual[:at], []byte(new), usual[at+len(old):])
	}
	for name, body := range map[string][]byte{
		"quoted salt":         lastReplaced(`"cache_salt":""`, `"cache_salt":"a\"b"`),
		"absent field":        lastReplaced(`"size_bytes":4194304,`, ``),
		"number as a string":  lastReplaced(`"size_bytes":4194304`, `"size_bytes":"4"`),
		"field after batches": lastReplaced(`]}`, `],"version":2}`),
		"repeated batches":    slices.Concat(usual[:len(usual)-1], []byte(","), usual[1:]),
		"sorted fields":       reencoded(t, usual, ""),
		"indented":            reencoded(t, usual, "  "),
	} {
		checkScannerMatchesDecoder(t, body)
		batches, err := ReadEvents(body, tokenFilters()["new"])
		if err != nil || len(batches) != 2 || len(batches[0].Contents) != 3 || len(batches[1].Contents) != 3 {
			t.Errorf("%s: got %+v and error %v, want two batches with three token arrays each", name, batches, err)
		}
	}
}

// A Kafka record can end anywhere. The slice has no spare capacity, so a read beyond its end would panic.
func TestReadEvents_RejectsTruncatedBody(t *testing.T) {
	body := eventsBody(bodyShape{batches: 1, entries: 2, ranks: 2, tokenIDs: 2})
	for n := range body {
		if _, err := ReadEvents(body[:n:n], nil); err == nil {
			t.Errorf("got no error, want one for %s", body[:n])
		}
	}
}

func FuzzReadEvents(f *testing.F) {
	f.Add(eventsBody(bodyShape{batches: 1, entries: 4, ranks: 2, tokenIDs: 2}))
	f.Add(eventsBody(bodyShape{batches: 2, entries: 2, ranks: 1, tokenIDs: 0, spaced: true}))
	f.Add(reencoded(f, eventsBody(bodyShape{batches: 2, entries: 4, ranks: 2, tokenIDs: 2}), " "))
	small := eventsBody(bodyShape{batches: 1, entries: 2, ranks: 1, tokenIDs: 2})
	for _, change := range bodyMutations {
		f.Add(bytes.Replace(small, []byte(change.old), []byte(change.new), 1))
	}
	f.Fuzz(func(t *testing.T, body []byte) {
		checkScannerMatchesDecoder(t, body)
		batches, err := ReadEvents(body, nil)
		if err != nil && batches != nil {
			t.Error("got batches and an error, want only one of them")
		}
	})
}

func BenchmarkReadEvents(b *testing.B) {
	for _, ranks := range []int{1, 8} {
		for _, ids := range []int{0, 256} {
			body := eventsBody(bodyShape{batches: 1, entries: 4096, ranks: ranks, tokenIDs: ids})
			for name, wantTokens := range map[string]func([]byte) bool{
				"": nil, ",wanted": func([]byte) bool { return true },
			} {
				if ids == 0 && name != "" {
					continue
				}
				for how, read := range map[string]func([]byte, func([]byte) bool) ([]directory.Batch, error){
					"scan": ReadEvents, "decode": decodeEvents,
				} {
					b.Run(fmt.Sprintf("%s/ranks=%d/ids=%d%s", how, ranks, ids, name), func(b *testing.B) {
						b.ReportAllocs()
						for b.Loop() {
							if _, err := read(body, wantTokens); err != nil {
								b.Fatal(err)
							}
						}
						b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/4096, "ns/entry")
					})
				}
			}
		}
	}
}

// BenchmarkReadEvents_Spellings shows that a body in another layout than LMCache's costs about the same.
func BenchmarkReadEvents_Spellings(b *testing.B) {
	usual := eventsBody(bodyShape{batches: 1, entries: 4096, ranks: 1, tokenIDs: 256})
	replaced := func(old, new string) []byte { return bytes.ReplaceAll(usual, []byte(old), []byte(new)) }
	for _, c := range []struct {
		name string
		body []byte
	}{
		{"usual", usual},
		{"escape", replaced(`"cache_salt":""`, `"cache_salt":"a\"b"`)},
		{"absent field", replaced(`"size_bytes":4194304,`, ``)},
		{"unknown field", replaced(`{"key":`, `{"request_ids":["a","b"],"key":`)},
		{"sorted fields", reencoded(b, usual, "")},
		{"spaces", eventsBody(bodyShape{batches: 1, entries: 4096, ranks: 1, tokenIDs: 256, spaced: true})},
	} {
		b.Run(c.name, func(b *testing.B) {
			for b.Loop() {
				if _, err := ReadEvents(c.body, func([]byte) bool { return true }); err != nil {
					b.Fatal(err)
				}
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/4096, "ns/entry")
		})
	}
}
