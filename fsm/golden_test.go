package fsm

import (
	"encoding/hex"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
)

var update = flag.Bool("update", false, "rewrite the golden files")

// TestEntry_Golden tests that every released version of every entry type can be decoded, and that an encoder's output
// does not change without a new version.
func TestEntry_Golden(t *testing.T) {
	seen := map[Type]bool{}
	for _, s := range samples() {
		seen[s.typ] = true
		t.Run(s.name, func(t *testing.T) {
			file := filepath.Join("testdata", "entries", fmt.Sprintf("%s.v%d.golden", s.name, entrySpecs[s.typ].newest))
			got := s.entry()
			if *update {
				if err := os.WriteFile(file, []byte(hexLines(got)), 0o644); err != nil {
					t.Fatal(err)
				}
			}
			if want := readHex(t, file); hexLines(got) != hexLines(want) {
				t.Errorf("got\n%swant\n%s", hexLines(got), hexLines(want))
			}
			for v := entrySpecs[s.typ].oldest; v <= entrySpecs[s.typ].newest; v++ {
				entry := readHex(t, filepath.Join("testdata", "entries", fmt.Sprintf("%s.v%d.golden", s.name, v)))
				dec, err := Decode(entry)
				if err != nil {
					t.Fatal(err)
				}
				want := s.want
				if v < entrySpecs[s.typ].newest && s.wantOlder != nil {
					want = s.wantOlder
				}
				if dec.Type != s.typ || dec.Version != v || !reflect.DeepEqual(dec.Value, want) {
					t.Errorf("version %d: Decode() = %+v, want %+v", v, dec, want)
				}
			}
		})
	}
	for typ := range entrySpecs {
		if !seen[typ] {
			t.Errorf("no golden file for a %s", typ)
		}
	}
}

// hexLines formats b in hex, with 32 bytes per line.
func hexLines(b []byte) string {
	var s strings.Builder
	for len(b) > 0 {
		n := min(32, len(b))
		fmt.Fprintf(&s, "%x\n", b[:n])
		b = b[n:]
	}
	return s.String()
}

func readHex(t testing.TB, file string) []byte {
	t.Helper()
	text, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	b, err := hex.DecodeString(strings.Join(strings.Fields(string(text)), ""))
	if err != nil {
		t.Fatalf("%s: %v", file, err)
	}
	return b
}
