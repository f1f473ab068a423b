package e2e

import (
	"encoding/json"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

// nextFormat is what a next release has to change for one more field of the state, the
// number of terms since its format level, which an existing entry changes. The steps are
// those in fsm/FORMATS.md, "Changing a format".
var nextFormat = []struct{ file, line, becomes string }{
	{"registry/level.go", "	NewestLevel = Level13\n",
		"	nextLevel = Level13 + 1\n	NewestLevel = nextLevel\n"},
	{"registry/state.go", "	Late       int64\n", "	Late       int64\n	Terms      int64 // from nextLevel on\n"},
	{"registry/state.go", "	codec.List(f, \"sessions\",",
		"	if f.Version >= nextLevel {\n		f.Int(&s.Terms)\n	}\n	codec.List(f, \"sessions\","},
	{"registry/replicas.go", "	r.state.Term, r.state.Leader = t.Term, t.Node\n",
		"	r.state.Term, r.state.Leader = t.Term, t.Node\n" +
			"	if r.state.Level >= nextLevel {\n		r.state.Terms++\n	}\n"},
}

// TestUpgrade_NextFormat upgrades this build to one that has one more field in its state,
// goes back, and upgrades again, as TestUpgrade_Rolling does with the release before.
func TestUpgrade_NextFormat(t *testing.T) {
	testutil.SkipUnlessLong(t)
	today, next := Binary(t), nextRelease(t)
	c := StartCluster(t, 3, ClusterOptions{Args: upgradeArgs})
	c.awaitLevel(registry.NewestLevel)
	l := startClusterLoad(t, c, upgradeRates())

	c.roll(next, "--format-level", strconv.Itoa(registry.NewestLevel))
	c.awaitLevel(registry.NewestLevel)
	c.roll(today)
	c.roll(next)
	c.awaitLevel(registry.NewestLevel + 1)

	for _, r := range c.replicas {
		c.mustPost(r, http.StatusOK, "/admin/snapshot", nil)
	}
	c.roll(next) // from snapshots with the new field
	c.tooOld(today)
	l.checkGuarantees(false)
}

// nextRelease builds this checkout with nextFormat.
func nextRelease(t *testing.T) string {
	t.Helper()
	root, err := moduleRoot()
	if err != nil {
		t.Fatal(err)
	}
	dir, changed := t.TempDir(), map[string]string{}
	for _, c := range nextFormat {
		path := filepath.Join(root, filepath.FromSlash(c.file))
		if changed[path] == "" {
			text, err := os.ReadFile(path)
			if err != nil {
				t.Fatal(err)
			}
			changed[path] = string(text)
		}
		if n := strings.Count(changed[path], c.line); n != 1 {
			t.Fatalf("%s has the line %q %d times, want it once: bring nextFormat up to date", c.file, c.line, n)
		}
		changed[path] = strings.Replace(changed[path], c.line, c.becomes, 1)
	}
	overlay := map[string]string{}
	for path, text := range changed {
		overlay[path] = filepath.Join(dir,
			strings.ReplaceAll(strings.TrimPrefix(path, root), string(filepath.Separator), "_"))
		if err := os.WriteFile(overlay[path], []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	file, binary := filepath.Join(dir, "overlay.json"), filepath.Join(dir, "kvctrld-next")
	text, err := json.Marshal(map[string]any{"Replace": overlay})
	if err == nil {
		err = os.WriteFile(file, text, 0o600)
	}
	if err == nil {
		err = goBuild(root, binary, "-overlay", file)
	}
	if err != nil {
		t.Fatalf("build the next release: %v", err)
	}
	return binary
}
