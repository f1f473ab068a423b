package lint

import (
	"path"
	"slices"
	"strings"
	"testing"
)

// kvctrld must be built on these packages.
func TestBinaryUsesRequiredPackages(t *testing.T) {
	used := packagesUsedBy(t, "cmd/kvctrld")
	for _, required := range []string{
		"github.com/gorilla/mux",
		"github.com/hashicorp/go-hclog",
		"github.com/hashicorp/raft",
		"github.com/hashicorp/raft-boltdb/v2",
		"github.com/pebbe/zmq4",
	} {
		if !slices.Contains(used, required) {
			t.Errorf("kvctrld does not use %s", required)
		}
	}
}

// packagesUsedBy returns a package of this module and what it imports, directly or through other packages of the
// module. Tests and blank imports do not count.
func packagesUsedBy(t *testing.T, root string) []string {
	t.Helper()
	files, err := goFiles()
	if err != nil {
		t.Fatal(err)
	}
	used := []string{path.Join(module, root)}
	for i := 0; i < len(used); i++ {
		for _, file := range files {
			if module+file.pkg != used[i] || strings.HasSuffix(file.name, "_test.go") {
				continue
			}
			for _, spec := range file.syntax.Imports {
				imported := strings.Trim(spec.Path.Value, `"`)
				if spec.Name.String() != "_" && !slices.Contains(used, imported) {
					used = append(used, imported)
				}
			}
		}
	}
	return used
}
