package pluginwire

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

const pluginSource = "../../../clients/lmcache-plugin/src/kvctrl_lmcache"

// The plugin raises every phrase, and exactly the statements that do so follow a comment that warns against rewording.
func TestPhrases_AreRaisedByThePlugin(t *testing.T) {
	const warning = "# kvctrl matches "
	phrases := []string{PhraseNoRoom, PhraseTransferUnfinished, PhrasePeerSilent, PhraseClearUnfinished,
		PhraseIncompatible, PhraseCachePaused, PhraseFenced}
	files, err := filepath.Glob(filepath.Join(pluginSource, "*", "*.py"))
	if err != nil {
		t.Fatal(err)
	}
	raised := map[string]bool{}
	for _, file := range files {
		source, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		previous := ""
		for i, line := range strings.Split(string(source), "\n") {
			line = strings.TrimSpace(line)
			found := slices.IndexFunc(phrases, func(phrase string) bool { return strings.Contains(line, phrase) })
			// An exception class can give itself its text.
			makesError := strings.HasPrefix(line, "raise ") || strings.HasPrefix(line, "super().__init__(")
			switch {
			case found >= 0 && makesError:
				raised[phrases[found]] = true
				if want := warning + `"` + phrases[found] + `"`; !strings.HasPrefix(previous, want) {
					t.Errorf("%s:%d: want a comment above that begins with %s", file, i+1, want)
				}
			case strings.HasPrefix(previous, warning):
				t.Errorf("%s:%d: got %s, want an error with one of the phrases %q", file, i+1, line, phrases)
			}
			previous = line
		}
	}
	for _, phrase := range phrases {
		if !raised[phrase] {
			t.Errorf("the plugin raises no error with %q", phrase)
		}
	}
}

func TestCurrent_IsAnnouncedByThePlugin(t *testing.T) {
	source, err := os.ReadFile(filepath.Join(pluginSource, "_repairs.py"))
	if err != nil {
		t.Fatal(err)
	}
	if want := fmt.Sprintf("\nPROTOCOL = %d\n", Current); !strings.Contains(string(source), want) {
		t.Errorf("_repairs.py lacks the line %q", want)
	}
}
