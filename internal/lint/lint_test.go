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
	"strconv"
	"strings"
	"testing"
	"unicode/utf8"
)

const module = "github.com/kvctrl/kvctrl/"

// mayImport lists which of our top-level packages each of them may import. internal/
// contains helpers without domain meaning and is open to all but the pure packages.
var mayImport = map[string][]string{
	// internal/codec and internal/msgpack only compute, so pure packages may import them.
	"internal/codec":   {},
	"internal/msgpack": {},
	"lmcache":          {"internal/msgpack"},
	"registry/index":   {},
	"registry":         {"internal/codec", "registry/index"},
	"fsm":              {"internal/codec", "lmcache", "registry"},
	"cluster": {"lmcache", "registry", "fsm", "cluster/internal/disk", "cluster/internal/members",
		"cluster/internal/peer", "cluster/internal/raftnet"},
	// cluster/internal/members decides who the members are.
	"cluster/internal/members": {"registry", "fsm", "cluster/internal/disk", "cluster/internal/peer"},
	// cluster/internal/peer is the port between replicas.
	"cluster/internal/peer": {"cluster/internal/disk", "cluster/internal/raftnet"},
	// cluster/internal/disk keeps what a replica must not lose.
	"cluster/internal/disk": {"registry", "fsm"},
	// cluster/internal/raftnet carries raft's messages.
	"cluster/internal/raftnet": {},
	"backup":                   {"internal/codec", "registry", "fsm", "cluster", "httpapi/scrape"},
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
		"httpapi/scrape"},
	// httpapi is one layer above the packages whose errors and counts it presents.
	"httpapi": {"lmcache", "registry", "fsm", "cluster", "ingest", "executor", "httpapi/access", "httpapi/rest",
		"httpapi/replica", "httpapi/scrape", "routers", "routers/query"},
	// routers has the words of both planes for what routers ask and hear.
	"routers":          {},
	"routers/kvevents": {"internal/msgpack", "routers"},
	"routers/podmap":   {"lmcache", "httpapi/scrape", "routers"},
	"routers/publish": {"lmcache", "cluster", "httpapi/scrape", "routers", "routers/kvevents", "routers/podmap",
		"routers/publish/tree"},
	"routers/engines": {"httpapi/scrape", "routers", "routers/kvevents"},
	"routers/query": {"httpapi/access", "httpapi/rest", "httpapi/replica", "httpapi/scrape", "internal/msgpack",
		"routers", "routers/podmap"},
	// routers/publish/tree decides which chunks are published.
	"routers/publish/tree": {"routers"},
	// coordinator/internal/prompts is the way from a prompt to who has it, for port 9300 and for routers.
	"coordinator/internal/prompts": {"coordinator/chunks", "coordinator/directory", "coordinator/tokens"},
	// coordinator/internal/prefixstore has the token IDs and parents of chunks, outside the replicated state.
	"coordinator/internal/prefixstore": {"internal/codec", "coordinator/blend"},
	// coordinator/chunks/internal/rows has the memory of the table of placements.
	"coordinator/chunks/internal/rows": {},
	// Neither plane imports the other.
	"coordinator/chunks": {"coordinator/chunks/internal/rows"},
	"coordinator/blend":  {},
	"coordinator/directory": {"registry", "coordinator/blend", "coordinator/chunks", "coordinator/tokens",
		"coordinator/internal/prefixstore"},
	"coordinator/tokens": {"lmcache"}, // for Python's hash, which servers of both planes use
	"coordinator/wire":   {"registry", "fsm", "coordinator/chunks", "coordinator/directory", "httpapi/rest"},
	"coordinator":        {"internal/codec", "registry", "fsm", "coordinator/chunks", "coordinator/directory"},
	"coordinator/api": {"registry", "fsm", "cluster", "coordinator", "coordinator/blend", "coordinator/chunks",
		"coordinator/directory", "coordinator/internal/prompts", "coordinator/kafka", "coordinator/outbox",
		"coordinator/servers", "coordinator/tokens", "coordinator/wire", "executor/lifecycle", "httpapi/access",
		"httpapi/rest", "httpapi/replica", "httpapi/scrape", "routers", "routers/query",
		"coordinator/internal/prefixstore"},
	"coordinator/outbox": {"fsm", "cluster", "coordinator", "coordinator/directory"},
	"coordinator/kafka":  {"cluster", "coordinator/directory", "coordinator/outbox", "coordinator/wire"},
	"coordinator/servers": {"registry", "fsm", "cluster", "executor/lifecycle", "coordinator", "coordinator/chunks",
		"coordinator/directory"},
	"coordinator/liveness": {"registry", "cluster", "coordinator", "coordinator/directory"},
	"coordinator/lmckpt":   {"fsm", "cluster", "coordinator", "coordinator/chunks", "coordinator/directory"},
	"coordinator/heal": {"internal/codec", "cluster", "coordinator", "coordinator/chunks", "coordinator/directory",
		"coordinator/servers"},
	"coordinator/relay": {"httpapi/rest", "httpapi/scrape"},
	"coordinator/feed": {"registry", "coordinator/chunks", "coordinator/directory", "coordinator/internal/prompts",
		"coordinator/internal/prefixstore", "coordinator/tokens", "routers"},
	// internal/app connects the parts of a replica.
	"internal/app": {"registry", "fsm", "cluster", "backup", "ingest", "executor", "httpapi", "httpapi/access",
		"httpapi/replica", "coordinator", "coordinator/api", "coordinator/chunks", "coordinator/directory",
		"coordinator/feed", "coordinator/heal", "coordinator/kafka", "coordinator/liveness", "coordinator/lmckpt",
		"coordinator/outbox", "coordinator/servers", "coordinator/tokens", "routers", "routers/engines",
		"routers/podmap", "routers/publish", "routers/query"},
	"cmd": {"registry", "fsm", "cluster", "backup", "executor", "httpapi", "httpapi/replica", "coordinator",
		"coordinator/api", "coordinator/directory", "coordinator/relay", "coordinator/servers", "coordinator/tokens",
		"internal/app"},
}

