package e2e

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
)

// The commits of the releases that tests build, or whose recordings they name.
const (
	release06       = "09fe55def415"
	release013      = "bb52c77ac134" // the last one below the base level
	release015      = "d16c42c79939" // the last one that serves below the base level
	previousRelease = "180680e289d3" // 0.17.0
)

// previousLevel is the newest format level of previousRelease.
const previousLevel = 13

// releases holds the binaries of earlier releases that this test process has built.
var releases struct {
	mu    sync.Mutex
	built map[string]string // path by commit
}

// Released builds the kvctrld of an earlier commit, once for all tests of the process, and returns the path. It uses
// that commit's version of Go, because the standard library can change what a replica computes. It skips the test
// where the checkout does not have that commit. If the directory in RELEASED_BINARIES has the file kvctrld-COMMIT, it
// returns that instead.
func Released(t testing.TB, commit string) string {
	t.Helper()
	if dir := os.Getenv("RELEASED_BINARIES"); dir != "" && exists(filepath.Join(dir, "kvctrld-"+commit)) {
		return filepath.Join(dir, "kvctrld-"+commit)
	}
	releases.mu.Lock()
	defer releases.mu.Unlock()
	if path := releases.built[commit]; path != "" {
		return path
	}
	Binary(t) // creates the directory, which Run removes
	root, err := moduleRoot()
	if err != nil {
		t.Fatal(err)
	}
	if out, err := git(root, "cat-file", "-e", commit+"^{commit}").CombinedOutput(); err != nil {
		skipUnlessRequired(t, "git has no commit %s here (%v %s): fetch the whole history", commit, err, out)
	}
	source := filepath.Join(built.dir, "source-"+commit)
	path := filepath.Join(built.dir, "kvctrld-"+commit)
	if err := extract(root, commit, source); err != nil {
		t.Fatal(err)
	}
	toolchain, err := toolchainOf(source)
	if err != nil {
		t.Fatalf("commit %s: %v", commit, err)
	}
	// -trimpath lets Go's build cache serve later builds from other directories. The extracted
	// tree has no repository to take a version from.
	cmd := goBuild(source, path, "-trimpath", "-buildvcs=false", "-ldflags", "-w -X main.version="+commit)
	cmd.Env = append(cmd.Env, "GOTOOLCHAIN="+toolchain) // Go downloads it if necessary.
	if err := runBuild(cmd); err != nil {
		t.Fatalf("build kvctrld of commit %s with %s: %v", commit, toolchain, err)
	}
	if releases.built == nil {
		releases.built = map[string]string{}
	}
	releases.built[commit] = path
	return path
}

// toolchainOf returns the toolchain that the go.mod of a source tree names, such as "go1.27.5".
func toolchainOf(root string) (string, error) {
	module, err := os.ReadFile(filepath.Join(root, "go.mod"))
	if err != nil {
		return "", err
	}
	for line := range strings.Lines(string(module)) {
		if name, ok := strings.CutPrefix(line, "toolchain "); ok {
			return strings.TrimSpace(name), nil
		}
	}
	return "", errors.New("go.mod names no toolchain")
}

// skipUnlessRequired skips a test that this machine cannot run. With REQUIRE_TOOLS=1, as in CI, the test fails instead.
func skipUnlessRequired(t testing.TB, format string, args ...any) {
	t.Helper()
	if os.Getenv("REQUIRE_TOOLS") == "1" {
		t.Fatalf("NOT TESTED: "+format, args...)
	}
	t.Skipf("NOT TESTED: "+format, args...)
}

func git(root string, args ...string) *exec.Cmd {
	cmd := exec.Command("git", args...)
	cmd.Dir = root
	return cmd
}

// extract writes the files of a commit to a new directory, except for testdata/, which is large in some releases.
func extract(root, commit, dir string) error {
	if err := os.Mkdir(dir, 0o700); err != nil {
		return err
	}
	archive, unpack := git(root, "archive", commit, "--", ".", ":!testdata"), exec.Command("tar", "-x", "-C", dir)
	pipe, err := archive.StdoutPipe()
	if err != nil {
		return err
	}
	unpack.Stdin = pipe
	if err := archive.Start(); err != nil {
		return fmt.Errorf("git archive: %w", err)
	}
	if err := errors.Join(unpack.Run(), archive.Wait()); err != nil {
		return fmt.Errorf("files of commit %s: %w", commit, err)
	}
	return nil
}
