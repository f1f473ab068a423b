package fsm

import (
	"bytes"
	"encoding/hex"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/registry"
)

var hexBlock = regexp.MustCompile("(?s)```hex ([a-z-]+)\n(.*?)```")

// fsm/FORMATS.md is normative, so its examples must be what the code writes.
func TestFormats_Examples(t *testing.T) {
	text, err := os.ReadFile("FORMATS.md")
	if err != nil {
		t.Fatal(err)
	}
	want := map[string][]byte{
		"snapshot-header": (&Contents{Level: registry.Level2, Index: 1001, Term: 3}).appendHeader(nil),
		"snapshot-keys": section(sectionKeys,
			appendKey(appendKey(nil, 0x1122334455667788, []uint32{0}), 2, []uint32{0, 300})),
	}
	for _, s := range samples() {
		want[s.name] = s.entry()
	}
	for _, s := range resultSamples() {
		b, err := AppendResult(nil, s.result)
		if err != nil {
			t.Fatal(err)
		}
		want["result-"+s.name] = b
	}
	for _, m := range hexBlock.FindAllSubmatch(text, -1) {
		name := string(m[1])
		var digits strings.Builder
		for line := range strings.Lines(string(m[2])) {
			code, _, _ := strings.Cut(line, "#")
			digits.WriteString(strings.Join(strings.Fields(code), ""))
		}
		got, err := hex.DecodeString(digits.String())
		if err != nil || !bytes.Equal(got, want[name]) {
			t.Errorf("example %q (%v)\n%swant\n%s", name, err, hexLines(got), hexLines(want[name]))
		}
		delete(want, name)
	}
	for name := range want {
		t.Errorf("no example %q", name)
	}
}

// The page's tables say what the code knows.
func TestFormats_Tables(t *testing.T) {
	text, err := os.ReadFile("FORMATS.md")
	if err != nil {
		t.Fatal(err)
	}
	newest := uint8(0)
	for typ, v := range entrySpecs {
		newest = max(newest, v.newest)
		if row := fmt.Sprintf("| %d | %s | %d | ", typ, v.name, v.newest); !bytes.Contains(text, []byte(row)) {
			t.Errorf("no row %q", row)
		}
	}
	if newest != EntryVersion {
		t.Errorf("EntryVersion is %d, the newest type has %d", EntryVersion, newest)
	}
	for i, k := range registry.CommandKinds {
		if item := fmt.Sprintf("%d %s", i+1, k); !bytes.Contains(text, []byte(item)) {
			t.Errorf("command kind %q is not named", item)
		}
	}
	for i, s := range registry.EventStates {
		item := fmt.Sprintf("%d %s", i+1, strings.ReplaceAll(string(s), "_", " "))
		if !bytes.Contains(bytes.ReplaceAll(text, []byte("\n"), []byte(" ")), []byte(item)) {
			t.Errorf("event state %q is not named", item)
		}
	}
	for _, number := range []string{
		"at most 524 288 bytes", "at most 1 024", "at most 1 048 576", "At most 1 048 576 bytes", "at most 256",
	} {
		if !bytes.Contains(text, []byte(number)) {
			t.Errorf("limit %q is not named", number)
		}
	}
	if MaxEntry != 524_288 || MaxName != 1024 || MaxText != 1024 || maxSection != 1_048_576 || MaxResult != 1_048_576 ||
		maxTexts != 256 {
		t.Error("a limit has changed: the page must say so")
	}
}

// Snapshots of every level stay readable. What the first release wrote is
// still written at its level, byte for byte, so that its replicas can restore it.
func TestSnapshot_Golden(t *testing.T) {
	script := writeScript(13, 60)
	raised := func(level int) []*raft.Log {
		return append(slices.Clone(script), command(uint64(len(script)+1), EncodeRaiseLevel(level)))
	}
	for _, c := range []struct {
		name  string
		level int
		log   []*raft.Log
	}{
		{"small.v1.3", registry.Level1, script},
		{"small.v2", registry.Level2, raised(registry.Level2)},
		{"small.v3", registry.Level3, raised(registry.Level3)},
		{"small.v4", registry.Level4, raised(registry.Level4)},
		{"small.v5", registry.Level5, raised(registry.Level5)},
		{"small.v6", registry.Level6, raised(registry.Level6)},
		{"small.v7", registry.Level7, raised(registry.Level7)},
	} {
		file := filepath.Join("testdata", "snapshots", c.name+".golden")
		was, _ := newFSM(t)
		was.ApplyBatch(c.log)
		got := hexLines(persist(t, was))
		if *update {
			if err := os.WriteFile(file, []byte(got), 0o644); err != nil {
				t.Fatal(err)
			}
		}
		if want := hexLines(readHex(t, file)); got != want {
			t.Errorf("%s: wrote\n%swant\n%s", c.name, got, want)
		}
		f := New(Options{Registry: registry.Options{Shards: 4}})
		if err := restore(f, readHex(t, file)); err != nil {
			t.Fatal(err)
		}
		reg := f.Registry()
		w, e, m := len(reg.Workers("")), len(reg.Events(registry.EventFilter{}, 100)), len(reg.Members())
		if w != 3 || e != 3 || m != 3 || f.Applied() == 0 || reg.Level() != c.level {
			t.Errorf("%s: %d workers, %d events, %d members, level %d at %d", c.name, w, e, m, reg.Level(), f.Applied())
		}
	}
}
