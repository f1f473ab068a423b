package smallfile

import (
	"os"
	"path/filepath"
	"testing"
)

func TestRead_AcceptsAFileUpToTheLimit(t *testing.T) {
	name := filepath.Join(t.TempDir(), "file")
	for size, accepted := range map[int]bool{0: true, 1 << 20: true, 1<<20 + 1: false} {
		if err := os.WriteFile(name, make([]byte, size), 0o600); err != nil {
			t.Fatal(err)
		}
		got, err := Read(name, 1)
		if (err == nil) != accepted || accepted && len(got) != size {
			t.Errorf("%d bytes: got %d bytes and error %v, want accepted = %t", size, len(got), err, accepted)
		}
	}
}
