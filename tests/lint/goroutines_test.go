package lint

import (
	"go/ast"
	"slices"
	"strings"
	"testing"
)

// In these directories, a panic must not end the replica. cmd/kvctrld/internal/app/DESIGN.md explains the exceptions.
var (
	guardedDirs   = []string{"coordinator/", "routers/", "internal/replication/"}
	unguardedDirs = []string{
		"coordinator/internal/prefixstore/", "coordinator/outbox/", "coordinator/plane/", // These own damageable state.
		"coordinator/internal/plan/",       // Its driver guards each planner.
		"coordinator/relay/",               // It runs in the agent.
		"coordinator/internal/simulation/", // It must fail on any panic.
	}
)

func TestGuardedPackagesStartGoroutinesWithAGroup(t *testing.T) {
	eachFile(t, func(t *testing.T, pkg, name string, f *ast.File) {
		isBelow := func(dir string) bool { return strings.HasPrefix(pkg+"/", dir) }
		if strings.HasSuffix(name, "_test.go") || strings.HasSuffix(name, "snapshot_load.go") || // It is the FSM's.
			!slices.ContainsFunc(guardedDirs, isBelow) || slices.ContainsFunc(unguardedDirs, isBelow) {
			return
		}
		for n := range ast.Preorder(f) {
			_, isUnguarded := n.(*ast.GoStmt)
			if selector, ok := n.(*ast.SelectorExpr); ok {
				x, ok := selector.X.(*ast.Ident)
				isUnguarded = ok && (x.Name == "errgroup" || x.Name == "sync" && selector.Sel.Name == "WaitGroup")
			}
			if isUnguarded {
				t.Errorf("%s starts goroutines whose panics end the replica: use a panics.Group", name)
				return
			}
		}
	})
}
