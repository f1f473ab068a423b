package lint

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

func TestRepositoryHasNoVendorDirectories(t *testing.T) {
	for _, name := range trackedFiles(t) {
		if strings.Contains("/"+name, "/vendor/") {
			t.Errorf("%s: a Go module omits the contents of vendor directories; use third_party", name)
		}
	}
}

// Git keeps every version of a file, and each release adds its recordings.
func TestRepositoryHasNoLargeFiles(t *testing.T) {
	const maxBytes = 1 << 20
	for _, name := range trackedFiles(t) {
		if info, err := os.Lstat(filepath.Join("..", "..", name)); err == nil && info.Size() > maxBytes {
			t.Errorf("%s: got %d bytes, want at most %d", name, info.Size(), maxBytes)
		}
	}
}

// trackedFiles returns the paths of the files in Git's index. It skips the test outside a Git checkout.
func trackedFiles(t *testing.T) []string {
	t.Helper()
	out, err := exec.Command("git", "-C", filepath.Join("..", ".."), "ls-files", "-z").Output()
	if err != nil {
		t.Skipf("git ls-files: %v", err)
	}
	return strings.Split(strings.TrimSuffix(string(out), "\x00"), "\x00")
}
