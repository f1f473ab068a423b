package e2e

import (
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
)

// startNativeDisk starts the HTTP port of an MP server with an fs_native adapter on a real directory. That adapter
// sends no event when it deletes the files of an earlier process.
func startNativeDisk(t *testing.T, dir string) (port int) {
	server := httptest.NewServer(nativeDiskRoutes(t, dir))
	t.Cleanup(server.Close)
	return server.Listener.Addr().(*net.TCPAddr).Port
}

func nativeDiskRoutes(t testing.TB, dir string) http.Handler {
	routes := http.NewServeMux()
	routes.HandleFunc("GET /status", func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, `{"is_healthy":true,"storage_manager":{"l1_manager":{"total_object_count":0}}}`)
	})
	routes.HandleFunc("GET /config/adapters", func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, `{"adapters":[{"type_name":"fs_native"}]}`)
	})
	routes.HandleFunc("DELETE /cache/objects", func(w http.ResponseWriter, r *http.Request) {
		var request struct {
			Keys []struct {
				diskscan.Family
				Hash string `json:"chunk_hash_hex"`
			}
		}
		if err := json.NewDecoder(r.Body).Decode(&request); err != nil {
			t.Error(err)
		}
		for _, k := range request.Keys {
			hash, _ := hex.DecodeString(k.Hash)
			key := chunks.Key{Hash: hash, Model: k.Model, Salt: k.Salt, Rank: k.Rank, Group: k.Group}
			_ = os.Remove(filepath.Join(dir, diskscan.FileName(key)))
		}
		fmt.Fprintf(w, `{"deleted":%d,"skipped":0,"ok":true}`, len(request.Keys))
	})
	return routes
}

// The sidecar talks only to a follower, and the tenant's files appear after its first scan.
func TestPurge_IsVerifiedByASidecar(t *testing.T) {
	t.Parallel()
	c := StartCluster(t, 3, ClusterOptions{Coordinator: true, Args: []string{"--instance-timeout", "600"}})
	leader, followers := c.Roles()
	dir := t.TempDir()
	for _, request := range [][2]string{
		{"/instances", fmt.Sprintf(`{"instance_id":"mp-1","ip":"127.0.0.1","http_port":%d}`, startNativeDisk(t, dir))},
		{"/events", `{"batches":[{"instance_id":"mp-1","incarnation":1,"seq":1,"event_type":"config","tier":"l2",` +
			`"backend":"fs_native","ts":1,"entries":[],"capacity_bytes":0,"capacity_revision":1}]}`},
	} {
		Eventually(t, formTimeout, "POST "+request[0], func() error {
			if status, body := doRequest(t, http.MethodPost, leader.URL(request[0]), request[1]); status != 200 {
				return errors.New(body)
			}
			return nil
		})
	}
	writeChunkFiles(t, dir, 0, 8)
	sidecar := scanCommand(t, followers[0].URL(""), dir, "--every=1h", "--force")
	if err := sidecar.Start(); err != nil {
		t.Fatal(err)
	}
	defer func() {
		_ = sidecar.Process.Kill()
		_ = sidecar.Wait()
	}()
	Eventually(t, formTimeout, "the first scan", func() error {
		_, body := doRequest(t, http.MethodGet, leader.URL("/directory/stats"), "")
		if !strings.Contains(body, `"l2_count":8,`) {
			return errors.New(body)
		}
		return nil
	})
	writeChunkFiles(t, dir, 8, 16)

	wantCLI(t, followers[1].URL(""), 0, []string{"deleted 8 keys", "succeeded, and is verified"},
		"purge", "--salt", "tenant-00000001", "--yes")
	if files, err := os.ReadDir(dir); err != nil || len(files) != 8 {
		t.Errorf("got %d files (%v), want the other tenant's 8", len(files), err)
	}
}
