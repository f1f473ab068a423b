package e2e

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
)

//test:tier gate
func TestSources(t *testing.T) {
	t.Parallel()
	root := t.TempDir()
	for name, text := range map[string]string{
		"go.mod":              "module example\n\ngo 1.24\n",
		"cmd/kvctrld/main.go": "package main\n\nimport _ \"example/ui\"\n\nfunc main() {}\n",
		"ui/ui.go":            "package ui\n\nimport \"embed\"\n\n//go:embed page\nvar Page embed.FS\n",
		"ui/ui_test.go":       "package ui\n",
		"ui/page/app.js":      "",
		"unused/unused.go":    "package unused\n",
	} {
		path := filepath.Join(root, name)
		if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}

	got, err := sources(root)
	if err != nil {
		t.Fatal(err)
	}
	want := []string{"cmd/kvctrld", "cmd/kvctrld/main.go", "go.mod", "ui", "ui/page", "ui/page/app.js", "ui/ui.go"}
	for i, name := range want {
		want[i] = filepath.Join(root, name)
	}
	if !slices.Equal(got, want) {
		t.Errorf("sources() = %q, want %q", got, want)
	}
}
