package coordinator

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
	for path, isMistake := range map[string]bool{
		filepath.Join(used, "metdata.json"):            true, // a typo
		filepath.Join(used, "volume", "metadata.json"): true, // a missing volume
		filepath.Join(empty, "metadata.json"):          false,
	} {
		for _, files := range []lmckpt.Paths{{Checkpoint: path}, {Metadata: path}} {
			for _, hasPeers := range []bool{false, true} {
				var log bytes.Buffer
				p := Plane{opts: Options{DataDir: filepath.Join(empty, "data"), HasPeers: hasPeers,
					Logger: hclog.New(&hclog.LoggerOptions{Output: &log})}}
				p.opts.Files = files
				_, err := p.prepareCheckpointImport()

				// A mistake stops a single replica. With peers, which may have the files, it causes only a warning.
				wantErr := isMistake && !hasPeers
				wantWarning := isMistake && hasPeers
				if (err != nil) != wantErr {
					t.Errorf("%+v with peers = %t: got the error %v, want one: %t", files, hasPeers, err, wantErr)
				} else if err != nil && !strings.Contains(err.Error(), path) {
					t.Errorf("%+v: got the error %v, want it to name the file", files, err)
				}
				if strings.Contains(log.String(), path) != wantWarning {
					t.Errorf("%+v with peers = %t: got the log %q, want a warning: %t",
						files, hasPeers, log.String(), wantWarning)
				}
			}
		}
	}
}
