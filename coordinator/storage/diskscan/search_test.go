package diskscan

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
)

// emptyIndex is a Cluster without keys that accepts every step.
type emptyIndex struct{}

func (emptyIndex) ReadIndex(start func(Target), _ func(*Group)) error {
	start(Target{Adapter: "fs"})
	return nil
}

func (emptyIndex) Step(Request) (Response, error) { return Response{Active: true}, nil }

func TestSearch_FindsFilesAndLeftovers(t *testing.T) {
	search := Search{Salt: new("a"), Model: "org/m"}
	const file, leftover, neither = "file", "leftover", "neither"
	for name, want := range map[string]string{
		"org-SEP-m@0x01000100@0@ab@a.data":                     file,
		"org-SEP-m@0x01000100@0@ab@ab.data":                    neither,
		"org-SEP-m@0x01000100@0@ab.data":                       neither,
		"org-SEP-m~kv0123456789abcdef@0x01000100@0@ab@a.data":  file,
		"org-SEP-m~kv0123456789abcdef@0x01000100@0@ab@a.tmp":   leftover,
		"org-SEP-m2~kv0123456789abcdef@0x01000100@0@ab@a.data": neither,
		"org-SEP-m~kv0123@0x01000100@0@ab@a.data":              neither,
		"m@0x01000100@0@ab@a.data":                             neither,
		"org-SEP-m@0x01000100@0@ab@a.tmp":                      leftover,
		"org-SEP-m@0x01000100@0@ab@b.tmp":                      neither,
		"tmp/org-SEP-m@0x01000100@0@ab@a.data":                 leftover,
		"tmp/org-SEP-m@0x01000100@0@ab@b.data":                 neither,
		"org-SEP-m@0x01000100@0@ab@a@x2-AAAA.data":             leftover,
		"org-SEP-m@0x01000100@0@ab@b@x2-AAAA.data":             neither,
		"org-SEP-m@0x01000100@0@ab@a.data.bak":                 leftover,
		"a later@format@of names.data":                         leftover,
		"h-1.data":                                             leftover,
		"h-1.tmp":                                              leftover,
		"ab/cd/h-1.data":                                       leftover,
		".nfs000000000a1b2c3d00000001":                         leftover,
		"l-" + strings.Repeat("0", 64) + ".data":               leftover,
		"l-" + strings.Repeat("0", 64) + ".tmp":                leftover,
		"docs/notes.txt":                                       neither,
		"notes.txt":                                            neither,
	} {
		root := t.TempDir()
		path := filepath.Join(root, name)
		if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte("data"), 0o644); err != nil {
			t.Fatal(err)
		}
		dir, err := Open(root)
		if err != nil {
			t.Fatal(err)
		}
		scan := Scan{
			Directory: dir, Cluster: emptyIndex{}, Force: true, Now: time.Now, Sleep: func(time.Duration) {},
			searches: []Search{search},
		}
		if _, err := scan.Run(t.Context()); err != nil {
			t.Fatal(err)
		}
		result := map[string]SearchResult{file: {Files: 1, Bytes: 4}, leftover: {Leftovers: 1, Leftover: name}}[want]
		if got := scan.results[0]; got != result {
			t.Errorf("%s: got %+v, want %+v", name, got, result)
		}
	}
}

// indexedKeys is a Cluster with the keys of one family.
type indexedKeys struct {
	emptyIndex
	Group
}

func (k indexedKeys) ReadIndex(start func(Target), keys func(*Group)) error {
	start(Target{Adapter: "fs"})
	if keys != nil {
		keys(&k.Group)
	}
	return nil
}

func TestSearch_AttributesHashedNamesByTheIndex(t *testing.T) {
	group := Group{Model: strings.Repeat("m", maxFileName), Salt: "a", Hashes: []Hash{{1}}}
	root := t.TempDir()
	if err := os.WriteFile(filepath.Join(root, FileName(group.Key(Hash{1}))), []byte("data"), 0o644); err != nil {
		t.Fatal(err)
	}
	dir, err := Open(root)
	if err != nil {
		t.Fatal(err)
	}
	scan := Scan{
		Directory: dir, Cluster: indexedKeys{Group: group}, Force: true, Now: time.Now, Sleep: func(time.Duration) {},
		searches: []Search{{Salt: new("a")}, {Salt: new("b")}},
	}
	if _, err := scan.Run(t.Context()); err != nil {
		t.Fatal(err)
	}
	if want := []SearchResult{{Files: 1, Bytes: 4}, {}}; !slices.Equal(scan.results, want) {
		t.Errorf("got %+v, want %+v", scan.results, want)
	}
}
