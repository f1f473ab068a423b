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

// curlOptions are long options that curl 7.81 has, which is the version in Ubuntu 22.04. Before you add one, look up in
// curl's manual when it appeared. For example, --json needs 7.82.
var curlOptions = strings.Fields(`--cacert --cert --connect-timeout --data --data-binary --fail --fail-with-body
	--header --key --location --max-time --oauth2-bearer --output --retry --retry-all-errors --retry-connrefused
	--retry-delay --retry-max-time --show-error --silent`)

var (
	// curlCommand ends at a pipe, a separator, or the end of a substitution or of inline code.
	curlCommand = regexp.MustCompile(`\bcurl (?:[^'"|;&)\x60\n]|'[^']*'|"(?:[^"\\]|\\.)*")*`)
	quotedWord  = regexp.MustCompile(`'[^']*'|"(?:[^"\\]|\\.)*"`)
)

// unknownCurlOptions returns the long options of all curl commands in a text that are not among curlOptions.
func unknownCurlOptions(text string) (unknown []string) {
	for _, command := range curlCommand.FindAllString(strings.ReplaceAll(text, "\\\n", " "), -1) {
		for word := range strings.FieldsSeq(quotedWord.ReplaceAllString(command, "")) {
			if strings.HasPrefix(word, "--") && !slices.Contains(curlOptions, word) {
				unknown = append(unknown, word)
			}
		}
	}
	return unknown
}

func TestUnknownCurlOptions(t *testing.T) {
	for text, want := range map[string]string{
		"curl --retry 5 $N1 -H 'a; b' \\\n  --json '{}'\n":         "--json",
		`curl -d "{\"a\": \"--b\"}" --variable c | kvctrld --json`: "--variable",
		"Run `curl -s $N1`, or `kvctrld status --json`.":           "",
	} {
		if got := strings.Join(unknownCurlOptions(text), " "); got != want {
			t.Errorf("%s: got %q, want %q", text, got, want)
		}
	}
}

// The commands of the manual, and the scripts that users run, work with the oldest curl of a supported system.
func TestCurl_OptionsExistInUbuntu2204(t *testing.T) {
	for _, top := range []string{"README.md", "clients/python/README.md", "deploy", "docs", "scripts"} {
		err := filepath.WalkDir(filepath.Join("..", "..", top), func(path string, _ fs.DirEntry, err error) error {
			if err != nil || !slices.Contains(texts, filepath.Ext(path)) {
				return err
			}
			text, err := os.ReadFile(path)
			for _, option := range unknownCurlOptions(string(text)) {
				t.Errorf("%s: curl 7.81 is not known to have %s", path, option)
			}
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
	}
}
