// Package lint contains the project's rules as tests: which package may import which, that
// the pure packages stay pure, that files stay small, and that packages say what they are
// for.
package lint

import (
	"go/ast"
	"go/parser"
	"go/token"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"unicode/utf8"
)

const module = "github.com/kvctrl/kvctrl/"

// mayImport lists the packages of this module that each unit may import, apart from the utility groups.
// A unit is a directory with an entry here, and includes the subdirectories that have no entry of their own.
var mayImport = map[string][]string{
	// These two packages only compute, so pure packages may import them.
	"internal/encoding/codec":   {},
	"internal/encoding/msgpack": {},
	"lmcache":                   {"internal/encoding/msgpack"},
	"registry/index":            {},
	"registry": {"internal/encoding/codec", "registry/index",
		"internal/telemetry/limits"},
	"fsm": {"internal/encoding/codec", "lmcache", "registry"},
	"cluster": {"lmcache", "registry", "fsm", "cluster/internal/disk", "cluster/internal/members",
		"cluster/internal/partition", "cluster/internal/peer", "cluster/internal/raftnet"},
	// cluster/internal/partition distinguishes a network partition from quorum loss.
	"cluster/internal/partition": {},
	// cluster/internal/members decides who the members are.
	"cluster/internal/members": {"registry", "fsm", "cluster/internal/disk", "cluster/internal/peer"},
	// cluster/internal/peer is the port between replicas.
	"cluster/internal/peer": {"cluster/internal/disk", "cluster/internal/raftnet"},
	// cluster/internal/disk keeps what a replica must not lose.
	"cluster/internal/disk":      {"registry", "fsm", "cluster/internal/boltcheck"},
	"cluster/internal/boltcheck": {},
	// cluster/internal/raftnet carries raft's messages.
	"cluster/internal/raftnet": {},
	"backup":                   {"internal/encoding/codec", "registry", "fsm", "cluster", "httpapi/scrape"},
	"ingest":                   {"lmcache", "registry", "fsm", "cluster"},
	"executor":                 {"lmcache", "registry", "fsm", "cluster", "executor/lifecycle"},
	// executor/lifecycle is what the commands of all planes have in common.
	"executor/lifecycle": {"registry", "fsm", "cluster"},
	"httpapi/rest":       {"registry", "cluster"},
	"httpapi/scrape":     {},
	"httpapi/quick":      {"httpapi/access", "httpapi/rest"},
	"httpapi/access":     {},
	// httpapi/replica is what the REST servers of all planes have in common.
	"httpapi/replica": {"registry", "fsm", "cluster", "backup", "httpapi/access", "httpapi/quick", "httpapi/rest",
		"httpapi/scrape", "httpapi/internal/history", "httpapi/internal/webui"},
	"httpapi/internal/webui":   {},
	"httpapi/internal/history": {},
	// httpapi is one layer above the packages whose errors and counts it presents.
	"httpapi": {"lmcache", "registry", "fsm", "cluster", "ingest", "executor", "httpapi/access", "httpapi/rest",
		"httpapi/replica", "httpapi/scrape", "routers", "routers/query",
		"internal/telemetry/limits", "internal/limitreport"},
	// routers defines the types and interfaces through which both planes serve routers.
	"routers":          {},
	"routers/kvevents": {"internal/encoding/msgpack", "routers"},
	"routers/podmap":   {"lmcache", "httpapi/scrape", "routers"},
	"routers/publish": {"lmcache", "cluster", "httpapi/scrape", "routers", "routers/kvevents", "routers/podmap",
		"routers/publish/tree"},
	"routers/engines": {"httpapi/scrape", "routers", "routers/kvevents"},
	"routers/query": {"httpapi/access", "httpapi/rest", "httpapi/replica", "httpapi/scrape",
		"internal/encoding/msgpack", "routers", "routers/podmap"},
	// routers/publish/tree decides which chunks are published.
	"routers/publish/tree": {"internal/osutil", "routers"},
	// coordinator/internal/prompts is the way from a prompt to who has it, for port 9300 and for routers.
	"coordinator/internal/prompts": {"coordinator/chunks", "coordinator/directory", "coordinator/tokens", "routers",
		"coordinator/internal/prefixstore",
		"coordinator/internal/attached"},
	// coordinator/internal/prefixstore has the token IDs and parents of chunks, outside the replicated state.
	"coordinator/internal/prefixstore": {"internal/encoding/codec", "coordinator/blend"},
	// coordinator/chunks/internal/rows has the memory of the table of placements.
	"coordinator/chunks/internal/rows": {},
	// Neither plane imports the other.
	"coordinator/chunks": {"coordinator/chunks/internal/rows", "coordinator/internal/oldest",
		"internal/telemetry/limits"},
	"coordinator/blend": {},
	"coordinator/directory": {"registry", "coordinator/blend", "coordinator/chunks", "coordinator/tokens",
		"coordinator/internal/purge",
		"coordinator/internal/prefixstore",
		"internal/telemetry/limits", "coordinator/internal/attached"},
	"coordinator/tokens": {"lmcache"}, // for Python's hash, which servers of both planes use
	"coordinator/wire":   {"registry", "fsm", "coordinator/chunks", "coordinator/directory", "httpapi/rest"},
	"coordinator": {"internal/encoding/codec", "registry", "fsm", "coordinator/chunks", "coordinator/directory",
		"coordinator/internal/purge",
		"coordinator/internal/prefixstore"},
	"coordinator/api": {"registry", "fsm", "cluster", "coordinator", "coordinator/blend", "coordinator/chunks",
		"coordinator/internal/purge",
		"coordinator/internal/disks", "internal/diskscan",
		"coordinator/directory", "coordinator/internal/prompts", "coordinator/kafka", "coordinator/outbox",
		"coordinator/servers", "coordinator/tokens", "coordinator/wire", "executor/lifecycle", "httpapi/access",
		"httpapi/rest", "httpapi/replica", "httpapi/scrape", "routers", "routers/podmap", "routers/query",
		"coordinator/internal/prefixstore",
		"coordinator/internal/evict", "internal/l2policy",
		"internal/telemetry/limits", "internal/limitreport",
		"coordinator/internal/jobs"},
	"coordinator/outbox": {"fsm", "cluster", "coordinator", "coordinator/directory",
		"coordinator/internal/prefixstore"},
	"coordinator/kafka": {"cluster", "coordinator/directory", "coordinator/outbox", "coordinator/wire"},
	"coordinator/servers": {"registry", "fsm", "cluster", "executor/lifecycle", "coordinator", "coordinator/chunks",
		"coordinator/internal/purge", "internal/erasure",
		"coordinator/internal/prefixstore", "coordinator/directory", "coordinator/internal/jobs",
		"coordinator/internal/plan",
		"coordinator/internal/evict", "coordinator/internal/sampler", "internal/l2policy",
		"coordinator/internal/attached"},
	// coordinator/internal/plan separates decisions from I/O, and coordinator/internal/jobs has the planners of jobs.
	"coordinator/internal/plan": {"coordinator/chunks", "coordinator/directory",
		"internal/erasure",
		"registry"},
	"coordinator/internal/jobs": {"registry", "coordinator", "coordinator/chunks", "coordinator/directory",
		"coordinator/internal/purge", "coordinator/internal/keybatch", "internal/erasure",
		"coordinator/internal/plan", "coordinator/internal/prefixstore"},
	"internal/l2policy":           {},
	"coordinator/internal/oldest": {},
	"coordinator/internal/evict": {"registry", "coordinator", "coordinator/chunks", "coordinator/directory",
		"coordinator/internal/oldest", "coordinator/internal/prefixstore", "internal/l2policy",
		"coordinator/internal/plan", "coordinator/internal/jobs"},
	"coordinator/internal/l1repair": {"registry", "coordinator", "coordinator/chunks", "coordinator/directory",
		"coordinator/internal/keybatch", "coordinator/internal/plan", "coordinator/internal/prefixstore"},
	"coordinator/internal/purge":    {"coordinator/chunks"},
	"internal/erasure":              {},
	"internal/formatlevel":          {},
	"coordinator/internal/keybatch": {"coordinator", "coordinator/chunks", "coordinator/directory"},
	"coordinator/internal/disks": {"registry", "fsm", "coordinator", "coordinator/chunks", "coordinator/directory",
		"internal/diskscan"},
	"internal/diskscan":            {"coordinator/chunks"},
	"coordinator/internal/sampler": {},
	"coordinator/liveness":         {"registry", "cluster", "coordinator", "coordinator/directory"},
	"coordinator/lmckpt":           {"fsm", "cluster", "coordinator", "coordinator/chunks", "coordinator/directory"},
	"coordinator/heal": {"internal/encoding/codec", "registry", "cluster", "coordinator", "coordinator/chunks",
		"coordinator/internal/disks",
		"coordinator/internal/prefixstore", "coordinator/directory", "coordinator/servers",
		"coordinator/internal/keybatch", "coordinator/internal/l1repair", "coordinator/internal/plan"},
	"coordinator/relay": {"httpapi/rest", "httpapi/scrape"},
	"coordinator/feed": {"registry", "coordinator/chunks", "coordinator/directory", "coordinator/internal/prompts",
		"coordinator/internal/prefixstore", "coordinator/tokens", "routers",
		"coordinator/internal/attached"},
	// internal/app connects the parts of a replica.
	"internal/app": {"registry", "fsm", "cluster", "backup", "ingest", "executor", "httpapi", "httpapi/access",
		"internal/erasure",
		"httpapi/rest", "internal/hitmeter", "internal/routehealth",
		"httpapi/replica", "coordinator", "coordinator/api", "coordinator/chunks", "coordinator/directory",
		"coordinator/feed", "coordinator/heal", "coordinator/kafka", "coordinator/liveness", "coordinator/lmckpt",
		"coordinator/outbox", "coordinator/servers", "coordinator/tokens", "routers", "routers/engines",
		"routers/podmap", "routers/publish", "routers/query"},
	"cmd": {"registry", "fsm", "cluster", "backup", "executor", "httpapi", "httpapi/replica", "coordinator",
		"coordinator/api", "coordinator/directory", "coordinator/relay", "coordinator/servers", "coordinator/tokens",
		"internal/app", "internal/diskscan", "internal/l2policy", "internal/sim"},

	"internal/routehealth": {"httpapi/replica", "httpapi/scrape", "routers/engines", "routers/podmap",
		"routers/publish"},
	"internal/hitmeter": {"coordinator/chunks", "coordinator/directory", "coordinator/tokens"},
	"internal/limitreport": {"httpapi/replica", "httpapi/scrape",
		"internal/telemetry/limits"},
	"coordinator/internal/attached": {"coordinator/chunks"},
	"internal/telemetry/limits":     {},
	"internal/leaderrpc":            {"registry", "cluster"},
	"internal/encoding":             {},
	"internal/netutil":              {},
	"internal/osutil":               {},
	"internal/prompt":               {"lmcache", "registry"},
	"internal/syncutil":             {},
	"internal/telemetry":            {},
	// The simulators are used by the simulate and bench commands, and by tests.
	"internal/sim": {"lmcache", "registry", "coordinator/chunks", "coordinator/tokens", "routers/kvevents",
		"internal/sim/mpmodel"},
	"internal/sim/mpmodel": {"coordinator/chunks", "coordinator/tokens"},
	// No unit may import internal/testutil, so test support cannot reach the product.
	"internal/testutil": {"lmcache", "registry", "fsm", "cluster", "internal/sim"},
}

