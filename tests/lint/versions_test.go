package lint

import (
	"go/ast"
	"go/token"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/lmcache/supported"
)

const (
	pluginTable = "clients/lmcache-plugin/src/kvctrl_lmcache/_upstream.py"
	ownList     = "as in internal/lmcache/supported"
)

// supportedPairs returns each pair as "VLLM LMCACHE", and the recommended one.
func supportedPairs() (all []string, recommended string) {
	for _, release := range supported.Releases() {
		for _, vllm := range release.VLLM {
			all = append(all, vllm+" "+release.LMCache)
		}
	}
	slices.Sort(all)
	return all, supported.Recommended().VLLM[0] + " " + supported.Recommended().LMCache
}

// pairsIn returns the pairs in the matches of a pattern, which has the groups vllm and lmcache. The first may list
// several versions.
func pairsIn(text, pattern string) (pairs []string) {
	re := regexp.MustCompile(pattern)
	for _, match := range re.FindAllStringSubmatch(text, -1) {
		for _, vllm := range regexp.MustCompile(`\d[\d.]+`).FindAllString(match[re.SubexpIndex("vllm")], -1) {
			pairs = append(pairs, vllm+" "+match[re.SubexpIndex("lmcache")])
		}
	}
	return pairs
}

func TestSupportedVersions_AreTheSameInEveryList(t *testing.T) {
	want, recommended := supportedPairs()
	for file, pattern := range map[string]string{
		pluginTable:                  `Release\("(?P<lmcache>.+?)", vllm=\((?P<vllm>.+?)\)`,
		"interop/real_vllm/pairs.py": `vllm="(?P<vllm>.+?)", lmcache="(?P<lmcache>.+?)"`,
		"docs/in-process.md":         "pip install vllm==(?P<vllm>[\\d.]+)[^`\n]* lmcache==(?P<lmcache>[\\w.]+)",
		"docs/overview.md":           `vLLM (?P<vllm>\d+\.\d+\.\d+(?: or [\d.]+)*) with LMCache (?P<lmcache>[\w.]*\w)`,
	} {
		got := pairsIn(readFile(t, file), pattern)
		if !slices.Equal(slices.Compact(slices.Sorted(slices.Values(got))), want) || got[0] != recommended {
			t.Errorf("%s: got the pairs %q, want %q, and %q first, %s", file, got, want, recommended, ownList)
		}
	}
}

func TestSupportedVersions_AreThoseThatTheManualStates(t *testing.T) {
	best, newest := supported.Recommended(), supported.Newest().LMCache
	protocols := "protocols of LMCache " + supported.OldestProtocol + " to " + newest + ","
	servers := "| LMCache MP servers | "
	for _, statement := range [][2]string{
		{"README.md", "vLLM " + best.VLLM[0] + " with LMCache " + best.LMCache + ","},
		{"clients/lmcache-plugin/README.md", "supports LMCache " + supported.List() + "."},
		{"docs/overview.md", "We recommend vLLM " + best.VLLM[0] + " with LMCache " + best.LMCache + "."},
		{"docs/mp/README.md", servers + supported.List() + " |"},
		{"docs/mp/servers.md", "Use LMCache " + best.LMCache + ":"},
		{"docs/reference/engine-plugin.md", "supports exactly **LMCache " + supported.List() + "**"},
		{"docs/reference/without-plugin.md", protocols},
		{"docs/reference/without-plugin.md", "a plugin before " + supported.Plugin + " as *outdated*"},
	} {
		if file, want := statement[0], statement[1]; !strings.Contains(readFile(t, file), want) {
			t.Errorf("%s does not say %q, %s", file, want, ownList)
		}
	}
}

var (
	installsLMCache  = regexp.MustCompile(`\blmcache==([\w.]*\w)`)
	sufficientPlugin = regexp.MustCompile(
		`(?i)version (\d+\.\d+)(?: or later)? of the (?:engine )?plugin|` +
			`plugin\S*(?: of|[^.|\n]{0,60} version) (\d+\.\d+) or later`)
)

// A text may say what an older plugin does, but must not present it as sufficient.
func TestSupportedVersions_AreAllThatAdviceNames(t *testing.T) {
	checked := 0
	check := func(file, text string) {
		for _, match := range installsLMCache.FindAllStringSubmatch(text, -1) {
			checked++
			isInstalled := func(r supported.Release) bool { return r.LMCache == match[1] }
			if !slices.ContainsFunc(supported.Releases(), isInstalled) {
				t.Errorf("%s installs %s, want one of %s", file, match[0], supported.List())
			}
		}
		for _, match := range sufficientPlugin.FindAllStringSubmatch(text, -1) {
			checked++
			if slices.Compare(numbersOf(match[1]+match[2]), numbersOf(supported.Plugin)) < 0 {
				t.Errorf("%s says %q, but a plugin before %s is outdated", file, match[0], supported.Plugin)
			}
		}
	}
	for _, dir := range []string{"README.md", "docs", "deploy", "httpapi/internal/webui/assets"} {
		err := fs.WalkDir(repository, dir, func(file string, entry fs.DirEntry, err error) error {
			if err == nil && entry.Type().IsRegular() && filepath.Ext(file) != ".png" {
				check(file, readFile(t, file))
			}
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	eachFile(t, func(_ *testing.T, _, name string, f *ast.File) {
		if !strings.HasSuffix(name, "_test.go") {
			check(name, joinedStrings(f))
		}
	})
	if checked == 0 {
		t.Error("no text names a version, so the patterns are out of date")
	}
}

// joinedStrings returns the string literals of a file without anything between them, because messages span lines.
func joinedStrings(f *ast.File) string {
	var text strings.Builder
	ast.Inspect(f, func(n ast.Node) bool {
		if literal, ok := n.(*ast.BasicLit); ok && literal.Kind == token.STRING {
			text.WriteString(literal.Value[1 : len(literal.Value)-1])
		}
		return true
	})
	return text.String()
}

func numbersOf(version string) (numbers []int) {
	for part := range strings.SplitSeq(version, ".") {
		n, _ := strconv.Atoi(part) // The pattern admits only digits.
		numbers = append(numbers, n)
	}
	return numbers
}

var repository = os.DirFS(filepath.Join("..", ".."))

func readFile(t *testing.T, file string) string {
	t.Helper()
	content, err := fs.ReadFile(repository, file)
	if err != nil {
		t.Fatal(err)
	}
	return string(content)
}
