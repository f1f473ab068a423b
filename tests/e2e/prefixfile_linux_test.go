package e2e

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// A sole replica has no peer from which it could fetch token IDs, so its own files must be enough.
func TestPrefixStore_SoleReplicaKeepsTokenIDs(t *testing.T) {
	t.Parallel()
	r := Start(t, Options{Coordinator: true, Args: []string{"--instance-timeout", "600"}})
	f := startChatFleet(t, 2, r)
	store := func() (s replica.PrefixStore) {
		status := struct {
			Store *replica.PrefixStore `json:"prefix_store"`
		}{&s}
		_, body := doRequest(t, http.MethodGet, r.URL("/admin/status"), "")
		if err := json.Unmarshal([]byte(body), &status); err != nil {
			t.Fatal(err)
		}
		return s
	}
	snapshot := func() (dir string) {
		if status, body := doRequest(t, http.MethodPost, r.URL("/admin/snapshot"), "{}"); status != http.StatusOK {
			t.Fatalf("snapshot: %d %s", status, body)
		}
		var newest os.FileInfo
		for _, other := range snapshotDirs(t, r.DataDir) {
			if info, err := os.Stat(other); err == nil && (newest == nil || info.ModTime().After(newest.ModTime())) {
				dir, newest = other, info
			}
		}
		return dir
	}
	offline := func(args ...string) {
		if out, err := exec.Command(Binary(t), args...).CombinedOutput(); err != nil {
			t.Fatalf("%v: %v: %s", args, err, out)
		}
	}

	// The cache is small enough for the status to count it at once, and the evicted chunks fill the file's first slots.
	f.chat(1600, 32)
	snapshot()
	f.chat(1600, 32)
	newest := snapshot()
	f.chat(1600, 32)
	cached := int64(systemChunks + f.chunks[0] + f.chunks[1])
	wantAllTraceable := func(after string) {
		t.Helper()
		Eventually(t, readyTimeout, "all chunks are traceable after "+after, func() error {
			if s := store(); s.Traceable != cached || s.CachedChunks != cached || s.Damaged != 0 {
				return fmt.Errorf("got %+v, want %d traceable chunks", s, cached)
			}
			return nil
		})
	}
	wantAllTraceable("the reports")

	for _, step := range []struct {
		name         string
		whileItIsOff func()
	}{
		{"kill -9", func() { offline("inspect", r.DataDir) }},
		{"damage to the newest snapshot", func() {
			if err := os.Truncate(filepath.Join(newest, "prefixes.idx"), 1000); err != nil {
				t.Fatal(err)
			}
		}},
		{"detach", func() { offline("detach", r.DataDir, "--yes") }},
		{"another kill -9", func() {}},
	} {
		r.Kill()
		step.whileItIsOff()
		r.Restart()
		wantAllTraceable(step.name)
	}
	// A backup reads every token ID.
	offline("backup", filepath.Join(t.TempDir(), "kvctrl.backup"), "--addr", r.URL(""))
	wantAllTraceable("a backup")

	r.Kill()
	if err := os.Remove(filepath.Join(r.DataDir, "prefixes.dat")); err != nil {
		t.Fatal(err)
	}
	r.Restart()
	Eventually(t, readyTimeout, "the replica reports the missing file", func() error {
		if s := store(); s.Condition != "damaged" || s.Damaged == 0 || s.CachedChunks != cached {
			return fmt.Errorf("got %+v, want a damaged store and %d cached chunks", s, cached)
		}
		return nil
	})
}
