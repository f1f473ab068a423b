package e2e

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
)

// level3Writer adds to a release's data what format level 3 introduced: tags, counted pins, leases,
// token IDs and drains. It writes each kind before and after the snapshot, so that both the snapshot
// and the log contain it.
type level3Writer struct {
	t      *testing.T
	binary string
	url    string // the replica's port for MP servers
	batch  int    // sequence number of the last batch of taggedServer
}

// taggedServer is the MP server that reports the chunks with tags.
const taggedServer = "mp-tagged"

// run runs a client command of the release until it succeeds.
func (w *level3Writer) run(args ...string) {
	w.t.Helper()
	Eventually(w.t, readyTimeout, "kvctrld "+strings.Join(args, " "), func() error {
		out, err := exec.Command(w.binary, append(args, "--addr", w.url)...).CombinedOutput()
		if err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
		return nil
	})
}

// post sends a request that must succeed, and returns the response body.
func (w *level3Writer) post(path string, body any) string {
	w.t.Helper()
	status, response := doRequest(w.t, http.MethodPost, w.url+path, asJSON(w.t, body))
	if status != http.StatusOK {
		w.t.Fatalf("POST %s: got %d %s, want 200", path, status, response)
	}
	return response
}

// deregister removes an MP server.
func (w *level3Writer) deregister(server string) {
	w.t.Helper()
	if status, body := doRequest(w.t, http.MethodDelete, w.url+"/instances/"+server, ""); status/100 != 2 {
		w.t.Fatalf("deregister %s: got %d %s, want success", server, status, body)
	}
}

// reportKey reports that a server has stored a new key of a tenant in the tier "l1" or "l2".
func (w *level3Writer) reportKey(server string, seq int, tier, tenant string) {
	w.t.Helper()
	key := map[string]any{"chunk_hash_hex": fmt.Sprintf("%064x", seq), "model_name": server, "kv_rank": 0x01000100,
		"cache_salt": tenant}
	w.post("/events", map[string]any{"batches": []map[string]any{{"instance_id": server, "incarnation": 1, "seq": seq,
		"event_type": "store", "tier": tier, "backend": map[string]string{"l1": "dram", "l2": "fs"}[tier],
		"entries": []map[string]any{{"key": key, "size_bytes": 1 << 20}}}}})
}

// startSilentServers adds servers that will expire, because they send no heartbeats. Two of them have a key in L1, and
// one of those has not registered. They outnumber the servers that register later, which count as their replacements.
func (w *level3Writer) startSilentServers(prefix string) {
	w.t.Helper()
	for i := range 10 {
		registerMP(w.t, w.url, fmt.Sprint(prefix, "-silent-", i))
	}
	w.reportKey(prefix+"-silent-0", 1, "l1", "")
	w.reportKey(prefix+"-unregistered", 1, "l1", "")
}

// storePinAndLease stores one prompt per kind of protection, starting at the given token ID.
func (w *level3Writer) storePinAndLease(firstToken int64) {
	w.t.Helper()
	registerMP(w.t, w.url, taggedServer)
	tagged := map[string]string{"lora": "5b0c"}
	for i, protections := range [][]map[string]any{
		{{}, {}}, // pinned twice
		{{"ttl_seconds": 86400}},
		{{"ttl_seconds": 3600, "renew": true}},
	} {
		tokens := make([]int64, 512)
		for j := range tokens {
			tokens[j] = firstToken + int64(1000*i+j)
		}
		prompt := map[string]any{"model_name": "tagged", "world_size": 1, "cache_salt": fmt.Sprint("tenant-", i),
			"tags": tagged, "token_ids": tokens}
		w.store(prompt, tokens)
		for _, request := range protections {
			maps.Copy(request, prompt)
			w.post("/cache/pins", request)
		}
	}
}

