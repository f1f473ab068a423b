package e2e

import (
	"crypto/sha256"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simserver"
)

// level5Writer adds to a release's data what format level 5 introduced: purges, disks and their scans, and leases that
// follow a conversation. Snapshots get their companion file without its help.
type level5Writer struct{ *level3Writer }

// purge leaves a finished purge. It must come first: it erases the log, and fails if a server's index has a gap.
func (w level5Writer) purge() {
	w.t.Helper()
	server, err := simserver.New(simserver.Options{ID: "mp-purged", Salt: "purged", Coordinators: []string{w.url},
		Heartbeat: time.Second, Flush: 100 * time.Millisecond, Patience: readyTimeout, PeerDiscovery: -1})
	if err == nil {
		err = server.Start(w.t.Context())
	}
	if err != nil {
		w.t.Fatal(err)
	}
	server.Store(tokenSequence(500_000, 1024))
	Eventually(w.t, readyTimeout, "the chunks to purge", func() error {
		preview := w.post("/cache/purge-preview", map[string]any{"cache_salt": "purged"})
		if keys := parse(w.t, preview).(map[string]any)["keys"]; fmt.Sprint(keys) != "8" {
			return fmt.Errorf("got %s, want four keys in each tier", preview)
		}
		return nil
	})
	w.run("purge", "--salt", "purged", "--yes", "--require-verified=false")
	if err := server.Stop(); err != nil {
		w.t.Fatal(err)
	}
}

// write adds leases and disks for a tenant. The leases begin at the given token ID.
func (w level5Writer) write(tenant string, firstToken int64) {
	w.t.Helper()
	registerMP(w.t, w.url, taggedServer)
	// Every tenant uses the same ID for its lease, which grows with the conversation and then moves to another.
	for i, tokens := range [][]int64{
		tokenSequence(firstToken, 512), tokenSequence(firstToken, 1024), tokenSequence(firstToken+2000, 512),
	} {
		prompt := map[string]any{"model_name": "tagged", "world_size": 1, "cache_salt": tenant, "token_ids": tokens}
		w.store(prompt, tokens)
		prompt["pin_id"], prompt["ttl_seconds"], prompt["replace"] = "session", 3600, i == 2
		w.post("/cache/pins", prompt)
	}

	// One disk returns under a new server ID, and the other is forgotten.
	moved, forgotten := w.newDisk(tenant), w.newDisk(tenant+"-forgotten")
	w.scanAndLeave(tenant+"-old", moved)
	w.scanAndLeave(tenant+"-forgotten", forgotten)
	w.run("forget", tenant+"-forgotten", "--storage")
	w.scan(tenant+"-new", moved)
}

// cancelPurge starts a purge of a tenant on a server that does not respond, and cancels it.
func (w level5Writer) cancelPurge(tenant string) {
	w.t.Helper()
	path := "/cache/purges/cancelled-purge"
	request := asJSON(w.t, map[string]any{"cache_salt": tenant, "event_id": "cancelled-purge"})
	if status, body := doRequest(w.t, http.MethodPost, w.url+"/cache/purges", request); status/100 != 2 {
		w.t.Fatalf("start a purge: got %d %s", status, body)
	}
	Eventually(w.t, readyTimeout, "progress of the purge", func() error {
		if _, body := doRequest(w.t, http.MethodGet, w.url+path, ""); !strings.Contains(body, `"phase":"delete"`) {
			return fmt.Errorf("got %s", body)
		}
		return nil
	})
	if status, body := doRequest(w.t, http.MethodDelete, w.url+path, ""); status/100 != 2 {
		w.t.Fatalf("cancel the purge: got %d %s", status, body)
	}
}

// newDisk returns the directory of an fs adapter with ten files, whose tenant is "files-of-" and the name.
func (w level5Writer) newDisk(name string) string {
	w.t.Helper()
	dir := w.t.TempDir()
	for i := range 10 {
		file := fmt.Sprintf("scanned@0x01000100@0@%x@files-of-%s.data", sha256.Sum256(fmt.Append(nil, name, i)), name)
		if err := os.WriteFile(filepath.Join(dir, file), make([]byte, 100+i), 0o644); err != nil {
			w.t.Fatal(err)
		}
	}
	return dir
}

// scan registers a server with an fs adapter, and scans its directory. Nothing listens on the server's port.
func (w level5Writer) scan(server, dir string) {
	w.t.Helper()
	registerMP(w.t, w.url, server)
	w.post("/events", map[string]any{"batches": []map[string]any{{"instance_id": server, "incarnation": 1, "seq": 1,
		"event_type": "config", "tier": "l2", "backend": "fs", "shared": false, "entries": []any{},
		"capacity_bytes": 0, "capacity_revision": 1}}})
	w.run("scan", dir, "--instance", server)
}

func (w level5Writer) scanAndLeave(server, dir string) {
	w.t.Helper()
	w.scan(server, dir)
	w.deregister(server)
}

// awaitSlot waits until a replica has written the slot of fillPrefixStore, so that its next snapshot refers to it. It
// then stores a prompt whose token IDs that snapshot's companion file has to hold itself.
func (w level5Writer) awaitSlot(dataDir string) {
	w.t.Helper()
	Eventually(w.t, readyTimeout, "a slot in prefixes.dat", func() error {
		info, err := os.Stat(filepath.Join(dataDir, "prefixes.dat"))
		if err == nil && info.Size() < 1<<20 {
			err = fmt.Errorf("got %d bytes", info.Size())
		}
		return err
	})
	tokens := tokenSequence(650_000, 512)
	prompt := map[string]any{"model_name": "tagged", "world_size": 1, "cache_salt": "inline", "token_ids": tokens}
	w.store(prompt, tokens)
}

func (w level5Writer) beforeSnapshot() { w.write("early", 600_000) }

func (w level5Writer) afterSnapshot() {
	w.write("late", 700_000)
	w.cancelPurge("files-of-late")
}

// addResponses adds the listings of the disks to the responses that later builds must reproduce.
func (w level5Writer) addResponses(responses map[string]any) {
	w.t.Helper()
	for _, server := range []string{"early-new", "early-old", "early-forgotten", "late-new"} {
		w.record(responses, "/directory/keys?instance_id="+server)
	}
}

// tokenIDs returns the key and the token IDs of one chunk each from prefixes.dat, the companion file and the log.
func (w level5Writer) tokenIDs() (chunks []releasedChunk) {
	w.t.Helper()
	for tenant, firstToken := range map[string]int64{"early": 600_000, "inline": 650_000, "late": 700_000} {
		response := parse(w.t, w.post("/directory/lookup", map[string]any{"model_name": "tagged", "cache_salt": tenant,
			"token_ids": tokenSequence(firstToken, 256)})).(map[string]any)
		key := response["results"].([]any)[0].(map[string]any)["key"]
		chunks = append(chunks, releasedChunk{Key: key, FirstToken: firstToken})
	}
	return chunks
}
