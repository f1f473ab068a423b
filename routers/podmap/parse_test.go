package podmap

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/text/encoding/unicode"

	"github.com/kvctrl/kvctrl/routers"
)

const example = `# pods of two nodes
block_size: 32
models: {llama: meta-llama/Llama-3.1}
servers:
  mp-node-1:
    models: {qwen: Qwen/Qwen3}
    tiers: [l2]
    pods:
      - 10.0.0.5:8000
      - {address: "http://vllm-1.vllm:8000/", events: "tcp://*:5601", replay: ":5602", topic: kv}
  mp-node-2: {pods: "[fd00::1]:8000"}
  mp-node-3: {pods: []}
`

func exampleMap() *Map {
	llama := map[string]string{"llama": "meta-llama/Llama-3.1"}
	return &Map{BlockSize: 32, rest: Server{Models: llama}, Servers: map[string]Server{
		"mp-node-1": {Models: map[string]string{"qwen": "Qwen/Qwen3"}, Tiers: routers.Disk, Pods: []Pod{
			{Address: "10.0.0.5:8000"},
			{Address: "vllm-1.vllm:8000", Events: "tcp://*:5601", Replay: "tcp://*:5602", Topic: "kv"},
		}},
		"mp-node-2": {Models: llama, Pods: []Pod{{Address: "[fd00::1]:8000"}}},
		"mp-node-3": {Models: llama},
	}}
}

func compare(t *testing.T, want, got *Map) {
	t.Helper()
	if diff := cmp.Diff(want.With(want.Servers), got, cmp.AllowUnexported(Map{})); diff != "" {
		t.Errorf("the map (-want +got):\n%s", diff)
	}
}

// A file means the same however it was saved.
func TestParse_AsPeopleSaveIt(t *testing.T) {
	utf16 := func(e unicode.Endianness) func(string) string {
		return func(s string) string {
			s, err := unicode.UTF16(e, unicode.UseBOM).NewEncoder().String(s)
			if err != nil {
				t.Fatal(err)
			}
			return s
		}
	}
	crlf := func(s string) string { return strings.ReplaceAll(s, "\n", "\r\n") }
	for name, save := range map[string]func(string) string{
		"as it is":        func(s string) string { return s },
		"byte-order mark": func(s string) string { return "\ufeff" + s },
		"CRLF":            crlf,
		"CR":              func(s string) string { return strings.ReplaceAll(s, "\n", "\r") },
		"UTF-16, little":  utf16(unicode.LittleEndian),
		"UTF-16, big":     utf16(unicode.BigEndian),
		"UTF-16 and CRLF": func(s string) string { return utf16(unicode.LittleEndian)(crlf(s)) },
		"no last newline": strings.TrimSpace,
		"dashes in keys":  func(s string) string { return strings.Replace(s, "block_size", "Block-Size", 1) },
		"document marks":  func(s string) string { return "---\n" + s + "...\n" },
		"anchors": func(s string) string {
			s = strings.Replace(s, "models: {llama", "models: &all {llama", 1)
			return strings.Replace(s, "mp-node-3: {", "mp-node-3: {models: {<<: *all}, ", 1)
		},
	} {
		t.Run(name, func(t *testing.T) {
			got, err := Parse([]byte(save(example)))
			if err != nil {
				t.Fatal(err)
			}
			compare(t, exampleMap(), got)
		})
	}
}

func TestParse_Forms(t *testing.T) {
	for text, want := range map[string]*Map{
		`{"servers": {"a": {"pods": ["h:1"]}}}`: {BlockSize: 16,
			Servers: map[string]Server{"a": {Pods: []Pod{{Address: "h:1"}}}}},
		"form: arrays\ntiers: [L1, l2]\nservers:": {BlockSize: 16, Arrays: true,
			rest: Server{Tiers: routers.CPU | routers.Disk}, Servers: map[string]Server{}},
		"form: maps\nblock_size:": {BlockSize: 16, Servers: map[string]Server{}},
	} {
		got, err := Parse([]byte(text))
		if err != nil {
			t.Errorf("%s: %v", text, err)
			continue
		}
		compare(t, want, got)
	}
}