// utilityGroups are the units that every package may import, unless the package is pure.
var utilityGroups = []string{"internal/encoding", "internal/encoding/codec", "internal/encoding/msgpack",
	"internal/leaderrpc", "internal/netutil", "internal/osutil", "internal/prompt", "internal/syncutil",
	"internal/telemetry"}

// pure are the packages that only compute.
var pure = []string{"internal/telemetry/limits", "coordinator/internal/attached",
	"internal/encoding/codec", "internal/encoding/msgpack", "routers/kvevents", "routers/publish/tree",
	"lmcache", "registry", "registry/index", "coordinator/blend", "coordinator/chunks",
	"coordinator/chunks/internal/rows", "coordinator/directory", "coordinator/tokens", "internal/sim/mpmodel",
	"coordinator/internal/evict", "coordinator/internal/l1repair", "coordinator/internal/oldest", "internal/l2policy"}

// impure are the packages whose import would give a pure package access to a clock, a disk,
// a network, random numbers or a log.
var impure = []string{"os", "net", "net/http", "syscall", "math/rand", "math/rand/v2", "crypto/rand", "log", "log/slog",
	"context", "os/exec", "io/ioutil"}

// clockFuncs are the functions of package time that read the clock or wait.
var clockFuncs = []string{"Now", "Since", "Until", "Sleep", "After", "NewTimer", "NewTicker", "Tick", "AfterFunc"}

