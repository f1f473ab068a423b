package lint

import (
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"testing"
)

// TestPackagedManual checks that every link in the release's copy of the manual leads to a file that is installed with
// it, or to a file of the repository.
func TestPackagedManual(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("releases are built on Linux")
	}
	root, dir := filepath.Join("..", ".."), t.TempDir()
	script := filepath.Join(root, "scripts/package-manual.sh")
	debian, err := os.ReadFile(filepath.Join(root, "deploy/debian/nfpm.yaml"))
	if _, statErr := os.Stat(script); err != nil || statErr != nil { // Stat tells the test cache about the script.
		t.Fatal(err, statErr)
	}
	if out, err := exec.Command(script, dir, "abc").CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	entries, err := os.ReadDir(dir)
	for _, entry := range entries {
		if !strings.Contains(string(debian), "dst: /usr/share/doc/kvctrld/"+entry.Name()) {
			t.Errorf("the Debian package does not install %s with the manual", entry.Name())
		}
	}
	if err != nil {
		t.Fatal(err)
	}

	image := regexp.MustCompile(`!\[[^\]]*\]\(https://github.com/kvctrl[^)]*\)`)
	found := 0
	err = filepath.WalkDir(dir, func(page string, _ fs.DirEntry, err error) error {
		if err != nil || filepath.Ext(page) != ".md" {
			return err
		}
		text, err := os.ReadFile(page)
		if missing := image.Find(text); missing != nil {
			t.Errorf("%s: the image %s is not packaged", page, missing)
		}
		for _, m := range link.FindAllStringSubmatch(fenced.ReplaceAllString(string(text), ""), -1) {
			target, _, _ := strings.Cut(m[1], "#")
			path := filepath.Join(filepath.Dir(page), target)
			if inRepository, ok := strings.CutPrefix(target, "https://github.com/kvctrl/kvctrl/blob/abc/"); ok {
				path = filepath.Join(root, inRepository)
			} else if strings.Contains(target, ":") {
				continue
			}
			found++
			if _, err := os.Stat(path); err != nil {
				t.Errorf("%s: the link to %s is dead", strings.TrimPrefix(page, dir), m[1])
			}
		}
		return err
	})
	if err != nil || found < 500 {
		t.Errorf("found %d links: %v", found, err)
	}
}
