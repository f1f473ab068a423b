package lmckpt

import (
	"bytes"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"math"
	"os"
	"reflect"
	"runtime/debug"
	"slices"
	"strings"
	"testing"

	"github.com/vmihailenco/msgpack/v5"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// releases are the LMCache versions whose coordinators wrote the files in testdata, after receiving the requests of
// testdata/feed.py.
var releases = []string{"0.5.6", "0.5.7.post1"}

// keysInCheckpoint is the number of keys in each checkpoint in testdata.
const keysInCheckpoint = 8

// MessagePack fragments by which the tests find places in a checkpoint.
const (
	// endOfSecondCursor is the end of the cursor of server s2: sequence number 10, a gap, and 7 lost events.
	endOfSecondCursor = "\x0a\xc3\x07"
	// startOfHash begins a binary value of 32 bytes.
	startOfHash = "\xc4\x20"
	// startOfKey begins an array of five elements, of which the first is a hash.
	startOfKey = "\x95" + startOfHash
	// endOfKey is object group 0 and an empty salt.
	endOfKey = "\x00\xa0"
)

// headerBytes is the size of the magic and the version. The next byte begins the map of sections, and holds their
// number in its low bits.
const headerBytes = len(magic) + 4

// indexAfter returns the offset of the first occurrence of s in file that is not before the offset from.
func indexAfter(file []byte, from int, s string) int {
	return from + bytes.Index(file[from:], []byte(s))
}

func readTestdata(t testing.TB, name string) []byte {
	t.Helper()
	b, err := os.ReadFile("testdata/" + name)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func mustRead(t testing.TB, release string) (*Checkpoint, *Metadata) {
	t.Helper()
	c, err := ReadCheckpoint(bytes.NewReader(readTestdata(t, "checkpoint-"+release)))
	if err != nil {
		t.Fatal(err)
	}
	m, err := ReadMetadata(bytes.NewReader(readTestdata(t, "metadata-"+release+".json")))
	if err != nil {
		t.Fatal(err)
	}
	return c, m
}

// jsonKey is a key as LMCache's REST API encodes it.
type jsonKey struct {
	Hash  string `json:"chunk_hash_hex"`
	Model string `json:"model_name"`
	Rank  int64  `json:"kv_rank"`
	Group int64  `json:"object_group_id"`
	Salt  string `json:"cache_salt"`
}

func (k jsonKey) key(t *testing.T) chunks.Key {
	t.Helper()
	hash, err := hex.DecodeString(k.Hash)
	if err != nil {
		t.Fatal(err)
	}
	return chunks.Key{Hash: hash, Model: k.Model, Salt: k.Salt, Rank: k.Rank, Group: k.Group}
}

// recordedResponses are the responses of LMCache's coordinator, by path, just before it wrote its files.
type recordedResponses struct {
	Keys struct {
		Total int
		Keys  []struct {
			Key        jsonKey
			Placements []struct {
				Instance    string `json:"instance_id"`
				Incarnation int64
				Tier        string
				Backend     string
				Size        int64 `json:"size_bytes"`
				Shared      bool
			}
			Tokens   int    `json:"num_tokens"`
			Accesses uint64 `json:"access_count"`
		}
	} `json:"/directory/keys"`
	Pins struct {
		Pins []struct {
			Key   jsonKey
			Count int64 `json:"pin_count"`
		}
	} `json:"/cache/pins"`
	Quotas struct {
		Rows []struct {
			Salt  string  `json:"cache_salt"`
			Limit float64 `json:"quota_limit_gb"`
			Has   bool    `json:"quota_exists"`
		} `json:"by_cache_salt"`
	} `json:"/quota"`
	Default struct {
		Limit float64 `json:"default_limit_gb"`
	} `json:"/quota/config"`
}

// Every key is imported with its placements, access count and token IDs.
func TestCheckpoint_MatchesLMCacheResponses(t *testing.T) {
	for _, release := range releases {
		var want recordedResponses
		if err := json.Unmarshal(readTestdata(t, "answers-"+release+".json"), &want); err != nil {
			t.Fatal(err)
		}
		c, _ := mustRead(t, release)
		if c.Keys() != want.Keys.Total || c.Keys() != keysInCheckpoint || c.Skipped != 0 {
			t.Errorf("%s: got %d keys and %d skipped, want %d and 0", release, c.Keys(), c.Skipped, want.Keys.Total)
		}
		d := &directory.Directory{}
		step := directory.CheckpointImport{Source: directory.ImportSourcePrefix, Cursors: c.Streams}
		for batches := range Steps(c.Batches(math.MaxInt64), 800) { // A small limit forces several steps.
			step.Batches = batches
			step.Step = d.ImportCheckpoint(&step)
			step.Cursors = nil
		}
		for _, k := range want.Keys.Keys {
			var got chunks.Entry
			key := k.Key.key(t)
			if !d.Chunks().Find(key, &got) || got.Accesses != k.Accesses {
				t.Errorf("%s: %+v is %+v, want %d accesses", release, key, got, k.Accesses)
			}
			var placements []chunks.Placement
			for _, p := range k.Placements {
				tier := chunks.L1
				if p.Tier == "l2" {
					tier = chunks.L2
				}
				placements = append(placements, chunks.Placement{Instance: p.Instance,
					Incarnation: p.Incarnation, Tier: tier, Backend: p.Backend, Shared: p.Shared, Size: p.Size})
			}
			slices.SortFunc(placements, func(a, b chunks.Placement) int {
				return strings.Compare(a.Instance+a.Tier.String(), b.Instance+b.Tier.String())
			}) // LMCache lists placements in order of arrival.
			if !reflect.DeepEqual(got.Placements, placements) {
				t.Errorf("%s: %+v\n%+v, want\n%+v", release, key, got.Placements, placements)
			}
			if n, _ := d.TokenCount(key.Hash); n != k.Tokens {
				t.Errorf("%s: %x has %d tokens, want %d", release, key.Hash, n, k.Tokens)
			}
		}
		checkStreams(t, release, c.Streams)
		if size := c.ChunkSize(); size != 256 {
			t.Errorf("%s: got chunk size %d, want 256", release, size)
		}
	}
}

// checkStreams compares the event streams of a checkpoint with what testdata/feed.py has sent.
func checkStreams(t *testing.T, release string, streams []directory.Cursor) {
	t.Helper()
	if len(streams) != 2 {
		t.Fatalf("%s: got streams %+v, want two", release, streams)
	}
	if s1 := streams[0]; s1.Gap || s1.Next.Seq != 8 || len(s1.Capacities) != 2 {
		t.Errorf("%s: got %+v, want s1 at sequence number 8, with two capacities and no gap", release, s1)
	}
	s2 := directory.Cursor{
		Instance:    "s2",
		Incarnation: 1750000100,
		Next:        directory.StreamPosition{Seq: 11},
		Gap:         true,
		Reported:    7,
		Revision:    2,
		Capacities: []directory.DeclaredCapacity{
			{Tier: chunks.L2, Backend: "mooncake_store", Shared: true, Bytes: 5 << 40},
		},
	}
	if release == "0.5.6" {
		s2.Reported = -1 // This release does not record the number of lost events.
	}
	if !reflect.DeepEqual(streams[1], s2) {
		t.Errorf("%s: got %+v, want %+v", release, streams[1], s2)
	}
}

// MessagePack encodes numbers from 128 as unsigned integers.
func TestCheckpoint_ReadsLostEventCountAbove127(t *testing.T) {
	file := readTestdata(t, "checkpoint-0.5.7.post1")
	const unsigned200 = "\xcc\xc8"
	with200Lost := strings.TrimSuffix(endOfSecondCursor, "\x07") + unsigned200
	file = bytes.Replace(file, []byte(endOfSecondCursor), []byte(with200Lost), 1)
	c, err := ReadCheckpoint(bytes.NewReader(file))
	if err != nil || c.Streams[1].Reported != 200 {
		t.Errorf("got %+v, %v; want 200 lost events in the second stream", c, err)
	}
}

// A damaged length must not make the reader allocate memory for data that the file does not have.
func TestCheckpoint_RejectsDamagedLengthWithoutAllocatingIt(t *testing.T) {
	const maxAllocation = 16 << 20
	file := readTestdata(t, "checkpoint-0.5.7.post1")
	section := bytes.Index(file, []byte("key_directory"))
	offsets := map[string]int{
		"optional field": bytes.Index(file, []byte(endOfSecondCursor)) + len(endOfSecondCursor) - 1,
		"hash":           indexAfter(file, section, startOfHash),
		"skipped field":  bytes.Index(file, []byte("placements")) + len("placements"),
	}
	// Each of these type codes is followed by a length of 32 bits.
	codes := map[string]byte{"array": 0xdd, "map": 0xdf, "binary": 0xc6, "string": 0xdb, "extension": 0xc9}
	for field, offset := range offsets {
		for kind, code := range codes {
			damaged := bytes.Clone(file)
			copy(damaged[offset:], []byte{code, 0x04, 0, 0, 0}) // a length of 64 Mi
			var err error
			allocated := testutil.Allocated(func() { _, err = ReadCheckpoint(bytes.NewReader(damaged)) })
			if err == nil || allocated > maxAllocation {
				t.Errorf("%s as a huge %s: got %v after allocating %d bytes, want an error within %d",
					field, kind, err, allocated, maxAllocation)
			}
		}
	}
}

func TestCheckpoint_SkipsDeeplyNestedValues(t *testing.T) {
	defer debug.SetMaxStack(debug.SetMaxStack(8 << 20))
	nested := append(bytes.Repeat([]byte{0x91, 0x81, 0x00}, 200_000), 0x00) // [{0: [{0: … 0}]}]
	file := readTestdata(t, "checkpoint-0.5.7.post1")
	withSection := slices.Concat(file, []byte("\xa3new"), nested) // a section with the name "new"
	withSection[headerBytes]++

	for _, c := range []struct {
		name        string
		file        []byte
		wantSkipped int
	}{
		{"unknown section", withSection, 0},
		{"unknown field of a key", checkpointWithExtraKeyFields(t, msgpack.RawMessage(nested)), 1},
	} {
		read, err := ReadCheckpoint(bytes.NewReader(c.file))
		if err != nil {
			t.Fatalf("%s: %v", c.name, err)
		}
		if read.Skipped != c.wantSkipped || read.Keys() != keysInCheckpoint-c.wantSkipped {
			t.Errorf("%s: got %d keys and %d skipped, want %d and %d",
				c.name, read.Keys(), read.Skipped, keysInCheckpoint-c.wantSkipped, c.wantSkipped)
		}
	}
}

func TestMetadata_MatchesLMCacheResponses(t *testing.T) {
	const gib = 1 << 30
	for _, release := range releases {
		var want recordedResponses
		if err := json.Unmarshal(readTestdata(t, "answers-"+release+".json"), &want); err != nil {
			t.Fatal(err)
		}
		_, m := mustRead(t, release)
		var pins []directory.Pin
		for _, p := range want.Pins.Pins {
			pins = append(pins, directory.Pin{Key: p.Key.key(t), Count: p.Count})
		}
		var quotas []directory.Quota
		for _, q := range want.Quotas.Rows {
			if q.Has {
				quotas = append(quotas, directory.Quota{Salt: q.Salt, Bytes: int64(q.Limit * gib)})
			}
		}
		if len(pins) == 0 || !reflect.DeepEqual(m.Pins, pins) {
			t.Errorf("%s: pins %+v\nwant %+v", release, m.Pins, pins)
		}
		if len(quotas) == 0 || !reflect.DeepEqual(m.Quotas, quotas) || m.DefaultQuota != int64(want.Default.Limit*gib) {
			t.Errorf("%s: quotas %+v, %d\nwant %+v, %v GiB", release, m.Quotas, m.DefaultQuota, quotas,
				want.Default.Limit)
		}
	}
}

// Since LMCache 0.5.8, tags distinguish a pin of a LoRA adapter's chunk from a pin of the base model's chunk.
func TestMetadata_PinsKeepTheirTags(t *testing.T) {
	text := strings.Replace(string(readTestdata(t, "metadata-0.5.7.post1.json")), `"cache_salt": ""`,
		`"cache_salt": "", "tags": {"lora": "5b0c"}`, 1)
	m, err := ReadMetadata(strings.NewReader(text))
	if err != nil || m.Pins[0].Tags != chunks.NewTags(map[string]string{"lora": "5b0c"}) || m.Pins[1].Tags != "" {
		t.Errorf("got %+v, %v; want a lora tag on the first pin only", m, err)
	}
}

// checkpointWithExtraKeyFields returns a checkpoint of 8 keys, one of which has the extra fields after its salt.
func checkpointWithExtraKeyFields(t *testing.T, extra ...any) []byte {
	file := readTestdata(t, "checkpoint-0.5.7.post1")
	section := bytes.Index(file, []byte("key_directory"))
	start := indexAfter(file, section, startOfKey)
	end := indexAfter(file, start, endOfKey) + len(endOfKey)
	fields, err := msgpack.Marshal(extra)
	if err != nil {
		t.Fatal(err)
	}
	// The first byte of a short array holds its length, and the elements follow.
	key := slices.Concat(file[start:end], fields[1:])
	key[0] += byte(len(extra))
	return slices.Concat(file[:start], key, file[end:])
}

// encodeTags encodes a JSON object of tags as LMCache stores it in a key.
func encodeTags(tags string) string {
	return "x1-" + base64.RawURLEncoding.EncodeToString([]byte(tags))
}

func TestCheckpoint_ReadsTagsAndSkipsKeysWithUnknownFields(t *testing.T) {
	const loraJSON = `{"lora":"5b0c?>","revision":"ü"}`
	lora := chunks.NewTags(map[string]string{"lora": "5b0c?>", "revision": "ü"})
	tooLong := `{"lora":"` + strings.Repeat("a", chunks.MaxTags) + `"}`
	for name, c := range map[string]struct {
		extra       []any // the fields after the salt of one key
		wantTags    chunks.Tags
		wantSkipped int
	}{
		"nil":                       {extra: []any{nil}},
		"an empty string":           {extra: []any{""}},
		"an empty array":            {extra: []any{[]any{}}},
		"an empty map":              {extra: []any{map[string]string{}}},
		"tags":                      {extra: []any{encodeTags(loraJSON)}, wantTags: lora},
		"tags and an empty field":   {extra: []any{encodeTags(loraJSON), ""}, wantTags: lora},
		"tags and an unknown field": {extra: []any{encodeTags(`{"lora":"5b0c"}`), "bf16"}, wantSkipped: 1},
		"a tag without a name":      {extra: []any{encodeTags(`{"":"5b0c"}`)}, wantSkipped: 1},
		"a numeric tag":             {extra: []any{encodeTags(`{"lora":1}`)}, wantSkipped: 1},
		"tags that are too long":    {extra: []any{encodeTags(tooLong)}, wantSkipped: 1},
		"a newer encoding":          {extra: []any{"x2-kZKkbG9yYaFh"}, wantSkipped: 1},
		"invalid base64":            {extra: []any{"x1-!"}, wantSkipped: 1},
		"an unknown field":          {extra: []any{"bf16"}, wantSkipped: 1},
		"tags as a map":             {extra: []any{map[string]string{"lora": "5b0c"}}, wantSkipped: 1},
	} {
		read, err := ReadCheckpoint(bytes.NewReader(checkpointWithExtraKeyFields(t, c.extra...)))
		if err != nil {
			t.Fatal(err)
		}
		var tags chunks.Tags // of all keys together, of which at most one has any
		for _, k := range read.keys {
			tags += k.Tags
		}
		if tags != c.wantTags {
			t.Errorf("%s: got the tags %q, want %q", name, tags, c.wantTags)
		}
		if wantKeys := keysInCheckpoint - c.wantSkipped; read.Keys() != wantKeys || read.Skipped != c.wantSkipped {
			t.Errorf("%s: got %d keys and %d skipped, want %d and %d",
				name, read.Keys(), read.Skipped, wantKeys, c.wantSkipped)
		}
	}
}

func TestRead_ExplainsCorruptedAndTruncatedFiles(t *testing.T) {
	checkpoint, meta := readTestdata(t, "checkpoint-0.5.7.post1"), readTestdata(t, "metadata-0.5.7.post1.json")
	for n := 1; n < len(checkpoint); n++ {
		if _, err := ReadCheckpoint(bytes.NewReader(checkpoint[:n])); err != errTruncated {
			t.Fatalf("first %d of %d bytes: got %v, want errTruncated", n, len(checkpoint), err)
		}
	}
	for n := 1; n < len(meta); n++ {
		if _, err := ReadMetadata(bytes.NewReader(meta[:n])); err != errTruncated {
			t.Fatalf("first %d of %d bytes: got %v, want errTruncated", n, len(meta), err)
		}
	}
	overwrite := func(b []byte, at int, to string) []byte {
		return slices.Concat(b[:at], []byte(to), b[at+len(to):])
	}
	const invalidCode = "\xc1"
	const firstSection = headerBytes + 1 + 15 // after the map's length and the name of its first section
	before, _, _ := bytes.Cut(checkpoint, []byte("server_config"))
	tier := bytes.LastIndex(before, []byte("\xa2l2")) // the string "l2"
	for want, b := range map[string][]byte{
		"the file is empty": nil,
		"the file is not a checkpoint of LMCache's MP coordinator": meta,
		"the file has format version 2, and this build reads 1":    overwrite(checkpoint, len(magic), "\x02"),
		"the file is damaged: unexpected data after the end":       append(slices.Clone(checkpoint), 0),
		`the file is damaged: field 3 is l3`:                       overwrite(checkpoint, tier, "\xa2l3"),
		"the file is damaged: msgpack: unexpected code=c1":         overwrite(checkpoint, firstSection, invalidCode),
	} {
		if _, err := ReadCheckpoint(bytes.NewReader(b)); err == nil || !strings.HasPrefix(err.Error(), want) {
			t.Errorf("got error %v, want %s", err, want)
		}
	}
	for want, text := range map[string]string{
		"the file is empty": " \n",
		"the file is not a metadata file of LMCache's MP coordinator": `{"a": 1}`,
		"the file has format version 2, and this build reads 1":       `{"version": 2, "components": {}}`,
		"the file is damaged: invalid character":                      string(checkpoint),
		"the file is damaged: json: cannot unmarshal":                 `{"version": 1, "components": {"quotas": []}}`,
		`the file is damaged: pin "xy"`: `{"version": 1, "components": {"pins": {"entries": ` +
			`[{"key": {"chunk_hash_hex": "xy"}, "count": 1}]}}}`,
	} {
		if _, err := ReadMetadata(strings.NewReader(text)); err == nil || !strings.HasPrefix(err.Error(), want) {
			t.Errorf("got error %v, want %s", err, want)
		}
	}
}

func FuzzReadCheckpoint(f *testing.F) {
	for _, release := range releases {
		f.Add(readTestdata(f, "checkpoint-"+release))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		c, err := ReadCheckpoint(bytes.NewReader(b))
		if err != nil {
			return
		}
		for batches := range Steps(c.Batches(1<<20), 4096) {
			if len(batches) == 0 {
				t.Error("got an empty step, want at least one batch")
			}
		}
	})
}