// TestImportsPointOneWay fails if a package imports one that is not in its list.
func TestImportsPointOneWay(t *testing.T) {
	eachFile(t, func(t *testing.T, unit, name string, f *ast.File) {
		if strings.HasSuffix(name, "_test.go") {
			return // Tests may import any package.
		}
		allowed := mayImport[unit]
		for _, imp := range f.Imports {
			p, err := strconv.Unquote(imp.Path.Value)
			if err != nil {
				t.Fatal(err)
			}
			target, inModule := strings.CutPrefix(p, module)
			if !inModule {
				continue
			}
			targetUnit := unitOf(target)
			switch {
			case targetUnit == unit, target == "internal/formatlevel":
			case slices.Contains(allowed, targetUnit):
			case slices.Contains(utilityGroups, targetUnit) && !slices.Contains(pure, unit):
			default:
				t.Errorf("%s: %s may not import %s; allowed are %q", name, unit, target, allowed)
			}
		}
	})
}

// TestPurePackagesStayPure fails if a pure package could read a clock, wait, use random
// numbers or start a goroutine.
func TestPurePackagesStayPure(t *testing.T) {
	eachFile(t, func(t *testing.T, unit, name string, f *ast.File) {
		if strings.HasSuffix(name, "_test.go") || !slices.Contains(pure, unit) {
			return
		}
		for _, imp := range f.Imports {
			p, err := strconv.Unquote(imp.Path.Value)
			if err != nil {
				t.Fatal(err)
			}
			if slices.Contains(impure, p) {
				t.Errorf("%s: a pure package imports %q", name, p)
			}
		}
		ast.Inspect(f, func(n ast.Node) bool {
			switch n := n.(type) {
			case *ast.GoStmt:
				t.Errorf("%s: a pure package starts a goroutine", name)
			case *ast.SelectorExpr:
				if x, ok := n.X.(*ast.Ident); ok && x.Name == "time" && slices.Contains(clockFuncs, n.Sel.Name) {
					t.Errorf("%s: a pure package calls time.%s", name, n.Sel.Name)
				}
			}
			return true
		})
	})
}

