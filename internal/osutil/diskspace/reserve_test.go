package diskspace

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"syscall"
	"testing"
)

func TestGuard(t *testing.T) {
	g := &Guard{Writer: io.Discard, Path: t.TempDir(), Reserve: 1 << 60}
	block := make([]byte, checkInterval)
	if _, err := g.Write(block); err != nil {
		t.Errorf("the first MiB: %v", err)
	}
	if _, err := g.Write(block); !errors.Is(err, syscall.ENOSPC) {
		t.Errorf("the second MiB: got %v, want ENOSPC", err)
	}
	g.MakeRoom = func() { g.Reserve = 1 }
	if _, err := g.Write(append(block, 0)); err != nil {
		t.Errorf("after making room: %v", err)
	}
}

func TestHasDataDir(t *testing.T) {
	volume := t.TempDir()
	data := filepath.Join(volume, "kvctrl")
	if err := os.Mkdir(data, 0o700); err != nil || hasDataDir(volume) {
		t.Fatalf("found a data directory in an empty volume, or %v", err)
	}
	if err := os.WriteFile(filepath.Join(data, "node-id"), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if !hasDataDir(volume) || !hasDataDir(data) {
		t.Error("the data directory was not found")
	}
}
