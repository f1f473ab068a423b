package e2e

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/tests/internal/browser"
)

const (
	modulePath    = "github.com/kvctrl/kvctrl"
	moduleVersion = "0.999.0" // a tag that exists only in the test's clone
	maxModuleSize = 10_000_000
)

// TestModule installs kvctrld as go install MODULE@VERSION does for users. Go leaves some files out of a module, which
// the other tests cannot notice, because they build a checkout.
func TestModule(t *testing.T) {
	testutil.SkipUnlessLong(t)
	b := browser.Start(t)
	binary, zip := installModule(t)
	info, err := os.Stat(zip)
	if err != nil {
		t.Fatal(err)
	}
	t.Logf("the module has %d bytes", info.Size())
	if info.Size() > maxModuleSize {
		t.Errorf("the module is too large, want at most %d bytes", maxModuleSize)
	}
	if got := mustOutput(t, exec.Command(binary, "version")); !strings.Contains(got, moduleVersion) {
		t.Errorf("got %q, want the version %s", got, moduleVersion)
	}
	for _, coordinator := range []bool{false, true} {
		r := Start(t, Options{Binary: binary, Coordinator: coordinator})
		awaitRow(b.Open(r.URL("/#/cluster"), 1440, 900), "leader up")
	}
}

// installModule runs go install on the commit HEAD, and returns the paths of the binary and of the module's zip file.
// Go fetches the module from a local clone, into a temporary module cache.
func installModule(t *testing.T) (binary, zip string) {
	t.Helper()
	root, err := moduleRoot()
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	origin, cache := filepath.Join(dir, "origin.git"), filepath.Join(dir, "cache")
	mustOutput(t, git(root, "clone", "--quiet", "--bare", "--shared", ".", origin))
	mustOutput(t, git(origin, "tag", "--no-sign", "v"+moduleVersion, mustOutput(t, git(root, "rev-parse", "HEAD"))))

	goEnv := func(name string) string { return mustOutput(t, exec.Command("go", "env", name)) }
	install := exec.Command(filepath.Join(goEnv("GOROOT"), "bin", "go"), "install", "-modcacherw", "-trimpath",
		modulePath+"/cmd/kvctrld@v"+moduleVersion)
	install.Dir = dir
	install.Env = append(os.Environ(), "GOBIN="+dir, "GOMODCACHE="+cache, "GOTOOLCHAIN=local",
		// The dependencies come from the usual module cache, where Go has already verified them.
		"GOPROXY=file://"+filepath.Join(goEnv("GOMODCACHE"), "cache", "download")+","+goEnv("GOPROXY"), "GOSUMDB=off",
		"GONOPROXY="+modulePath, "GIT_ALLOW_PROTOCOL=file", "GIT_CONFIG_COUNT=1",
		"GIT_CONFIG_KEY_0=url.file://"+origin+".insteadOf", "GIT_CONFIG_VALUE_0=https://"+modulePath)
	mustOutput(t, install)
	return filepath.Join(dir, "kvctrld"),
		filepath.Join(cache, "cache", "download", modulePath, "@v", "v"+moduleVersion+".zip")
}

// mustOutput runs a command that must succeed, and returns its standard output without the final newline.
func mustOutput(t *testing.T, cmd *exec.Cmd) string {
	t.Helper()
	var stderr strings.Builder
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%s: %v\n%s", cmd, err, &stderr)
	}
	return strings.TrimSpace(string(out))
}