// store reports a prompt's chunks, with their token IDs, as stored in L2 of taggedServer.
func (w *level3Writer) store(prompt map[string]any, tokens []int64) {
	w.t.Helper()
	var lookup struct{ Results []struct{ Key any } }
	if err := json.Unmarshal([]byte(w.post("/directory/lookup", prompt)), &lookup); err != nil {
		w.t.Fatal(err)
	}
	const chunkSize = 256
	var entries []map[string]any
	for i, result := range lookup.Results {
		entries = append(entries, map[string]any{"key": result.Key, "size_bytes": 1 << 20,
			"token_ids": tokens[i*chunkSize : (i+1)*chunkSize], "token_offset": i * chunkSize})
	}
	w.batch++
	w.post("/events", map[string]any{"batches": []map[string]any{{"instance_id": taggedServer, "incarnation": 1,
		"seq": w.batch, "event_type": "store", "tier": "l2", "backend": "fs", "entries": entries}}})
}

// beforeSnapshot leaves a finished drain of mp-2 and a running drain of mp-0.
func (w *level3Writer) beforeSnapshot() {
	w.t.Helper()
	w.run("drain", "mp-2")
	w.run("drain", "mp-0", "--max-rate", "1KB", "--wait=false") // too slow to finish
	w.storePinAndLease(100_000)
	w.run("quota", "tenant-0", "3")
}

// afterSnapshot adds the same kinds of entries to the log, and a drain that is cancelled.
func (w *level3Writer) afterSnapshot() {
	w.t.Helper()
	w.storePinAndLease(200_000)
	w.run("quota", "tenant-1", "4")
	w.run("drain", "mp-1", "--max-rate", "1KB", "--wait=false")
	w.run("drain", "mp-1", "--stop")
}

// writeBackup adds a backup of the cluster, and the release's description of it, to testdata/backups. It does nothing
// if that has a backup of the format level.
func (w *level3Writer) writeBackup(level int) {
	w.t.Helper()
	name := fmt.Sprint("../../testdata/backups/level", level)
	if exists(name + ".backup") {
		return
	}
	// A backup is not compressed, so it is small only once the replica has dropped the token IDs of fillerServer.
	var file string
	var backup []byte
	for deadline := time.Now().Add(5 * time.Minute); ; time.Sleep(5 * time.Second) {
		file = filepath.Join(w.t.TempDir(), "backup")
		w.run("backup", file)
		var err error
		if backup, err = os.ReadFile(file); err != nil {
			w.t.Fatal(err)
		}
		if len(backup) <= maxRecordingSize {
			break
		}
		if time.Now().After(deadline) {
			w.t.Fatalf("the backup has %d bytes, want at most %d", len(backup), maxRecordingSize)
		}
	}
	description, err := exec.Command(w.binary, "inspect", "--json", file).Output()
	if err != nil {
		w.t.Fatalf("inspect the backup: %v", err)
	}
	for extension, content := range map[string][]byte{".backup": backup, ".json": description} {
		if err := os.WriteFile(name+extension, content, 0o644); err != nil {
			w.t.Fatal(err)
		}
	}
}

// responses returns the responses that later builds must reproduce, by path. Leases are left out,
// because they have expired by the time that the directory is opened.
func (w *level3Writer) responses() map[string]any {
	w.t.Helper()
	all := map[string]any{}
	for _, path := range []string{"/quota", "/quota/config", "/cache/pins?cache_salt=tenant-0",
		"/directory/keys?instance_id=" + taggedServer + "&limit=20"} {
		w.record(all, path)
	}
	return all
}

// record adds the lasting part of the response to a GET request.
func (w *level3Writer) record(responses map[string]any, path string) {
	w.t.Helper()
	status, body := doRequest(w.t, http.MethodGet, w.url+path, "")
	if status != http.StatusOK {
		w.t.Fatalf("GET %s: got %d %s, want 200", path, status, body)
	}
	responses[path] = withoutVolatileFields(parse(w.t, body))
}

// serverIDs returns the registered MP servers, sorted.
func (w *level3Writer) serverIDs() []string { return slices.Sorted(slices.Values(listed(w.t, w.url))) }
