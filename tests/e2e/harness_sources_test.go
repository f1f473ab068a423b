package e2e

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
)

// trackSources makes the sources of kvctrld an input of the calling test. Go's test cache sees the packages that a test
// imports and the files that it opens or stats, but not what a subprocess compiles. Without this, go test would reuse
// an earlier result after a change to the program.
func trackSources(root string) error {
	paths, err := sources(root)
	if err != nil {
		return err
	}
	for _, path := range paths {
		if _, err := os.Stat(path); err != nil {
			return err
		}
	}
	return nil
}

// sources returns the files of this module that kvctrld is built from. It includes their directories, whose
// modification time changes when a file is added.
func sources(root string) ([]string, error) {
	var stderr bytes.Buffer
	cmd := exec.Command("go", "list", "-deps", "-json=Dir,Module,GoFiles,CgoFiles,SFiles,EmbedFiles", "./cmd/kvctrld")
	cmd.Dir, cmd.Stderr = root, &stderr
	out, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("go list: %w\n%s", err, &stderr)
	}
	paths := []string{filepath.Join(root, "go.mod")}
	for packages := json.NewDecoder(bytes.NewReader(out)); packages.More(); {
		var pkg struct {
			Dir                                   string
			Module                                struct{ Main bool }
			GoFiles, CgoFiles, SFiles, EmbedFiles []string
		}
		if err := packages.Decode(&pkg); err != nil {
			return nil, fmt.Errorf("go list: %w", err)
		}
		if !pkg.Module.Main { // go.mod determines the other modules.
			continue
		}
		for _, name := range slices.Concat(pkg.GoFiles, pkg.CgoFiles, pkg.SFiles, pkg.EmbedFiles) {
			path := filepath.Join(pkg.Dir, name)
			paths = append(paths, path, filepath.Dir(path))
		}
	}
	slices.Sort(paths)
	return slices.Compact(paths), nil
}
