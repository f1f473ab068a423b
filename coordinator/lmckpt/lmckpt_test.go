package lmckpt

import (
	"bytes"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"math"
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/vmihailenco/msgpack/v5"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// The files in testdata are those that LMCache's own coordinators have written after
// testdata/feed.py, and their answers before they were stopped.
var releases = []string{"0.5.6", "0.5.7.post1"}

func open(t testing.TB, name string) []byte {
	t.Helper()
	b, err := os.ReadFile("testdata/" + name)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func mustRead(t testing.TB, release string) (*Checkpoint, *Metadata) {
	t.Helper()
	c, err := ReadCheckpoint(bytes.NewReader(open(t, "checkpoint-"+release)))
	if err != nil {
		t.Fatal(err)
	}
	m, err := ReadMetadata(bytes.NewReader(open(t, "metadata-"+release+".json")))
	if err != nil {
		t.Fatal(err)
	}
	return c, m
}

type wireKey struct {
	Hash  string `json:"chunk_hash_hex"`
	Model string `json:"model_name"`
	Rank  int64  `json:"kv_rank"`
	Group int64  `json:"object_group_id"`
	Salt  string `json:"cache_salt"`
}

func (k wireKey) key(t *testing.T) chunks.Key {
	t.Helper()
	hash, err := hex.DecodeString(k.Hash)
	if err != nil {
		t.Fatal(err)
	}
	return chunks.Key{Hash: hash, Model: k.Model, Salt: k.Salt, Rank: k.Rank, Group: k.Group}
}

// answers are those of LMCache's coordinator.
type answers struct {
	Keys struct {
		Total int
		Keys  []struct {
			Key        wireKey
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
			Key   wireKey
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

// What was known is known again: each key with its placements, accesses and contents.
func TestCheckpoint_AsLMCacheAnswered(t *testing.T) {
	for _, release := range releases {
		var want answers
		if err := json.Unmarshal(open(t, "answers-"+release+".json"), &want); err != nil {
			t.Fatal(err)
		}
		c, _ := mustRead(t, release)
		if c.Keys() != want.Keys.Total || c.Keys() != 8 || c.Skipped != 0 {
			t.Errorf("%s: %d keys, %d skipped, want %d", release, c.Keys(), c.Skipped, want.Keys.Total)
		}
		d := &directory.Directory{}
		step := directory.Warm{Source: directory.WarmSource, Cursors: c.Streams}
		for batches := range Steps(c.Batches(math.MaxInt64), 800) { // small ones, so that there are several
			step.Batches = batches
			step.Step = d.Warm(&step)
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
				placements = append(placements, chunks.Placement{Holder: chunks.Holder{Instance: p.Instance,
					Incarnation: p.Incarnation, Tier: tier, Backend: p.Backend, Shared: p.Shared}, Size: p.Size})
			}
			slices.SortFunc(placements, func(a, b chunks.Placement) int {
				return strings.Compare(a.Instance+a.Tier.String(), b.Instance+b.Tier.String())
			}) // LMCache lists them as they came
			if !reflect.DeepEqual(got.Placements, placements) {
				t.Errorf("%s: %+v\n%+v, want\n%+v", release, key, got.Placements, placements)
			}
			if n, _ := d.ContentLen(key.Hash); n != k.Tokens {
				t.Errorf("%s: %x has %d tokens, want %d", release, key.Hash, n, k.Tokens)
			}
		}
		dropped := int64(7)
		if release == "0.5.6" {
			dropped = -1
		}
		s2 := directory.Cursor{Instance: "s2", Incarnation: 1750000100, Next: directory.Place{Seq: 11}, Gap: true,
			Reported: dropped, Revision: 2,
			Capacities: []directory.Declared{{Tier: chunks.L2, Backend: "mooncake_store", Shared: true,
				Bytes: 5 << 40}}}
		if len(c.Streams) != 2 || c.Streams[0].Gap || c.Streams[0].Next.Seq != 8 || len(c.Streams[0].Capacities) != 2 ||
			!reflect.DeepEqual(c.Streams[1], s2) {
			t.Errorf("%s: streams %+v", release, c.Streams)
		}
		if size := c.ChunkSize(); size != 256 {
			t.Errorf("%s: chunk size %d", release, size)
		}
	}
}

// TestCheckpoint_ManyLost: numbers from 128 on have another form in MessagePack.
func TestCheckpoint_ManyLost(t *testing.T) {
	file := bytes.Replace(open(t, "checkpoint-0.5.7.post1"), []byte("\x0a\xc3\x07"), []byte("\x0a\xc3\xcc\xc8"), 1)
	c, err := ReadCheckpoint(bytes.NewReader(file))
	if err != nil || c.Streams[1].Reported != 200 {
		t.Errorf("%+v, %v", c, err)
	}
}

func TestMetadata_AsLMCacheAnswered(t *testing.T) {
	const gib = 1 << 30
	for _, release := range releases {
		var want answers
		if err := json.Unmarshal(open(t, "answers-"+release+".json"), &want); err != nil {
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

// Since 0.5.8, a pin of an adapter's chunk has tags. It is not one of the base model's.
func TestMetadata_Tags(t *testing.T) {
	text := strings.Replace(string(open(t, "metadata-0.5.7.post1.json")), `"cache_salt": ""`,
		`"cache_salt": "", "tags": {"lora": "5b0c"}`, 1)
	m, err := ReadMetadata(strings.NewReader(text))
	if err != nil || m.Pins[0].Tags != chunks.NewTags(map[string]string{"lora": "5b0c"}) || m.Pins[1].Tags != "" {
		t.Errorf("%+v, %v", m, err)
	}
}

// withMore returns a checkpoint of 8 keys, one of which has more behind its tenant.
func withMore(t *testing.T, more ...any) []byte {
	file := open(t, "checkpoint-0.5.7.post1")
	section := bytes.Index(file, []byte("key_directory"))
	first := section + bytes.Index(file[section:], []byte("\x95\xc4\x20"))
	end := first + bytes.Index(file[first:], []byte("\x00\xa0")) + 2 // behind its group and tenant
	fields, err := msgpack.Marshal(more)
	if err != nil {
		t.Fatal(err)
	}
	return slices.Concat(file[:first], []byte{0x95 + byte(len(more))}, file[first+1:end], fields[1:], file[end:])
}

func token(tags string) string { return "x1-" + base64.RawURLEncoding.EncodeToString([]byte(tags)) }

// A key has its tags. One with more in its name than is known is not taken for the one without.
func TestCheckpoint_Tags(t *testing.T) {
	const skipped = "skipped"
	lora := chunks.NewTags(map[string]string{"lora": "5b0c?>", "revision": "ü"})
	for _, c := range []struct {
		more []any
		want chunks.Tags
	}{
		{[]any{nil}, ""}, {[]any{""}, ""}, {[]any{[]any{}}, ""}, {[]any{map[string]string{}}, ""},
		{[]any{token(`{"lora":"5b0c?>","revision":"ü"}`)}, lora},
		{[]any{token(`{"lora":"5b0c?>","revision":"ü"}`), ""}, lora},
		{[]any{token(`{"lora":"5b0c"}`), "bf16"}, skipped},
		{[]any{token(`{"":"5b0c"}`)}, skipped},
		{[]any{token(`{"lora":1}`)}, skipped},
		{[]any{token(`{"lora":"` + strings.Repeat("a", chunks.MaxTags) + `"}`)}, skipped},
		{[]any{"x2-kZKkbG9yYaFh"}, skipped},
		{[]any{"x1-!"}, skipped},
		{[]any{"bf16"}, skipped},
		{[]any{map[string]string{"lora": "5b0c"}}, skipped},
	} {
		read, err := ReadCheckpoint(bytes.NewReader(withMore(t, c.more...)))
		if err != nil {
			t.Fatal(err)
		}
		got := chunks.Tags(strings.Repeat(skipped, read.Skipped))
		for _, k := range read.keys {
			got += k.Tags
		}
		if got != c.want || read.Keys()+read.Skipped != 8 {
			t.Errorf("%.100s: %q, want %q; %d keys", fmt.Sprint(c.more), got, c.want, read.Keys())
		}
	}
}

// Each error says what is wrong with the file. Half a file is found wherever it ends.
func TestRead_Damaged(t *testing.T) {
	whole, meta := open(t, "checkpoint-0.5.7.post1"), open(t, "metadata-0.5.7.post1.json")
	for n := 1; n < len(whole); n++ {
		if _, err := ReadCheckpoint(bytes.NewReader(whole[:n])); err != errHalf {
			t.Fatalf("%d bytes of %d: %v", n, len(whole), err)
		}
	}
	for n := 1; n < len(meta); n++ {
		if _, err := ReadMetadata(bytes.NewReader(meta[:n])); err != errHalf {
			t.Fatalf("%d bytes of %d: %v", n, len(meta), err)
		}
	}
	with := func(b []byte, at int, to string) []byte {
		return slices.Concat(b[:at], []byte(to), b[at+len(to):])
	}
	tier := bytes.LastIndex(whole[:bytes.Index(whole, []byte("server_config"))], []byte("\xa2l2"))
	for want, b := range map[string][]byte{
		"the file is empty": nil,
		"the file is not a checkpoint of LMCache's MP coordinator": meta,
		"the file has format version 2, and this build reads 1":    with(whole, 8, "\x02"),
		"the file is damaged: unexpected data after the end":       append(slices.Clone(whole), 0),
		`the file is damaged: field 3 is l3`:                       with(whole, tier, "\xa2l3"),
		"the file is damaged: msgpack: unexpected code=c1":         with(whole, 12+1+15, "\xc1"),
	} {
		if _, err := ReadCheckpoint(bytes.NewReader(b)); err == nil || !strings.HasPrefix(err.Error(), want) {
			t.Errorf("%v, want %s", err, want)
		}
	}
	for want, text := range map[string]string{
		"the file is empty": " \n",
		"the file is not a metadata file of LMCache's MP coordinator": `{"a": 1}`,
		"the file has format version 2, and this build reads 1":       `{"version": 2, "components": {}}`,
		"the file is damaged: invalid character":                      string(whole),
		"the file is damaged: json: cannot unmarshal":                 `{"version": 1, "components": {"quotas": []}}`,
		`the file is damaged: pin "xy"`: `{"version": 1, "components": {"pins": {"entries": ` +
			`[{"key": {"chunk_hash_hex": "xy"}, "count": 1}]}}}`,
	} {
		if _, err := ReadMetadata(strings.NewReader(text)); err == nil || !strings.HasPrefix(err.Error(), want) {
			t.Errorf("%v, want %s", err, want)
		}
	}
}

func FuzzReadCheckpoint(f *testing.F) {
	for _, release := range releases {
		f.Add(open(f, "checkpoint-"+release))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		c, err := ReadCheckpoint(bytes.NewReader(b))
		if err != nil {
			return
		}
		for batches := range Steps(c.Batches(1<<20), 4096) {
			if len(batches) == 0 {
				t.Error("an empty step")
			}
		}
	})
}
