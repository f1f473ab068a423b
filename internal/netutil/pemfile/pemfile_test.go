package pemfile

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestRead_DecodesByteOrderMarks(t *testing.T) {
	name := filepath.Join(t.TempDir(), "ca.crt")
	for _, content := range []string{"ab", "\xef\xbb\xbfab", "\xff\xfea\x00b\x00", "\xfe\xff\x00a\x00b"} {
		if err := os.WriteFile(name, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		if got, err := Read(name); string(got) != "ab" || err != nil {
			t.Errorf("%q: got %q, %v; want ab", content, got, err)
		}
	}
}

func TestRead_RefusesAnEndlessFile(t *testing.T) {
	if _, err := Read("/dev/zero"); err == nil || !strings.Contains(err.Error(), "/dev/zero is larger than 4 MiB") {
		t.Errorf("got %v, want an error with the file and the limit", err)
	}
}
