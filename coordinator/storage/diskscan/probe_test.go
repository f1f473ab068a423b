package diskscan

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

func TestProbe(t *testing.T) {
	for _, tt := range []struct {
		name   string
		server func(file string) error
		want   bool
	}{
		{"same volume", os.Remove, true},
		{"another volume", func(string) error { return nil }, false},
		{"failed request", func(file string) error { return errors.Join(os.Remove(file), os.ErrClosed) }, false},
		{"unmounted meanwhile", func(file string) error {
			dir := filepath.Dir(file)
			return errors.Join(os.Rename(dir, dir+".away"), os.Mkdir(dir, 0o755))
		}, false},
	} {
		dir := t.TempDir()
		got := Probe(dir, func(keys []chunks.Key) error { return tt.server(filepath.Join(dir, FileName(keys[0]))) })
		if left, err := os.ReadDir(dir); got != tt.want || len(left) > 0 || err != nil {
			t.Errorf("%s: got %t and the files %v (error %v), want %t and no file", tt.name, got, left, err, tt.want)
		}
	}
}
