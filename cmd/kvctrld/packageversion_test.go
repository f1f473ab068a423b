package main

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// TestPackageVersion: apt takes the package of each commit for newer than those before it, and releases
// have their tag's name.
func TestPackageVersion(t *testing.T) {
	for _, tool := range []string{"dpkg", "git"} {
		if _, err := exec.LookPath(tool); err != nil {
			t.Skip(err)
		}
	}
	script, err := os.ReadFile("../../scripts/version.sh")
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	file := filepath.Join(dir, "scripts", "version.sh")
	if err := errors.Join(os.Mkdir(filepath.Dir(file), 0o700), os.WriteFile(file, script, 0o700)); err != nil {
		t.Fatal(err)
	}
	at := time.Date(2026, 2, 3, 23, 59, 59, 0, time.UTC)
	run := func(name string, args ...string) string {
		t.Helper()
		cmd := exec.Command(name, args...)
		cmd.Dir = dir
		cmd.Env = append(os.Environ(), "GIT_CONFIG_GLOBAL=/dev/null", "GIT_COMMITTER_DATE="+at.Format(time.RFC3339),
			"GIT_AUTHOR_NAME=a", "GIT_AUTHOR_EMAIL=a@localhost", "GIT_COMMITTER_NAME=a",
			"GIT_COMMITTER_EMAIL=a@localhost")
		out, err := cmd.CombinedOutput()
		if err != nil {
			t.Fatalf("%s %q: %v\n%s", name, args, err, out)
		}
		return strings.TrimSpace(string(out))
	}
	run("git", "init", "-q")
	run("git", "add", ".")
	before := "0.1.0~dev" // the version of the oldest packages
	for _, tag := range []string{"v0.3.0", "", "", "v0.4.0-rc1", "", "v0.4.0", "", "", "v0.5.0"} {
		run("git", "commit", "-q", "--allow-empty", "-m", "next")
		at = at.Add(time.Second)
		if tag != "" {
			run("git", "tag", tag)
		}
		is := run("scripts/version.sh")
		if tag != "" && "v"+is != tag {
			t.Errorf("at the tag %s: %s", tag, is)
		}
		is = strings.Replace(is, "-", "~", 1) // as nfpm writes it
		run("dpkg", "--compare-versions", is, "gt", before)
		before = is
	}
	if err := os.WriteFile(file, append(script, '\n'), 0o700); err != nil {
		t.Fatal(err)
	}
	run("dpkg", "--compare-versions", run("scripts/version.sh"), "gt", before) // with what is not committed
}
