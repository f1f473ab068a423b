package diskscan

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
)

func TestProcessPath_FollowsLinksWithinTheRoot(t *testing.T) {
	root, outside := t.TempDir(), t.TempDir()
	err := os.MkdirAll(filepath.Join(root, "mnt/disk/kv"), 0o755)
	for name, target := range map[string]string{
		"absolute": "/mnt/disk", "mnt/relative": "disk/kv", "mnt/chain": "/absolute/kv", "up": "../../../mnt",
		"loop": "/loop", "outside": outside,
	} {
		err = errors.Join(err, os.Symlink(target, filepath.Join(root, name)))
	}
	if err != nil {
		t.Fatal(err)
	}
	for path, want := range map[string]string{
		"/absolute/kv/": "/mnt/disk/kv", "/mnt/relative": "/mnt/disk/kv", "/mnt/chain": "/mnt/disk/kv",
		"/absolute/..": "/mnt", "/up": "/mnt", "/loop": "", "/outside": "",
	} {
		got, err := processPath{root: root, path: path}.resolve()
		if (err != nil) != (want == "") || err == nil && got.path != want {
			t.Errorf("%s: got %q (error %v), want %q", path, got.path, err, want)
		}
	}
}
