package diskscan

import (
	"reflect"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

func parseName(name string) (chunks.Key, nameKind) {
	c := comparison{patterns: map[pattern]parsedPattern{}, spellings: map[chunks.Tags][]string{}}
	family, hash, kind := c.parse(nil, name)
	return family.Key(hash), kind
}

func TestNames_RoundTrip(t *testing.T) {
	hash := []byte{0xde, 0xad, 0xbe, 0xef}
	lora := chunks.NewTags(map[string]string{"lora": "5b0c"})
	for name, want := range map[string]chunks.Key{
		"m@0x01000100@0@deadbeef.data":                          {Model: "m", Rank: 0x01000100},
		"org-SEP-model@0x0000002a@1f@deadbeef@t.data":           {Model: "org/model", Rank: 42, Group: 31, Salt: "t"},
		"-SEP-models-SEP-q3.5@0x10090801@0@deadbeef.data":       {Model: "/models/q3.5", Rank: 0x10090801},
		"m@0x100000000@0@deadbeef@ü x.data.data":                {Model: "m", Rank: 1 << 32, Salt: "ü x.data"},
		"m@0x01000100@0@deadbeef@a-SEP-b.data":                  {Model: "m", Rank: 0x01000100, Salt: "a-SEP-b"},
		"m@0x00000000@0@deadbeef@@x1-eyJsb3JhIjoiNWIwYyJ9.data": {Model: "m", Tags: lora},
	} {
		want.Hash = hash
		if got, kind := parseName(name); kind != chunkName || !reflect.DeepEqual(got, want) {
			t.Errorf("%s: got %+v of kind %d, want %+v", name, got, kind, want)
		}
		if got := FileName(want); got != name {
			t.Errorf("%+v: got the name %s, want %s", want, got, name)
		}
	}
}

// A server could neither read nor delete these files, so indexing them would cause false hits and stall eviction.
func TestNames_RejectsOtherSpellings(t *testing.T) {
	for _, name := range []string{
		"", ".data", "@@@.data", "notes.txt", "m@0x01000100@0@deadbeef.tmp", "m@0x01000100@0@deadbeef.data.bak",
		"m@0x01000100@deadbeef.data", "m@01000100@0@deadbeef.data", "m@0x1@0@deadbeef.data",
		"m@0x01000100@00@deadbeef.data", "m@0x01000100@-1@deadbeef.data", "m@0x-0000001@0@deadbeef.data",
		"m@0x01000100@0@DEADBEEF.data", "m@0x01000100@0@deadbee.data", "m@0x01000100@0@.data",
		"m@0x01000100@0@deadbeef@.data", "m@0x01000100@0@deadbeef@a@b@c.data", `m@0x01000100@0@deadbeef@a\b.data`,
		"m@0xffffffffffffffffff@0@deadbeef.data", "\xff@0x01000100@0@deadbeef.data",
		"m@0x01000100@0@" + strings.Repeat("ab", chunks.MaxHash+1) + ".data",
		"m@0x01000100@0@deadbeef@@x1-e30.data", "m@0x01000100@0@deadbeef@@x2-gaFhoWI.data",
	} {
		if key, kind := parseName(name); kind == chunkName {
			t.Errorf("%q: got the key %+v, want none", name, key)
		}
	}
}

func TestFileName_HashesLongNames(t *testing.T) {
	key := chunks.Key{
		Model: strings.Repeat("m", 200), Rank: 0x01000100, Hash: []byte{0xde, 0xad, 0xbe, 0xef}, Salt: "t",
		Tags: chunks.NewTags(map[string]string{"a": "<\u2028\x7f\b\x01ü", "kv_dtype": "bf16"}),
	}
	// Python has computed this name with msgspec, as LMCache does.
	const want = "l-b844c69c3e595028b738fac90602e7e702801483f85a6d57ab97711bd9d9495b.data"
	if got := FileName(key); got != want {
		t.Errorf("got %s, want %s", got, want)
	}

	// The limit is in bytes.
	key = chunks.Key{Model: "ü", Hash: []byte{1}}
	key.Model += strings.Repeat("m", maxFileName-len(FileName(key)))
	for _, want := range []nameKind{chunkName, hashedName} {
		if _, got := parseName(FileName(key)); got != want {
			t.Errorf("a model of %d bytes: got the kind %d, want %d", len(key.Model), got, want)
		}
		key.Model += "m"
	}
}