// Adapters are found by the tag that LMCache 0.5.8 stores for them.
func TestParse_Adapters(t *testing.T) {
	m, err := Parse([]byte(
		"adapters: {sql: {model: llama, path: /adapters/sql}}\nservers: {a: {models: {llama: meta/llama}, pods: []}}"))
	if err != nil {
		t.Fatal(err)
	}
	// blake2b("sql\0/adapters/sql", digest_size=16) in Python
	stored := routers.Adapter("llama", "f1e373e435c011e6d47be051d306fe17")
	for _, server := range []string{"a", "another"} {
		if name := m.Requested(server, stored); name != "sql" {
			t.Errorf("at %s, it is called %q", server, name)
		}
	}
	if m.Requested("a", "llama") != "meta/llama" || !slices.Contains(m.Stored("sql"), stored) {
		t.Errorf("%+v", m)
	}
}

// Each file of testdata/faults begins with its error, in comments.
func TestParse_Faults(t *testing.T) {
	names, err := filepath.Glob("testdata/faults/*.yaml")
	if err != nil || len(names) == 0 {
		t.Fatal(names, err)
	}
	for _, name := range names {
		t.Run(strings.TrimSuffix(filepath.Base(name), ".yaml"), func(t *testing.T) {
			b, err := os.ReadFile(name)
			if err != nil {
				t.Fatal(err)
			}
			var want []string
			for line := range strings.Lines(string(b)) {
				text, ok := strings.CutPrefix(line, "#! ")
				if !ok {
					break
				}
				want = append(want, strings.TrimSpace(text))
			}
			_, err = Parse(b)
			if err == nil {
				t.Fatal("it was taken")
			}
			if diff := cmp.Diff(want, strings.Split(err.Error(), "\n")); diff != "" {
				t.Errorf("errors (-want +got):\n%s", diff)
			}
		})
	}
}

func TestParse_NoText(t *testing.T) {
	for text, want := range map[string]string{
		"":                        "the file is empty",
		"# nothing yet\n":         "the file is empty",
		"\ufeff":                  "the file is empty",
		"servers:\n a: \xfc":      "line 2: not UTF-8: save the file with that encoding",
		"s\x00e\x00r\x00v\x00":    "line 1: not UTF-8: save the file with that encoding",
		strings.Repeat("[", 1e5):  "exceeded max depth of 10000",
		"a: &a [*a]":              "too many aliases or nested values",
		"- 1\n- 2":                `line 1: the file is a list, want a mapping`,
		"10.0.0.5:8000":           `line 1: the file is "10.0.0.5:8000", want a mapping`,
		"servers: {a: {pods: []}": "line 1: did not find expected ',' or '}'",
	} {
		if _, err := Parse([]byte(text)); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%.20q: error %v, want %q", text, err, want)
		}
	}
}

func TestMap_Names(t *testing.T) {
	m := exampleMap()
	m = m.With(m.Servers)
	for _, tt := range []struct{ server, stored, requested string }{
		{"mp-node-1", "qwen", "Qwen/Qwen3"},
		{"mp-node-1", "llama", "llama"},
		{"mp-node-2", "llama", "meta-llama/Llama-3.1"},
		{"a new one", "llama", "meta-llama/Llama-3.1"},
		{"mp-node-2", "other", "other"},
	} {
		if got := m.Requested(tt.server, tt.stored); got != tt.requested {
			t.Errorf("%s calls %s %q, want %q", tt.server, tt.stored, got, tt.requested)
		}
	}
	for requested, want := range map[string][]string{
		"meta-llama/Llama-3.1": {"meta-llama/Llama-3.1", "llama"},
		"Qwen/Qwen3":           {"Qwen/Qwen3", "qwen"},
		"other":                {"other"},
	} {
		if diff := cmp.Diff(want, m.Stored(requested)); diff != "" {
			t.Errorf("%s (-want +got):\n%s", requested, diff)
		}
	}
}

func FuzzParse(f *testing.F) {
	f.Add([]byte(example))
	f.Fuzz(func(t *testing.T, b []byte) {
		m, err := Parse(b)
		if (m == nil) == (err == nil) {
			t.Errorf("map %v, error %v", m, err)
		}
	})
}

// TestRenamed: names of models count for servers that the file does not name, too.
func TestRenamed(t *testing.T) {
	m, err := Parse([]byte("models: {llama: meta/llama}\nservers: {a: {models: {q: Qwen}, pods: []}}"))
	if err != nil {
		t.Fatal(err)
	}
	if all := m.Renamed(); !all["meta/llama"] || !all["Qwen"] || len(all) != 2 {
		t.Errorf("renamed are %v", all)
	}
}