// pure are the packages that only compute.
var pure = []string{"internal/codec", "internal/msgpack", "routers/kvevents", "routers/publish/tree", "lmcache",
	"registry", "registry/index", "coordinator/blend", "coordinator/chunks", "coordinator/chunks/internal/rows",
	"coordinator/directory", "coordinator/tokens"}

// impure are the packages whose import would give a pure package access to a clock, a disk,
// a network, random numbers or a log.
var impure = []string{"os", "net", "net/http", "syscall", "math/rand", "math/rand/v2", "crypto/rand", "log", "log/slog",
	"context", "os/exec", "io/ioutil"}

// TestImportsPointOneWay fails if a package imports one that is not in its list.
func TestImportsPointOneWay(t *testing.T) {
	eachFile(t, func(t *testing.T, room, name string, f *ast.File) {
		if strings.HasSuffix(name, "_test.go") {
			return // tests may stand anywhere: a replica is tested whole
		}
		allowed, ours := mayImport[room]
		for _, imp := range f.Imports {
			p, err := strconv.Unquote(imp.Path.Value)
			if err != nil {
				t.Fatal(err)
			}
			target, within := strings.CutPrefix(p, module)
			if !within {
				continue
			}
			targetRoom := roomOf(target)
			switch {
			case targetRoom == room:
			case targetRoom == "internal":
				if contains(pure, room) {
					t.Errorf("%s: a pure room imports %s", name, target)
				}
			case room == "internal" &&
				!contains([]string{"cmd", "httpapi", "httpapi/rest", "ingest", "executor"}, targetRoom):
			case ours && contains(allowed, targetRoom):
			default:
				t.Errorf("%s: %s may not import %s; allowed are %q", name, room, target, allowed)
			}
		}
	})
}

// TestPureRoomsStayPure fails if a pure package could read a clock, wait, use random
// numbers or start a goroutine.
func TestPureRoomsStayPure(t *testing.T) {
	eachFile(t, func(t *testing.T, room, name string, f *ast.File) {
		if strings.HasSuffix(name, "_test.go") || !contains(pure, room) {
			return
		}
		for _, imp := range f.Imports {
			p, err := strconv.Unquote(imp.Path.Value)
			if err != nil {
				t.Fatal(err)
			}
			if contains(impure, p) {
				t.Errorf("%s: a pure room imports %q", name, p)
			}
		}
		ast.Inspect(f, func(n ast.Node) bool {
			switch n := n.(type) {
			case *ast.GoStmt:
				t.Errorf("%s: a pure room starts a goroutine", name)
			case *ast.SelectorExpr:
				if x, ok := n.X.(*ast.Ident); ok && x.Name == "time" && contains([]string{"Now", "Since", "Until",
					"Sleep", "After", "NewTimer", "NewTicker", "Tick", "AfterFunc"}, n.Sel.Name) {
					t.Errorf("%s: a pure room calls time.%s", name, n.Sel.Name)
				}
			}
			return true
		})
	})
}

// TestFilesStaySmall fails if a file has grown beyond one concept, or a line beyond the width of a page.
func TestFilesStaySmall(t *testing.T) {
	const most, widest = 600, 120
	eachFile(t, func(t *testing.T, _, name string, f *ast.File) {
		b, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		if n := strings.Count(string(b), "\n"); n > most && !strings.HasSuffix(name, "_test.go") {
			t.Errorf("%s has %d lines, more than %d: split it by concept", name, n, most)
		}
		for i, line := range strings.Split(string(b), "\n") {
			text := strings.TrimLeft(line, "\t")
			if n := 4*(len(line)-len(text)) + utf8.RuneCountInString(text); n > widest {
				t.Errorf("%s:%d is %d characters wide with tabs of 4, more than %d", name, i+1, n, widest)
			}
		}
	})
}

// TestEveryRoomHasADoc fails if a package does not say what it is for.
func TestEveryRoomHasADoc(t *testing.T) {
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

// eachFile parses every Go file in the repository and calls f with its package.
func eachFile(t *testing.T, f func(t *testing.T, room, name string, file *ast.File)) {
	t.Helper()
	root := filepath.Join("..", "..")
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
		f(t, roomOf(path.Dir(filepath.ToSlash(rel))), name, parsed)
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	if files == 0 {
		t.Fatal("no Go file found: the test looks in the wrong place")
	}
}

// roomOf maps a directory to its top-level package.
func roomOf(dir string) string {
	if _, ok := mayImport[dir]; ok {
		return dir
	}
	first, _, _ := strings.Cut(dir, "/")
	return first
}

func contains(list []string, s string) bool {
	for _, x := range list {
		if x == s {
			return true
		}
	}
	return false
}
