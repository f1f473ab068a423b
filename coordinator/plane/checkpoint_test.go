package plane

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/coordinator/lmckpt"
)

// A missing file indicates a typo or a missing volume, unless its directory is empty, as it is before the first start
// of LMCache's own coordinator. Ignoring it would silently lose quotas and pins.
func TestCheckpointImport_FilesNotFound(t *testing.T) {
	empty, used := t.TempDir(), t.TempDir()
	if err := os.WriteFile(filepath.Join(used, "metadata.json"), []byte("{}"), 0o600); err != nil {
		t.Fatal(err)
	}
	for path, mistake := range map[string]bool{
		filepath.Join(used, "metdata.json"): true, filepath.Join(used, "volume", "metadata.json"): true,
		filepath.Join(empty, "metadata.json"): false,
	} {
		for _, files := range []lmckpt.Paths{{Checkpoint: path}, {Metadata: path}} {
			for _, hasPeers := range []bool{false, true} {
				var log bytes.Buffer
				p := Plane{opts: Options{DataDir: filepath.Join(empty, "data"), HasPeers: hasPeers,
					Logger: hclog.New(&hclog.LoggerOptions{Output: &log})}}
				p.opts.Files = files
				_, err := p.prepareCheckpointImport()
				refused := mistake && !hasPeers
				if (err != nil) != refused || refused && !strings.Contains(err.Error(), path) ||
					strings.Contains(log.String(), path) != (mistake && hasPeers) {
					t.Errorf("%+v with peers = %t: %v, log %q", files, hasPeers, err, log.String())
				}
			}
		}
	}
}
