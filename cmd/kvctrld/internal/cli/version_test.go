package cli

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/debug"
	"strings"
	"testing"
	"time"
)

func TestPackageVersion_IncreasesWithEveryCommitAndMatchesTags(t *testing.T) {
	for _, tool := range []string{"dpkg", "git"} {
		if _, err := exec.LookPath(tool); err != nil {
			t.Skip(err)
		}
	}
	script, err := os.ReadFile(repoRoot + "/scripts/version.sh")
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	file := filepath.Join(dir, "scripts", "version.sh")
	if err := errors.Join(os.Mkdir(filepath.Dir(file), 0o700), os.WriteFile(file, script, 0o700)); err != nil {
		t.Fatal(err)
	}
	commitTime := time.Date(2026, 2, 3, 23, 59, 59, 0, time.UTC)
	run := func(name string, args ...string) string {
		t.Helper()
		cmd := exec.Command(name, args...)
		cmd.Dir = dir
		cmd.Env = append(os.Environ(), "GIT_CONFIG_GLOBAL=/dev/null",
			"GIT_COMMITTER_DATE="+commitTime.Format(time.RFC3339),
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
	previous := "0.1.0~dev" // the version of the oldest packages
	for _, tag := range []string{"v0.17.0", "", "", "v0.18.0-rc1", "", "v0.18.0", "", "", "v0.19.0"} {
		run("git", "commit", "-q", "--allow-empty", "-m", "next")
		commitTime = commitTime.Add(time.Second)
		if tag != "" {
			run("git", "tag", tag)
		}
		current := run("scripts/version.sh")
		if tag != "" && "v"+current != tag {
			t.Errorf("got version %s, want that of the tag %s", current, tag)
		}
		current = strings.Replace(current, "-", "~", 1) // as nfpm writes it
		run("dpkg", "--compare-versions", current, "gt", previous)
		previous = current
	}
	if err := os.WriteFile(file, append(script, '\n'), 0o700); err != nil {
		t.Fatal(err)
	}
	run("dpkg", "--compare-versions", run("scripts/version.sh"), "gt", previous) // Uncommitted changes count too.
}

func TestBuildWithoutLinkerFlagsReportsItsTagOrTheDevelopmentVersion(t *testing.T) {
	const revision = "075946ad2b73aaaaaaaaaaaaaaaaaaaaaaaaaaaa"
	for _, tt := range []struct {
		moduleVersion, revision string
		want                    buildID
	}{
		{moduleVersion: "v0.0.0-20261217215742-075946ad2b73", want: buildID{devVersion, "075946ad2b73"}},
		{
			moduleVersion: "v0.3.1-0.20261217215742-075946ad2b73+dirty",
			revision:      revision,
			want:          buildID{devVersion, "075946ad2b73"},
		},
		{moduleVersion: "v1.2.3", want: buildID{"1.2.3", "unknown"}},
		{moduleVersion: "v1.2.3-rc.1", revision: revision, want: buildID{"1.2.3-rc.1", "075946ad2b73"}},
		{moduleVersion: "(devel)", revision: revision, want: buildID{devVersion, "075946ad2b73"}},
		{moduleVersion: "", want: buildID{devVersion, "unknown"}},
	} {
		info := &debug.BuildInfo{Main: debug.Module{Version: tt.moduleVersion}}
		if tt.revision != "" {
			info.Settings = []debug.BuildSetting{{Key: "vcs.revision", Value: tt.revision}}
		}
		if got := recordedBuild(info); got != tt.want {
			t.Errorf("module version %q, revision %q: got %+v, want %+v", tt.moduleVersion, tt.revision, got, tt.want)
		}
	}
}

func TestAllComponentsHaveTheSameDevelopmentVersion(t *testing.T) {
	next := strings.TrimSuffix(devVersion, "-dev")
	for file, want := range map[string]string{
		"scripts/version.sh":                    "\nnext=" + next + "\n",
		"clients/python/src/kvctrl/__init__.py": `__version__ = "` + next + `.dev0"`,
		"deploy/helm/kvctrl/Chart.yaml":         "\nversion: " + devVersion + "\nappVersion: \"" + devVersion + "\"\n",
		"CHANGELOG.md":                          "\n## " + next,
		"docs/releases.md":                      "| " + next + " |",

		"clients/lmcache-plugin/src/kvctrl_lmcache/__init__.py": `__version__ = "` + next + `.dev0"`,
	} {
		content, err := os.ReadFile(filepath.Join(repoRoot, file))
		if err != nil || !strings.Contains(string(content), want) {
			t.Errorf("%s: got error %v and no %q, want the version of version.go", file, err, want)
		}
	}
}

func TestReleaseNotesAcceptOnlyAVersionThatTheChangelogReleases(t *testing.T) {
	changelog := tempFile(t, "# Changelog\n\n## 0.5.0 (unreleased)\n\nFuture.\n\n## 0.4.0 (2027-01-05)\n\n"+
		"### Added\n\n- [Pins](docs/engines.md), [LMCache](https://lmcache.ai).\n\n## 0.3.0 (2b37e00b)\n\nPast.\n")
	for tag, want := range map[string]string{ // An empty value stands for a failure.
		"v0.4.0": "### Added\n\n" +
			"- [Pins](https://host.example/blob/docs/engines.md), [LMCache](https://lmcache.ai).",
		"v0.5.0-rc.1": "Future.",
		"v0.5.0":      "",
		"v0.6.0":      "",
		"v0.4":        "",
		"v0.4.0+1":    "",
		"v0.4.0-foo":  "",
	} {
		const script = repoRoot + "/scripts/release-notes.sh"
		out, err := exec.Command(script, tag, changelog, "https://host.example/blob").Output()
		if got := strings.TrimSpace(string(out)); got != want || (err != nil) != (want == "") {
			t.Errorf("%s: got %q and error %v, want %q", tag, got, err, want)
		}
	}
}
