package e2e

import (
	"encoding/json"
	"os/exec"
	"path/filepath"
	"testing"
)

// fullHistory is the base name of the files that TestReleased_WriteFullHistory writes.
const fullHistory = "full-history"

// excessPins is the number of pins that a full history gets before its backup, and again after its restore.
const excessPins = 100

// releasedState is the digest that a release had at the last index of its log.
type releasedState struct {
	Index  uint64 `json:"index"`
	Digest string `json:"digest"`
}

// This build must read the retired records in a release's backup, and retire the same ones when it replays the log.
//
//test:tier gate
func TestReleased_FullHistoryOpensWhole(t *testing.T) {
	t.Parallel()
	for release, description := range released(t, fullHistory+".json") {
		t.Run(release, func(t *testing.T) {
			var want releasedState
			if err := json.Unmarshal([]byte(description), &want); err != nil {
				t.Fatal(err)
			}
			dir := t.TempDir()
			archive := filepath.Join(filepath.Dir(releasedData), release, fullHistory+".tar.gz")
			if out, err := exec.Command("tar", "-xzf", archive, "-C", dir).CombinedOutput(); err != nil {
				t.Fatalf("unpack: %v %s", err, out)
			}
			log := openOffline(t, dir)
			defer log.close(t)
			whole := log.replayWhole(t, want.Index, true, func() int { return 64 })
			if _, got := whole.Digest(); got.String() != want.Digest {
				t.Errorf("the state at index %d has digest %s, want %s", want.Index, got, want.Digest)
			}
			if got := len(whole.Registry().State().Retired); got != 2*excessPins {
				t.Errorf("got %d retired records, want %d from the backup and as many from the log", got, excessPins)
			}
		})
	}
}
