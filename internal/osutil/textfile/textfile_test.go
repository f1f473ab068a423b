package textfile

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

func TestRead_FollowsTheByteOrderMark(t *testing.T) {
	name := filepath.Join(t.TempDir(), "file")
	for _, content := range []string{"ab", "\xef\xbb\xbfab", "\xff\xfea\x00b\x00", "\xfe\xff\x00a\x00b"} {
		if err := os.WriteFile(name, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		if got, err := Read(name, 1); err != nil || string(got) != "ab" {
			t.Errorf("%q: got %q and error %v, want ab", content, got, err)
		}
	}
}
