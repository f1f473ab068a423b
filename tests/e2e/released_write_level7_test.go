package e2e

import (
	"fmt"
	"net/http"
	"strings"
)

// level7Writer adds to a release's data what format level 7 introduced: volatile adapters and inherited pools. The
// drains and scans of the other writers record the accounts and the store IDs.
type level7Writer struct{ level6Writer }

func (w level7Writer) beforeSnapshot() {
	w.storeVolatile("early-volatile")
	w.inheritDisk("early-owner", "early-heir")
}

func (w level7Writer) afterSnapshot() {
	w.storeVolatile("late-volatile")
	w.inheritDisk("late-owner", "late-heir")
}

// storeVolatile stores one key in a volatile adapter before a restart of its server, and another one after it.
func (w level7Writer) storeVolatile(server string) {
	w.t.Helper()
	for incarnation := 1; incarnation <= 2; incarnation++ {
		key := map[string]any{"chunk_hash_hex": fmt.Sprintf("%064x", incarnation), "model_name": server,
			"kv_rank": 0x01000100}
		w.post("/events", map[string]any{"batches": []map[string]any{{"instance_id": server,
			"incarnation": incarnation, "seq": 1, "event_type": "store", "tier": "l2", "backend": "nixl_store",
			"entries": []map[string]any{{"key": key, "size_bytes": 100}}}}})
	}
}

// inheritDisk replaces a server with one that has another ID and the same private disk.
func (w level7Writer) inheritDisk(owner, heir string) {
	w.t.Helper()
	dir := w.t.TempDir()
	w.startServer(owner, fileStore{dir: dir, basePath: dir})
	w.run("scan", dir, "--instance", owner)
	w.deregister(owner)
	w.startServer(heir, fileStore{dir: dir, basePath: dir})
	Eventually(w.t, readyTimeout, "the inherited pool", func() error {
		w.run("scan", dir, "--instance", heir)
		if _, body := doRequest(w.t, http.MethodGet, w.url+"/storage", ""); strings.Contains(body, owner+"/") {
			return fmt.Errorf("got %s, want no pool of %s", body, owner)
		}
		return nil
	})
}

// addResponses adds the heirs' keys to the responses that later builds must reproduce. Volatile keys expire an hour
// after their server, so only the digest covers them and the tenants' usage, which includes them.
func (w level7Writer) addResponses(responses map[string]any) {
	w.t.Helper()
	delete(responses, "/quota")
	for _, server := range []string{"early-heir", "late-heir"} {
		w.record(responses, "/directory/keys?instance_id="+server)
	}
}
