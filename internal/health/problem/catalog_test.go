package problem

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
)

var update = flag.Bool("update", false, "regenerate the status codes in the manual")

func readFile(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// TestAlerts_EveryProblemRaisesOne in tests/e2e evaluates the rules for each type.
func TestCatalog_DeclarationsAreComplete(t *testing.T) {
	rules := readFile(t, "../../../deploy/alerts.yml")
	for _, p := range Types() {
		if !regexp.MustCompile(`^[a-z][a-z0-9_]+$`).MatchString(p.Code) || !slices.Contains(Areas, p.Area) {
			t.Errorf("%q: want a code in snake case, in one of Areas", p.Code)
		}
		if p.Cause == "" || p.Remedy == "" {
			t.Errorf("%s: want a cause and a remedy", p.Code)
		}
		switch {
		case p.Severity == Urgent:
		case p.Severity != Notice:
			t.Errorf("%s: got the severity %q", p.Code, p.Severity)
		case p.NoticeIf != "" || p.EarlyNotice || len(p.Alerts) > 0:
			t.Errorf("%s: a notice cannot have NoticeIf, EarlyNotice or Alerts", p.Code)
		}
		for _, alert := range p.Alerts {
			if !strings.Contains(rules, "- alert: "+alert+"\n") {
				t.Errorf("%s: deploy/alerts.yml has no alert %s", p.Code, alert)
			}
		}
	}
}

// TestReference checks the generated parts of the lists of codes. make docs regenerates them.
func TestReference(t *testing.T) {
	ofServers := []*Area{ServerSettings, ServerHealth, Storage, PrefixStore}
	shared := slices.DeleteFunc(slices.Clone(Areas), func(a *Area) bool { return slices.Contains(ofServers, a) })
	checkReference(t, "reference", shared)
	checkReference(t, "mp/reference", ofServers)
}

// pageLink matches the target of a link to a page. In the catalog, such links are relative to docs/reference.
var pageLink = regexp.MustCompile(`\]\([\w./-]+\.md\b`)

// checkReference checks codes.md in a directory below docs.
func checkReference(t *testing.T, dir string, areas []*Area) {
	const (
		begin = "<!-- Generated from internal/health/problem by `make docs`. Do not edit. -->\n"
		end   = "<!-- End of the generated part. -->\n"
	)
	file := filepath.Join("../../../docs", dir, "codes.md")
	tables := pageLink.ReplaceAllStringFunc(referenceTables(areas), func(link string) string {
		target, err := filepath.Rel(dir, filepath.Join("reference", strings.TrimPrefix(link, "](")))
		if err != nil {
			t.Fatal(err)
		}
		return "](" + target
	})
	page := readFile(t, file)
	before, rest, _ := strings.Cut(page, begin)
	_, after, found := strings.Cut(rest, end)
	if !found {
		t.Fatalf("%s lacks the comments that enclose the generated part", file)
	}
	want := before + begin + tables + "\n" + end + after
	if *update {
		if err := os.WriteFile(file, []byte(want), 0o644); err != nil {
			t.Fatal(err)
		}
	} else if diff := cmp.Diff(page, want); diff != "" {
		t.Errorf("%s is out of date: run make docs (-file +generated)\n%s", file, diff)
	}
}

func referenceTables(areas []*Area) string {
	var b strings.Builder
	for _, area := range areas {
		fmt.Fprintf(&b, "\n### %s\n\n", area.Title)
		if area.Intro != "" {
			b.WriteString(area.Intro + "\n\n")
		}
		b.WriteString("| Code | Kind | Cause | Fix |\n|---|---|---|---|\n")
		for _, p := range Types() {
			if p.Area == area {
				fmt.Fprintf(&b, "| `%s` | %s | %s | %s |\n", p.Code, describeKind(p), p.Cause, markdown(p.Remedy))
			}
		}
	}
	return b.String()
}

func describeKind(p *Type) string {
	after := func(d time.Duration) string {
		switch {
		case d == 0:
			return ""
		case d%time.Minute == 0:
			return fmt.Sprintf(" after %.0f min", d.Minutes())
		}
		return fmt.Sprintf(" after %.0f s", d.Seconds())
	}
	kind := capitalize(string(p.Severity)) + after(p.NormalTime)
	if p.EarlyNotice {
		kind += ", and a notice until then"
	}
	if p.NoticeIf != "" {
		kind += "; notice" + after(p.NoticeTime) + " if " + p.NoticeIf
	}
	return kind
}

var (
	manualPage = regexp.MustCompile(`docs/((?:\w+/)*([\w-]+\.md)(?:#[\w-]+)?)`)
	// literal matches commands and flags with their values, routes, JSON, and the names of settings.
	literal = regexp.MustCompile(`(?:kvctrld [a-z]+|--[a-z0-9-]+(?:=\S*[\w)])?)` +
		`(?: (?:[A-Z][A-Z:=]+|--[a-z-]+|[\d.]+|declared)\b)*` +
		`|GET /[\w/]+|'\{.*\}'|"\S+": ?"?\w+"?|\b(?:spec|lmcache)\.[\w./-]*\w|\b\w+_\w+`)
)

// markdown formats a remedy for the reference.
func markdown(remedy string) string {
	text := capitalize(literal.ReplaceAllString(remedy, "`$0`"))
	return manualPage.ReplaceAllString(text, "[$2](../$1)")
}

func capitalize(s string) string {
	if strings.HasPrefix(s, "kvctrl") {
		return s
	}
	return strings.ToUpper(s[:1]) + s[1:]
}
