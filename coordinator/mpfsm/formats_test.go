package mpfsm

import (
	"encoding/hex"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

var example = regexp.MustCompile("(?s)```coordinator ([a-z-]+)\n(.*?)```")

// fsm/FORMATS.md is normative, so its examples must be the golden files.
func TestFormats_Examples(t *testing.T) {
	text, err := os.ReadFile(filepath.Join("..", "..", "fsm", "FORMATS.md"))
	if err != nil {
		t.Fatal(err)
	}
	found := example.FindAllStringSubmatch(string(text), -1)
	if len(found) < 3 {
		t.Errorf("got %d examples in fsm/FORMATS.md, want at least 3", len(found))
	}
	for _, m := range found {
		var digits strings.Builder
		for line := range strings.Lines(m[2]) {
			code, _, _ := strings.Cut(line, "#")
			digits.WriteString(strings.Join(strings.Fields(code), ""))
		}
		want, err := os.ReadFile(filepath.Join("testdata", m[1]+".v1.golden"))
		if err != nil {
			t.Fatal(err)
		}
		if _, err := hex.DecodeString(digits.String()); err != nil ||
			digits.String() != strings.Join(strings.Fields(string(want)), "") {
			t.Errorf("example %q (%v)\n%s\nwant\n%s", m[1], err, digits.String(), want)
		}
	}
	for _, row := range []string{"| 64 | register | 1 |", "| 73 | lost keys | 2 |"} {
		if !strings.Contains(string(text), row) {
			t.Errorf("no row %q", row)
		}
	}
}
