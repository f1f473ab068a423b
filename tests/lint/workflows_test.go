package lint

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// The nightly workflow runs the nightly stages of .ci/run.
func TestWorkflowsRunEveryStage(t *testing.T) {
	want := stagesIn(matches(t, ".ci/run", `(?s)\nnightly\(\) \{(.*?)\n\}`)...)
	got := matches(t, ".github/workflows/nightly.yml", `(?m)^ {10}- (?:\{stage: )?([a-z][^,:\n]*)(?:,.*)?$`)
	if got = slices.Compact(got); len(want) == 0 || !slices.Equal(got, want) {
		t.Errorf("got stages %q, want %q", got, want)
	}
}

// Each stage of .ci/run is a make target, and contributing/testing.md names it.
func TestManualListsEveryStage(t *testing.T) {
	targets := matches(t, "Makefile", `(?m)^([a-z0-9-]+):`)
	named := matches(t, "contributing/testing.md", "`([^`\n]+)`")
	for _, stage := range stagesIn(matches(t, ".ci/run", `(?s)\n[a-z]+\(\) \{(.*?)\n\}`)...) {
		if !slices.Contains(targets, strings.Fields(stage)[0]) {
			t.Errorf("stage %s is not a make target", stage)
		}
		if !slices.Contains(named, stage) {
			t.Errorf("contributing/testing.md does not name the stage %s", stage)
		}
	}
}

// stagesIn returns the sorted stages that functions of .ci/run start.
func stagesIn(functions ...string) (stages []string) {
	call := regexp.MustCompile(`(?m)(?:^\t|&& )stage ([\w= -]*\w)`)
	for _, match := range call.FindAllStringSubmatch(strings.Join(functions, "\n"), -1) {
		stages = append(stages, match[1])
	}
	slices.Sort(stages)
	return stages
}

// The nightly workflow tests the versions of vLLM and production-stack that the guide installs.
func TestNightlyTestsTheGuidesVersions(t *testing.T) {
	const workflow, guide = ".github/workflows/nightly.yml", "docs/in-process.md"
	for inWorkflow, inGuide := range map[string]string{
		`pair: "([0-9.]+)"`:  `pip install vllm==(\d+\.\d+)`,
		`ref: ([0-9a-f]{8})`: `production-stack@([0-9a-f]{8})`,
	} {
		got, want := matches(t, workflow, inWorkflow), slices.Compact(matches(t, guide, inGuide))
		if len(want) == 0 || !slices.Equal(got, want) {
			t.Errorf("%s has %v, but %s has %v", workflow, got, guide, want)
		}
	}
}

// matches returns a pattern's first group for all matches in a file of the repository, sorted.
func matches(t *testing.T, file, pattern string) []string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join("..", "..", file))
	if err != nil {
		t.Fatal(err)
	}
	var groups []string
	for _, match := range regexp.MustCompile(pattern).FindAllStringSubmatch(string(text), -1) {
		groups = append(groups, match[1])
	}
	slices.Sort(groups)
	return groups
}
