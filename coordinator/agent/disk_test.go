package agent

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

func (n *node) must(errs ...error) {
	n.t.Helper()
	if err := errors.Join(errs...); err != nil {
		n.t.Fatal(err)
	}
}

// ageFiles makes the files of a directory an hour old in virtual time, and returns their paths.
func (n *node) ageFiles(dir string) []string {
	files, _ := filepath.Glob(dir + "/*")
	for _, file := range files {
		n.must(os.Chtimes(file, time.Time{}, time.Now().Add(-time.Hour)))
	}
	return files
}

func (n *node) countScans() (scans int) {
	n.with(func() { scans = len(n.opened) })
	return scans
}

func TestDisk_IsScannedWhenItChanges(t *testing.T) {
	removeAllBut := func(kept int) func(*node, string) {
		return func(n *node, dir string) {
			files, _ := filepath.Glob(dir + "/*")
			for _, file := range files[kept:] {
				n.must(os.Remove(file))
			}
			n.must(os.WriteFile(dir+"/m@0x01000100@0@ff.data", []byte("new"), 0o600))
		}
	}
	for _, tt := range []struct {
		name   string
		change func(n *node, dir string)
		want   bool
	}{
		{"mount", func(n *node, dir string) { n.must(os.Rename(dir, dir+".hidden"), os.Mkdir(dir, 0o700)) }, true},
		{"removed", func(n *node, dir string) { n.must(os.RemoveAll(dir)) }, true},
		{"emptied", removeAllBut(0), true},
		{"eviction", removeAllBut(1), false},
		{"incomplete index", func(n *node, _ string) { n.target.Incomplete = true }, true},
		{"loss in another pool", func(n *node, _ string) { n.target.Losses++ }, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			withNode(t, func(t *testing.T, n *node) {
				dir := n.addDisk("FSL2Adapter")
				n.ageFiles(dir)
				n.run(5 * time.Minute)
				n.wantScans(1)
				n.with(func() { tt.change(n, dir) })
				n.run(25 * time.Second)
				if got := n.countScans() > 1; got != tt.want {
					t.Errorf("got another scan: %t, want %t", got, tt.want)
				}
			})
		})
	}
}

func TestDisk_IsScannedWhenItAppears(t *testing.T) {
	withNode(t, func(t *testing.T, n *node) {
		dir := n.addDisk("FSL2Adapter")
		n.must(os.Rename(dir, dir+".away"))
		n.run(10 * time.Minute)
		n.with(func() { n.must(os.Rename(dir+".away", dir)) })
		n.run(10 * time.Second)
		if s := n.agent.takeSample(); s.files != filesPerDisk {
			t.Errorf("got %+v, want a successful scan", s)
		}
	})
}

func TestDisk_BacksOffIfItsIndexStaysIncomplete(t *testing.T) {
	withNode(t, func(t *testing.T, n *node) {
		n.addDisk("FSL2Adapter")
		for range 360 {
			n.with(func() { n.target.Incomplete = true })
			n.run(5 * time.Second)
		}
		if scans := n.countScans(); scans < 6 || scans > 15 {
			t.Errorf("got %d scans in half an hour, want 6 to 15", scans)
		}
	})
}

// deletingServer is an MP server that deletes files from a volume.
type deletingServer struct {
	*node
	volume string
}

func (s deletingServer) RoundTrip(req *http.Request) (*http.Response, error) {
	if req.Method != http.MethodDelete {
		return s.node.RoundTrip(req)
	}
	var body struct {
		Tier, Adapter string
		Keys          []struct {
			Model string `json:"model_name"`
			Rank  int64  `json:"kv_rank"`
			Hash  string `json:"chunk_hash_hex"`
		}
	}
	if err := json.NewDecoder(req.Body).Decode(&body); err != nil || body.Tier != "l2" || body.Adapter != "fs" {
		s.t.Errorf("got the delete %+v (error %v), want one for the fs adapter", body, err)
	}
	for _, key := range body.Keys {
		_ = os.Remove(fmt.Sprintf("%s/%s@0x%08x@0@%s.data", s.volume, key.Model, key.Rank, key.Hash))
	}
	return httptest.NewRecorder().Result(), nil
}

// The agent cannot see the server's process, and its directory lacks a quarter of the server's files. Only a probe can
// then confirm that the server uses this directory. A purge must trust the scan only if it does.
func TestDisk_OfAHiddenServerIsProbedBeforeAPurgeTrustsIt(t *testing.T) {
	for _, isSameVolume := range []bool{true, false} {
		withNode(t, func(t *testing.T, n *node) {
			dir := n.addDisk("FSL2Adapter")
			// The test removes a quarter of the files, and empties another quarter, which the agent then deletes.
			volume, wantFiles := dir, filesPerDisk/2
			if !isSameVolume { // The server has an intact copy, which must stay intact.
				volume, wantFiles = t.TempDir(), filesPerDisk
				n.must(os.CopyFS(volume, os.DirFS(dir)))
			}
			files := n.ageFiles(dir)
			for i := range filesPerDisk / 4 {
				n.must(os.Remove(files[2*i]), os.Truncate(files[2*i+1], 0))
			}
			n.agent.toServers = deletingServer{node: n, volume: volume}
			n.with(func() {
				n.target.IP = "192.0.2.1"
				n.target.HTTPPort = 8080
				n.purgeRunning = true
			})

			n.run(10 * time.Second)

			n.with(func() {
				got := n.answered[0]
				if isSameVolume && (got.Error != "" || got.Leftovers > 0) {
					t.Errorf("same volume: the purge got %+v, want no error and no leftovers", got)
				}
				if !isSameVolume && !strings.Contains(got.Error, "--force") {
					t.Errorf("other volume: the purge got %+v, want an error that mentions --force", got)
				}
				if files, _ := os.ReadDir(volume); len(files) != wantFiles {
					t.Errorf("same volume: %t: the server has %d files, want %d", isSameVolume, len(files), wantFiles)
				}
			})
		})
	}
}
