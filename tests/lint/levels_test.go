package lint

import (
	"go/ast"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// replayDirs are the directories whose code replays old logs and snapshots. All other code runs at registry.BaseLevel
// or above.
var replayDirs = []string{"registry", "fsm", "cluster", "coordinator/mpfsm", "coordinator/directory"}

func TestOnlyReplayNamesOldFormatLevels(t *testing.T) {
	oldLevel := regexp.MustCompile(`^Level([1-9]|1[0-2])$`)
	eachFile(t, func(t *testing.T, pkg, name string, f *ast.File) {
		if strings.HasSuffix(name, "_test.go") || isBelow(pkg, slices.Concat(replayDirs, testSupport)...) {
			return
		}
		for n := range ast.Preorder(f) {
			selector, ok := n.(*ast.SelectorExpr)
			if !ok || !oldLevel.MatchString(selector.Sel.Name) {
				continue
			}
			if x, ok := selector.X.(*ast.Ident); ok && x.Name == "registry" {
				t.Errorf("%s names registry.%s, but no replica serves at that level", name, selector.Sel.Name)
			}
		}
	})
}
