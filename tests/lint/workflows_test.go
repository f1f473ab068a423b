package lint

import (
	"go/ast"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// The GitHub workflows run the same stages as .ci/run, and each stage is a make target.
func TestWorkflowsRunEveryStage(t *testing.T) {
	targets := matchedWords(t, "Makefile", `(?m)^([a-z0-9-]+):`)
	stageLists := map[string]string{"ci.yml": "real_time|cpu_bound|background", "nightly.yml": "nightly"}
	for workflow, lists := range stageLists {
		want := matchedWords(t, ".ci/run", `(?:`+lists+`)_stages='([^']+)'`)
		got := matchedWords(t, ".github/workflows/"+workflow, `(?m)^ {10}- (?:\{stages: )?([a-z -]+)(?:,.*)?$`)
		got = slices.Compact(got)
		if len(want) == 0 || !slices.Equal(got, want) {
			t.Errorf("%s: got stages %v, want %v", workflow, got, want)
		}
		for _, stage := range want {
			if !slices.Contains(targets, stage) {
				t.Errorf("stage %s is not a make target", stage)
			}
		}
	}
}

// The table of stages in contributing/testing.md lists those of .ci/run.
func TestManualListsEveryStage(t *testing.T) {
	want := matchedWords(t, ".ci/run", `_stages='([^']+)'`)
	var got []string
	const row = `(?m)^\| ([^|]+) \| (?:CI|Nightly|Release) \|`
	for _, word := range matchedWords(t, "contributing/testing.md", row) {
		got = append(got, strings.Trim(word, "`,"))
	}
	slices.Sort(got)
	if !slices.Equal(got, want) {
		t.Errorf("got stages %v, want %v", got, want)
	}
}

// The nightly workflow tests the versions of vLLM and production-stack that the guide installs.
func TestNightlyTestsTheGuidesVersions(t *testing.T) {
	const workflow, guide = ".github/workflows/nightly.yml", "docs/in-process.md"
	for inWorkflow, inGuide := range map[string]string{
		`pair: "([0-9.]+)"`:  `pip install vllm==(\d+\.\d+)`,
		`ref: ([0-9a-f]{8})`: `production-stack@([0-9a-f]{8})`,
	} {
		got, want := matchedWords(t, workflow, inWorkflow), slices.Compact(matchedWords(t, guide, inGuide))
		if len(want) == 0 || !slices.Equal(got, want) {
			t.Errorf("%s has %v, but %s has %v", workflow, got, guide, want)
		}
	}
}

// scripts/test.sh selects tests by name, so a renamed or misplaced test could silently drop out of its tier.
func TestTiersFindTheirTests(t *testing.T) {
	missing := strings.Split(strings.Join(matchedWords(t, "scripts/test.sh", `basic_e2e='\^Test\((.*)\)`), ""), "|")
	eachFile(t, func(t *testing.T, pkg, file string, f *ast.File) {
		for _, declaration := range f.Decls {
			function, ok := declaration.(*ast.FuncDecl)
			if !ok {
				continue
			}
			name := function.Name.Name
			if strings.HasPrefix(name, "TestSim_") && pkg != "cluster" {
				t.Errorf("%s has %s, but make test-all runs such tests only in the package cluster", file, name)
			}
			if pkg == "tests/e2e" {
				missing = slices.DeleteFunc(missing, func(selected string) bool { return "Test"+selected == name })
			}
		}
	})
	if len(missing) > 0 {
		t.Errorf("make test selects end-to-end tests that do not exist: %q", missing)
	}
}

// matchedWords returns the sorted words of a pattern's first group, for all matches in a file of the repository.
func matchedWords(t *testing.T, file, pattern string) []string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join("..", "..", file))
	if err != nil {
		t.Fatal(err)
	}
	var words []string
	for _, match := range regexp.MustCompile(pattern).FindAllStringSubmatch(string(text), -1) {
		words = append(words, strings.Fields(match[1])...)
	}
	slices.Sort(words)
	return words
}
