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

// TestFormats_Examples tests that the hex examples in FORMATS.md, which is normative, match the encoders' output.
func TestFormats_Examples(t *testing.T) {
	text, err := os.ReadFile("FORMATS.md")
	if err != nil {
		t.Fatal(err)
	}
	want := map[string][]byte{
		"snapshot-header": (&Contents{Level: registry.Level2, Index: 1001, Term: 3}).appendHeader(nil),
		"snapshot-keys": encodeSection(sectionKeys,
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
			t.Errorf("example %q (error %v): got\n%swant\n%s", name, err, hexLines(got), hexLines(want[name]))
		}
		delete(want, name)
	}
	for name := range want {
		t.Errorf("FORMATS.md lacks the example %q", name)
	}
}

// TestFormats_Tables tests that FORMATS.md lists the code's entry types, command kinds, event states and limits.
func TestFormats_Tables(t *testing.T) {
	text, err := os.ReadFile("FORMATS.md")
	if err != nil {
		t.Fatal(err)
	}
	newest := uint8(0)
	for typ, v := range entrySpecs {
		newest = max(newest, v.newest)
		if row := fmt.Sprintf("| %d | %s | %d | ", typ, v.name, v.newest); !bytes.Contains(text, []byte(row)) {
			t.Errorf("FORMATS.md lacks the row %q", row)
		}
	}
	if newest != EntryVersion {
		t.Errorf("EntryVersion = %d, want %d, the newest version of any type", EntryVersion, newest)
	}
	for i, k := range registry.CommandKinds {
		if item := fmt.Sprintf("%d %s", i+1, k); !bytes.Contains(text, []byte(item)) {
			t.Errorf("FORMATS.md lacks the command kind %q", item)
		}
	}
	for i, s := range registry.EventStates {
		item := fmt.Sprintf("%d %s", i+1, strings.ReplaceAll(string(s), "_", " "))
		if !bytes.Contains(bytes.ReplaceAll(text, []byte("\n"), []byte(" ")), []byte(item)) {
			t.Errorf("FORMATS.md lacks the event state %q", item)
		}
	}
	for _, number := range []string{
		"at most 524 288 bytes", "at most 1 024", "at most 1 048 576", "At most 1 048 576 bytes", "at most 256",
	} {
		if !bytes.Contains(text, []byte(number)) {
			t.Errorf("FORMATS.md lacks the limit %q", number)
		}
	}
	if MaxEntry != 524_288 || MaxName != 1024 || MaxText != 1024 || maxSection != 1_048_576 || MaxResult != 1_048_576 ||
		maxTexts != 256 {
		t.Error("a limit has changed; update FORMATS.md and this test")
	}
}

// TestSnapshot_Golden tests that the snapshot of each format level can be restored and is still written byte for byte,
// so that older replicas can restore it too.
func TestSnapshot_Golden(t *testing.T) {
	log := generateLog(13, 60)
	raised := func(level int) []*raft.Log {
		return append(slices.Clone(log), command(uint64(len(log)+1), EncodeRaiseLevel(level)))
	}
	for _, tt := range []struct {
		name  string
		level int
		log   []*raft.Log
	}{
		{"small.v1.3", registry.Level1, log},
		{"small.v2", registry.Level2, raised(registry.Level2)},
		{"small.v3", registry.Level3, raised(registry.Level3)},
		{"small.v4", registry.Level4, raised(registry.Level4)},
		{"small.v5", registry.Level5, raised(registry.Level5)},
		{"small.v6", registry.Level6, raised(registry.Level6)},
		{"small.v7", registry.Level7, raised(registry.Level7)},
		{"small.v8", registry.Level8, raised(registry.Level8)},
		{"small.v9", registry.Level9, raised(registry.Level9)},
		{"small.v10", registry.Level10, raised(registry.Level10)},
		{"small.v11", registry.Level11, raised(registry.Level11)},
		{"small.v12", registry.Level12, raised(registry.Level12)},
		{"small.v13", registry.Level13, raised(registry.Level13)},
		{"small.v14", registry.Level14, raised(registry.Level14)},
	} {
		file := filepath.Join("testdata", "snapshots", tt.name+".golden")
		source, _ := newFSM(t)
		source.ApplyBatch(tt.log)
		got := hexLines(persist(t, source))
		if *update {
			if err := os.WriteFile(file, []byte(got), 0o644); err != nil {
				t.Fatal(err)
			}
		}
		if want := hexLines(readHex(t, file)); got != want {
			t.Errorf("%s: got\n%swant\n%s", tt.name, got, want)
		}
		f := New(Options{Registry: registry.Options{Shards: 4}})
		if err := restore(f, readHex(t, file)); err != nil {
			t.Fatal(err)
		}
		reg := f.Registry()
		w, e, m := len(reg.Workers("")), len(reg.Events(registry.EventFilter{}, 100)), len(reg.Members())
		if w != 3 || e != 3 || m != 3 || f.Applied() == 0 || reg.Level() != tt.level {
			t.Errorf("%s: got %d workers, %d events, %d members, level %d and index %d, want 3, 3, 3, %d and nonzero",
				tt.name, w, e, m, reg.Level(), f.Applied(), tt.level)
		}
	}
}
