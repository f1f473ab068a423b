package lint

import (
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"testing/fstest"
)

const licenseScript = "scripts/collect-licenses.sh"

// collectLicenses runs the script of the repository at root, and returns the directory that it has filled.
func collectLicenses(t *testing.T, root string) (dir, output string, err error) {
	t.Helper()
	if runtime.GOOS != "linux" {
		t.Skip("releases are built on Linux")
	}
	goRoot, err := exec.Command("go", "env", "GOROOT").Output()
	if err != nil {
		t.Fatal(err)
	}
	if _, err := os.Stat(filepath.Join(strings.TrimSpace(string(goRoot)), "LICENSE")); err != nil {
		t.Skip("this distribution's Go has no license file; releases are built with the official one")
	}
	dir = t.TempDir()
	out, err := exec.Command("sh", filepath.Join(root, licenseScript), dir).CombinedOutput()
	return dir, string(out), err
}

// TestLicenses_CoverTheBinary checks that a release has the license of each kind of component, and none that only the
// tests use.
func TestLicenses_CoverTheBinary(t *testing.T) {
	root := filepath.Join("..", "..")
	for _, input := range []string{licenseScript, "go.mod"} { // Stat tells the test cache about them.
		if _, err := os.Stat(filepath.Join(root, input)); err != nil {
			t.Fatal(err)
		}
	}
	dir, output, err := collectLicenses(t, root)
	if err != nil {
		t.Fatalf("%v: %s", err, output)
	}
	for file, want := range map[string]string{
		"README":                            "github.com/hashicorp/raft v1.",
		"go/LICENSE":                        "The Go Authors",
		"github.com/hashicorp/raft/LICENSE": "Mozilla Public License",
		"github.com/prometheus/client_golang/NOTICE":                     "The Prometheus Authors",
		"github.com/klauspost/compress/zstd/internal/xxhash/LICENSE.txt": "Caleb Spare",
		"webui/preact/LICENSE":                                           "Jason Miller",
	} {
		if text, err := os.ReadFile(filepath.Join(dir, file)); !strings.Contains(string(text), want) {
			t.Errorf("%s does not contain %q: %v", file, want, err)
		}
	}
	if _, err := os.Stat(filepath.Join(dir, "pgregory.net/rapid")); err == nil {
		t.Error("got the license of pgregory.net/rapid, which only tests use")
	}
}

func TestLicenses_MissingOneFailsTheBuild(t *testing.T) {
	script, err := os.ReadFile(filepath.Join("..", "..", licenseScript))
	if err != nil {
		t.Fatal(err)
	}
	const library = "httpapi/internal/webui/assets/third_party/chart/"
	const goMod = "module example.com/main\nrequire example.com/dep v1.0.0\nreplace example.com/dep => ./dep\n"
	for license, component := range map[string]string{
		"dep/LICENSE":       "example.com/dep",
		library + "LICENSE": "webui/chart",
	} {
		files := fstest.MapFS{
			licenseScript:         {Data: script},
			"go.mod":              {Data: []byte(goMod)},
			"cmd/kvctrld/main.go": {Data: []byte(`package main; import _ "example.com/dep"`)},
			"dep/go.mod":          {Data: []byte("module example.com/dep\n")},
			"dep/license.go":      {Data: []byte("package dep")},
			"dep/NOTICE":          {},
			"dep/LICENSE":         {},
			library + "chart.js":  {},
			library + "LICENSE":   {},
		}
		delete(files, license)
		root := t.TempDir()
		if err := os.CopyFS(root, files); err != nil {
			t.Fatal(err)
		}
		_, output, err := collectLicenses(t, root)
		if err == nil || !strings.Contains(output, "error: "+component+" is compiled into kvctrld") {
			t.Errorf("without %s: got error %v and output %q, want an error about %s", license, err, output, component)
		}
	}
}
