package e2e

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"sync/atomic"
	"testing"
)

// upgradedZone is an MP server of level6Writer.splitStores that has returned after an upgrade, with its files.
type upgradedZone struct {
	*level3Writer
	id, dir string
	batch   int
	deletes atomic.Int64
}

// TestUpgrade_KeepsStoresThatScansHaveSplit opens the data of 0.6.0 with a limit that each of two stores under one path
// meets, but not their sum. Neither the upgrade nor the first store IDs may cause a delete.
func TestUpgrade_KeepsStoresThatScansHaveSplit(t *testing.T) {
	t.Parallel()
	recorded := filepath.Join(releasedData, release06+"-bolt")
	var data releasedDir
	text, err := os.ReadFile(recorded + ".json")
	if err == nil {
		err = json.Unmarshal(text, &data)
	}
	if err != nil {
		t.Fatal(err)
	}
	dir, port := t.TempDir(), FreePorts(t, 1)
	if out, err := exec.Command("tar", "-xzf", recorded+".tar.gz", "-C", dir).CombinedOutput(); err != nil {
		t.Fatalf("unpack: %v %s", err, out)
	}
	r := newReplica(t, Options{DataDir: dir, Args: []string{
		"--log-store", data.LogStore, "--coordinator-port", fmt.Sprint(port), "--l2-limit", "fs_native=2KiB",
	}})
	peers := fmt.Sprintf(`[{"id": %q, "address": %q}]`, data.NodeID, r.PeerAddr())
	if err := os.WriteFile(filepath.Join(dir, "peers.json"), []byte(peers), 0o600); err != nil {
		t.Fatal(err)
	}
	r.launch()
	r.AwaitReady()

	w := &level3Writer{t: t, binary: Binary(t), url: "http://" + addr(port)}
	zones := []*upgradedZone{w.restartZone("late-zone-a"), w.restartZone("late-zone-b")}
	wantSplitStores(t, w.url)
	for _, zone := range zones {
		w.run("scan", zone.dir, "--instance", zone.id)
	}
	wantSplitStores(t, w.url)

	// The limit is in force, because it reduces a store that exceeds it.
	if got := zones[0].deletes.Load(); got > 0 {
		t.Errorf("%s has received %d deletes", zones[0].id, got)
	}
	zones[0].report("store", zones[0].writeFiles(16, 24))
	Eventually(t, 2*readyTimeout, "a delete in the full store", func() error {
		if zones[0].deletes.Load() == 0 {
			return fmt.Errorf("%s has received none", zones[0].id)
		}
		return nil
	})
	if got := zones[1].deletes.Load(); got > 0 {
		t.Errorf("%s has received %d deletes", zones[1].id, got)
	}
}

func (w *level3Writer) restartZone(id string) *upgradedZone {
	w.t.Helper()
	zone := &upgradedZone{level3Writer: w, id: id, dir: w.t.TempDir()}
	routes := http.NewServeMux()
	routes.HandleFunc("GET /status", func(response http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(response, `{"is_healthy":true,"storage_manager":{"l1_manager":{"total_object_count":0},`+
			`"l2_adapters":[{"type":"FSNativeL2Adapter","base_path":"/mnt/late"}]}}`)
	})
	routes.HandleFunc("DELETE /cache/objects", func(response http.ResponseWriter, _ *http.Request) {
		zone.deletes.Add(1)
		fmt.Fprint(response, `{"deleted":0,"skipped":0,"ok":true}`)
	})
	listener := httptest.NewServer(routes)
	w.t.Cleanup(listener.Close)
	zone.writeFiles(0, 16)
	w.post("/instances", map[string]any{"instance_id": id, "ip": loopback,
		"http_port": listener.Listener.Addr().(*net.TCPAddr).Port})
	zone.report("config", []map[string]any{})
	return zone
}

// writeFiles writes the files that level6Writer.startServer numbers from first to end, and returns their entries.
func (z *upgradedZone) writeFiles(first, end int) (entries []map[string]any) {
	z.t.Helper()
	for i := first; i < end; i++ {
		hash := fmt.Sprintf("%x", sha256.Sum256(fmt.Append(nil, z.id, i)))
		file := filepath.Join(z.dir, "zoned@0x01000100@0@"+hash+".data")
		if err := os.WriteFile(file, make([]byte, 100), 0o644); err != nil {
			z.t.Fatal(err)
		}
		entries = append(entries, map[string]any{"size_bytes": 100, "key": map[string]any{"chunk_hash_hex": hash,
			"model_name": "zoned", "kv_rank": 0x01000100, "object_group_id": 0, "cache_salt": ""}})
	}
	return entries
}

func (z *upgradedZone) report(kind string, entries []map[string]any) {
	z.t.Helper()
	z.batch++
	batch := map[string]any{"instance_id": z.id, "incarnation": 2, "seq": z.batch, "event_type": kind, "tier": "l2",
		"backend": "fs_native", "shared": true, "entries": entries}
	if kind == "config" {
		batch["capacity_bytes"], batch["capacity_revision"] = 0, 1
	}
	z.post("/events", map[string]any{"batches": []map[string]any{batch}})
}
