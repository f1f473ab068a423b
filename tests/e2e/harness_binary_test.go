package e2e

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"testing"
)

// built is the binary of this test process.
var built struct {
	once sync.Once
	dir  string
	path string
	err  error
}

// Run runs the tests and removes the binary afterwards. For TestMain.
func Run(m *testing.M) int {
	code := m.Run()
	if built.dir != "" {
		if err := os.RemoveAll(built.dir); err != nil {
			fmt.Fprintln(os.Stderr, "remove the built binary:", err)
			return 1
		}
	}
	return code
}

// Binary builds cmd/kvctrld, once for all tests of the process and with the race
// detector when the tests have it, and returns the path.
func Binary(t testing.TB) string {
	t.Helper()
	built.once.Do(build)
	if built.err != nil {
		t.Fatalf("build kvctrld: %v", built.err)
	}
	return built.path
}

func build() {
	root, err := moduleRoot()
	if err != nil {
		built.err = err
		return
	}
	built.err = trackSources(root)
	if built.err != nil {
		return
	}
	built.dir, built.err = os.MkdirTemp("", "kvctrl-e2e-")
	if built.err != nil {
		return
	}
	path := filepath.Join(built.dir, "kvctrld")
	flags := []string{"-ldflags=-w"} // Debug information takes much of the linker's time.
	if raceEnabled {
		flags = append(flags, "-race")
	}
	built.err = runBuild(goBuild(root, path, flags...))
	if built.err == nil {
		built.path = path
	}
}

// goBuild returns the command that builds the kvctrld of a source tree.
func goBuild(root, path string, flags ...string) *exec.Cmd {
	cmd := exec.Command("go", append(append([]string{"build", "-o", path}, flags...), "./cmd/kvctrld")...)
	cmd.Dir = root
	cmd.Env = append(os.Environ(), "GOGC=400") // The compiler otherwise spends much of its time collecting garbage.
	return cmd
}

// runBuild runs a command, and includes its output in the error.
func runBuild(cmd *exec.Cmd) error {
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%w\n%s", err, out)
	}
	return nil
}

// moduleRoot returns the nearest parent directory with a go.mod.
func moduleRoot() (string, error) {
	dir, err := os.Getwd()
	if err != nil {
		return "", err
	}
	for {
		_, err := os.Stat(filepath.Join(dir, "go.mod"))
		if err == nil {
			return dir, nil
		}
		parent := filepath.Dir(dir)
		if !errors.Is(err, os.ErrNotExist) || parent == dir {
			return "", fmt.Errorf("no go.mod above the working directory: %w", err)
		}
		dir = parent
	}
}
