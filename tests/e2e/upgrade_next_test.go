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

// nextFormat is a patch that turns this checkout into a hypothetical next release. It adds a format level and one field
// of the state, Terms, which counts the Raft terms since that level. It follows the steps in fsm/FORMATS.md,
// "Changing a format".
var nextFormat = []struct{ file, line, becomes string }{
	{ // Add the level.
		file:    "registry/level.go",
		line:    "\tNewestLevel = Level14\n",
		becomes: "\tnextLevel = Level14 + 1\n\tNewestLevel = nextLevel\n",
	},
	{ // Add the field.
		file:    "registry/state.go",
		line:    "\tLate       int64\n",
		becomes: "\tLate       int64\n\tTerms      int64 // from nextLevel on\n",
	},
	{ // Encode the field from the new level on.
		file:    "registry/state.go",
		line:    "\tcodec.List(f, \"sessions\",",
		becomes: "\tif f.Version >= nextLevel {\n\t\tf.Int(&s.Terms)\n\t}\n\tcodec.List(f, \"sessions\",",
	},
	{ // Update the field when an existing kind of entry is applied.
		file:    "registry/replicas.go",
		line:    "\tr.state.Term = t.Term\n",
		becomes: "\tr.state.Term = t.Term\n\tif r.state.Level >= nextLevel {\n\t\tr.state.Terms++\n\t}\n",
	},
}

// TestUpgrade_NextFormat upgrades this build to one that has one more field in its state,
// rolls back, and upgrades again, as TestUpgrade_PreviousRelease does.
func TestUpgrade_NextFormat(t *testing.T) {
	testutil.SkipUnlessLong(t)
	today, next := Binary(t), nextRelease(t)
	c := StartCluster(t, 3, ClusterOptions{Args: upgradeArgs, UnsafeCommands: true})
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

// nextRelease builds this checkout with nextFormat applied as an overlay, and returns the path of the binary.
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
		err = runBuild(goBuild(root, binary, "-overlay", file))
	}
	if err != nil {
		t.Fatalf("build the next release: %v", err)
	}
	return binary
}
