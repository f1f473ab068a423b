package lint

import (
	"io/fs"
	"os"
	"regexp"
	"strings"
	"testing"
)

// TestManualHasNoEndlessLoops rejects the shell loops that wait for a condition, unless timeout runs them. A reader
// cannot tell such a loop from a slow step, and never sees why the condition fails.
func TestManualHasNoEndlessLoops(t *testing.T) {
	shellBlock := regexp.MustCompile("(?s)```(?:sh|bash|console)\n(.*?)```")
	loop := regexp.MustCompile(`(?m)(^|[;&|({"']|\bdo|^\$) *(until|while) .*$`)
	manual, blocks := os.DirFS("../../docs"), 0
	err := fs.WalkDir(manual, ".", func(page string, _ fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(page, ".md") {
			return err
		}
		text, err := fs.ReadFile(manual, page)
		for _, block := range shellBlock.FindAllSubmatch(text, -1) {
			blocks++
			for line := range strings.Lines(string(block[1])) {
				if loop.MatchString(line) && !strings.Contains(line, "timeout ") {
					t.Errorf("docs/%s has a loop without a time limit: %s", page, line)
				}
			}
		}
		return err
	})
	if err != nil || blocks == 0 {
		t.Fatalf("got %d blocks of commands and the error %v", blocks, err)
	}
}
