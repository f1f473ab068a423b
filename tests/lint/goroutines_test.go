package lint

import (
	"go/ast"
	"strings"
	"testing"
)

// In these directories, a panic must not end the replica. cmd/kvctrld/internal/app/DESIGN.md explains the exceptions.
var (
	guardedDirs = []string{
		"coordinator", "internal/routers", "httpapi/query", "cluster/leaderrpc", "cluster/memberlist", "fsm/statecheck",
	}
	unguardedDirs = []string{
		"coordinator/prefixstore", "coordinator/outbox", // These own damageable state.
		"coordinator/plan",                                  // Its driver guards each planner.
		"coordinator/agent", "coordinator/storage/diskscan", // These run in the agent.
		"coordinator/simulation", // It must fail on any panic.
	}
)

func TestGuardedPackagesStartGoroutinesWithAGroup(t *testing.T) {
	eachFile(t, func(t *testing.T, pkg, name string, f *ast.File) {
		// Package coordinator itself runs the outbox, which owns damageable state.
		if !isBelow(pkg, guardedDirs...) || isBelow(pkg, unguardedDirs...) || pkg == "coordinator" {
			return
		}
		// Loading a snapshot is part of the state machine, which is not guarded.
		if strings.HasSuffix(name, "_test.go") || strings.HasSuffix(name, "snapshot_load.go") {
			return
		}
		for n := range ast.Preorder(f) {
			if startsUnguardedGoroutine(n) {
				t.Errorf("%s starts goroutines whose panics end the replica: use a panics.Group", name)
				return
			}
		}
	})
}

// startsUnguardedGoroutine reports whether n is a go statement, or a use of errgroup or sync.WaitGroup.
func startsUnguardedGoroutine(n ast.Node) bool {
	switch n := n.(type) {
	case *ast.GoStmt:
		return true
	case *ast.SelectorExpr:
		pkg, ok := n.X.(*ast.Ident)
		if !ok {
			return false
		}
		isWaitGroup := pkg.Name == "sync" && n.Sel.Name == "WaitGroup"
		return isWaitGroup || pkg.Name == "errgroup"
	}
	return false
}