// TestFilesStaySmall fails if a file has grown beyond one concept, or a line beyond the width of a page.
func TestFilesStaySmall(t *testing.T) {
	const maxLines, maxWidth = 600, 120
	eachFile(t, func(t *testing.T, _, name string, f *ast.File) {
		b, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		if n := strings.Count(string(b), "\n"); n > maxLines && !strings.HasSuffix(name, "_test.go") {
			t.Errorf("%s has %d lines, more than %d: split it by concept", name, n, maxLines)
		}
		for i, line := range strings.Split(string(b), "\n") {
			text := strings.TrimLeft(line, "\t")
			if n := 4*(len(line)-len(text)) + utf8.RuneCountInString(text); n > maxWidth {
				t.Errorf("%s:%d is %d characters wide with tabs of 4, more than %d", name, i+1, n, maxWidth)
			}
		}
	})
}

// TestEveryPackageHasADoc fails if a package does not say what it is for.
func TestEveryPackageHasADoc(t *testing.T) {
	documented := map[string]bool{}
	eachFile(t, func(t *testing.T, _, name string, f *ast.File) {
		dir := path.Dir(filepath.ToSlash(name))
		if f.Doc != nil && len(f.Doc.Text()) > 60 {
			documented[dir] = true
		} else if _, seen := documented[dir]; !seen {
			documented[dir] = false
		}
	})
	for dir, ok := range documented {
		if !ok {
			t.Errorf("%s has no package comment of more than 60 characters", dir)
		}
	}
}

// eachFile parses every Go file in the repository and calls f with its unit.
func eachFile(t *testing.T, f func(t *testing.T, unit, name string, file *ast.File)) {
	t.Helper()
	root := filepath.Join("..", "..", "..")
	files := 0
	err := filepath.WalkDir(root, func(name string, d os.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if d.IsDir() && name != root &&
			(strings.HasPrefix(d.Name(), ".") || d.Name() == "testdata" || d.Name() == "bin") {
			return filepath.SkipDir
		}
		if _, err := os.Stat(filepath.Join(name, "go.mod")); err == nil && name != root {
			return filepath.SkipDir // a module of its own
		}
		if d.IsDir() || !strings.HasSuffix(name, ".go") {
			return nil
		}
		parsed, err := parser.ParseFile(token.NewFileSet(), name, nil, parser.ParseComments)
		if err != nil {
			return err
		}
		rel, err := filepath.Rel(root, name)
		if err != nil {
			return err
		}
		files++
		f(t, unitOf(path.Dir(filepath.ToSlash(rel))), name, parsed)
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	if files == 0 {
		t.Fatal("no Go file found: the test looks in the wrong place")
	}
}

// unitOf returns the nearest directory at or above dir that has an entry in mayImport.
// A directory without one belongs to its top-level directory.
func unitOf(dir string) string {
	for {
		_, listed := mayImport[dir]
		if listed || !strings.Contains(dir, "/") {
			return dir
		}
		dir = path.Dir(dir)
	}
}
