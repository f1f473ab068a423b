package lint

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

var (
	// link matches a Markdown link, and captures its target.
	link = regexp.MustCompile(`\]\(([^)\s]+)\)`)
	// linkWithText matches a Markdown link, and captures its text.
	linkWithText = regexp.MustCompile(`\[([^\]]*)\]\([^)]*\)`)
	// mention matches the path of a page of the manual, optionally followed by an anchor or a quoted heading.
	mention = regexp.MustCompile(`\b(?:docs/[\w/-]+|fsm/FORMATS)\.md(?:#[\w-]+|, "[^"]+")?`)
	// lineBreak matches a line break, including the comment marker that may start the next line.
	lineBreak = regexp.MustCompile(`\n\s*(?://|#)? *`)
	// notInSlug matches the characters of a heading that GitHub omits from its anchor.
	notInSlug = regexp.MustCompile(`[^\p{L}\p{N}_ -]+`)

	heading = regexp.MustCompile(`(?m)^#+ +(.+)$`)
	anchor  = regexp.MustCompile(`<a id="([^"]+)">`)
	fenced  = regexp.MustCompile("(?ms)^```.*?^```")
)

// texts lists the extensions of the files that may mention a page of the manual.
var texts = []string{".md", ".go", ".yml", ".yaml", ".cfg", ".service", ".py", ".sh", ".js", ".html"}

// TestLinks checks that every link between documents leads to an existing file and heading. It checks the same for
// every mention of a page of the manual in code, alerts and configuration files.
func TestLinks(t *testing.T) {
	root := filepath.Join("..", "..")
	read := func(path string) string {
		b, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		return string(b)
	}
	anchors := map[string]map[string]bool{} // by document
	hasAnchor := func(path, place string) bool {
		if anchors[path] == nil {
			anchors[path] = places(read(path))
		}
		return anchors[path][place]
	}
	found := 0
	check := func(from, to string) {
		found++
		path, place, _ := strings.Cut(to, "#")
		if _, err := os.Stat(path); err != nil {
			t.Errorf("%s: there is no %s", from, path)
		} else if place != "" && strings.HasSuffix(path, ".md") && !hasAnchor(path, place) {
			t.Errorf("%s: %s has no heading for #%s", from, path, place)
		}
	}
	err := filepath.WalkDir(root, func(path string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case d.IsDir() && isSkippedDir(d.Name()):
			return filepath.SkipDir
		case d.IsDir() || !slices.Contains(texts, filepath.Ext(path)):
			return nil
		}
		text := read(path)
		if filepath.Ext(path) != ".md" && !strings.Contains(text, ".md") {
			return nil // It mentions no page, and the expressions below are slow.
		}
		for _, m := range mention.FindAllString(lineBreak.ReplaceAllString(text, " "), -1) {
			page, title, quoted := strings.Cut(m, ", ")
			if quoted {
				_, title, _ = strings.Cut(title, `"`)
				page += "#" + slug(strings.TrimSuffix(title, `"`))
			}
			check(path, filepath.Join(root, page))
		}
		if filepath.Ext(path) != ".md" {
			return nil
		}
		for _, m := range link.FindAllStringSubmatch(fenced.ReplaceAllString(text, ""), -1) {
			switch to := m[1]; {
			case strings.Contains(to, "://"), strings.HasPrefix(to, "mailto:"):
				// External links are not checked.
			case strings.HasPrefix(to, "#"):
				check(path, path+to)
			default:
				check(path, filepath.Join(filepath.Dir(path), to))
			}
		}
		return nil
	})
	if err != nil || found < 100 {
		t.Errorf("%d links found: %v", found, err)
	}
}

// isSkippedDir reports whether a directory is hidden, or holds build output, dependencies or test data.
func isSkippedDir(name string) bool {
	isHidden := strings.HasPrefix(name, ".") && len(name) > len("..") // The root of the walk is named "..".
	return isHidden || slices.Contains([]string{"bin", "dist", "testdata", "node_modules"}, name)
}

// places returns the anchors of a document: the explicit ones, and those that GitHub generates for its headings.
func places(text string) map[string]bool {
	all := map[string]bool{}
	for _, m := range anchor.FindAllStringSubmatch(text, -1) {
		all[m[1]] = true
	}
	for _, m := range heading.FindAllStringSubmatch(fenced.ReplaceAllString(text, ""), -1) {
		all[slug(m[1])] = true
	}
	return all
}

// slug returns the anchor that GitHub generates for a heading.
func slug(title string) string {
	title = linkWithText.ReplaceAllString(title, "$1")
	title = strings.ToLower(strings.TrimSpace(title))
	title = notInSlug.ReplaceAllString(title, "")
	return strings.ReplaceAll(title, " ", "-")
}
