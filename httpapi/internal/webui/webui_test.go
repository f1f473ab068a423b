package webui

import (
	"path"
	"regexp"
	"strings"
	"testing"
	"unicode/utf8"
)

// The browser tests are in tests/e2e. These checks also run where Chromium is missing.
func TestModules_ImportWhatTheyUseAndWriteNoMarkup(t *testing.T) {
	imports := regexp.MustCompile(`(?m)^import \{([^}]*)\} from "([^"]+)"`)
	sources := modules()
	for _, name := range append(glob("*/*.js"), "main.js") {
		source := sources[name]
		body := imports.ReplaceAllString(source, "")
		for _, statement := range imports.FindAllStringSubmatch(source, -1) {
			from := statement[2]
			if strings.HasPrefix(from, ".") {
				from = path.Join(path.Dir(name), from)
			}
			if sources[from] == "" {
				t.Errorf("%s imports %s, which does not exist", name, from)
			}
			for identifier := range strings.FieldsSeq(strings.ReplaceAll(statement[1], ",", " ")) {
				if !regexp.MustCompile(`\b` + identifier + `\b`).MatchString(body) {
					t.Errorf("%s does not use its import %s", name, identifier)
				}
			}
		}
		if found := regexp.MustCompile(`(?i)(inner|outer|adjacent)HTML|https?://`).FindString(body); found != "" {
			t.Errorf("%s contains %q; want no markup from strings and no external resources", name, found)
		}
		for i, line := range strings.Split(source, "\n") {
			if utf8.RuneCountInString(line) > 120 {
				t.Errorf("%s:%d is wider than 120 columns", name, i+1)
			}
		}
	}
}
