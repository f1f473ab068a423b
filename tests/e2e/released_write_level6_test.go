package e2e

import (
	"crypto/sha256"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"
)

// level6Writer adds to a release's data what format level 6 introduced: the layout of the stores, vanished servers and
// pins for every world size. The purge of level5Writer records its verification.
type level6Writer struct{ *level3Writer }

// write adds one of each for a tenant. The pinned prompt begins at the given token ID.
func (w level6Writer) write(tenant string, firstToken int64) {
	w.t.Helper()
	w.awaitVanished(tenant + "-silent-0")
	w.splitStores(tenant)
	w.post("/cache/pins", map[string]any{"model_name": "tagged", "cache_salt": "any-world", "pin_id": tenant,
		"token_ids": tokenSequence(firstToken, 512)})
}

// awaitVanished waits until a server of startSilentServers has expired.
func (w level6Writer) awaitVanished(server string) {
	w.t.Helper()
	Eventually(w.t, 2*time.Minute, server+" to vanish", func() error {
		_, body := doRequest(w.t, http.MethodGet, w.url+"/fleet/servers", "")
		for _, row := range parse(w.t, body).(map[string]any)["servers"].([]any) {
			if fields := row.(map[string]any); fields["instance_id"] == server && fields["state"] == "vanished" {
				return nil
			}
		}
		return fmt.Errorf("got %s", body)
	})
}

// splitStores leaves two shared stores under one path, which only their scans have told apart.
func (w level6Writer) splitStores(tenant string) {
	w.t.Helper()
	dirs := map[string]string{}
	for _, server := range []string{tenant + "-zone-a", tenant + "-zone-b"} {
		dirs[server] = w.t.TempDir()
		w.startServer(server, fileStore{dir: dirs[server], basePath: "/mnt/" + tenant, shared: true})
	}
	Eventually(w.t, readyTimeout, "a pool for each zone", func() error {
		var failed error // The first scan fails, because the pool is ambiguous until both stores are known.
		for server, dir := range dirs {
			for alive := range dirs { // On a busy machine, the scans outlast a registration.
				doRequest(w.t, http.MethodPut, w.url+"/instances/"+alive+"/heartbeat", "")
			}
			scan := exec.Command(w.binary, "scan", dir, "--instance", server, "--addr", w.url)
			if out, err := scan.CombinedOutput(); err != nil {
				failed = fmt.Errorf("%w: %s", err, out)
			}
		}
		if failed != nil {
			return failed
		}
		_, body := doRequest(w.t, http.MethodGet, w.url+"/storage", "")
		for server := range dirs {
			if !strings.Contains(body, `["`+server+`"]`) {
				return fmt.Errorf("got %s, want a pool with only %s", body, server)
			}
		}
		return nil
	})
}

// fileStore is the store of an fs_native adapter.
type fileStore struct {
	dir      string
	basePath string // the location that the server reports
	shared   bool
}

// startServer registers a server that has written 16 files to its store.
func (w level6Writer) startServer(server string, store fileStore) {
	w.t.Helper()
	routes := http.NewServeMux()
	routes.HandleFunc("GET /status", func(response http.ResponseWriter, _ *http.Request) {
		fmt.Fprintf(response, `{"is_healthy":true,"storage_manager":{"l1_manager":{"total_object_count":0},`+
			`"l2_adapters":[{"type":"FSNativeL2Adapter","base_path":%q}]}}`, store.basePath)
	})
	listener := httptest.NewServer(routes)
	w.t.Cleanup(listener.Close)
	w.post("/instances", map[string]any{"instance_id": server, "ip": loopback,
		"http_port": listener.Listener.Addr().(*net.TCPAddr).Port})

	var entries []map[string]any
	for i := range 16 {
		hash := fmt.Sprintf("%x", sha256.Sum256(fmt.Append(nil, server, i)))
		file := filepath.Join(store.dir, "zoned@0x01000100@0@"+hash+".data")
		if err := os.WriteFile(file, make([]byte, 100), 0o644); err != nil {
			w.t.Fatal(err)
		}
		entries = append(entries, map[string]any{"size_bytes": 100, "key": map[string]any{"chunk_hash_hex": hash,
			"model_name": "zoned", "kv_rank": 0x01000100, "object_group_id": 0, "cache_salt": ""}})
	}
	batch := func(seq int, kind string, entries []map[string]any) map[string]any {
		return map[string]any{"instance_id": server, "incarnation": 1, "seq": seq, "event_type": kind, "tier": "l2",
			"backend": "fs_native", "shared": store.shared, "entries": entries}
	}
	config := batch(1, "config", []map[string]any{})
	config["capacity_bytes"], config["capacity_revision"] = 0, 1
	w.post("/events", map[string]any{"batches": []map[string]any{config, batch(2, "store", entries)}})
}

func (w level6Writer) beforeSnapshot() { w.write("early", 800_000) }

func (w level6Writer) afterSnapshot() { w.write("late", 900_000) }

// addResponses adds the zones' keys and the pins to the responses that later builds must reproduce.
func (w level6Writer) addResponses(responses map[string]any) {
	w.t.Helper()
	w.record(responses, "/cache/pins?cache_salt=any-world")
	for _, server := range []string{"early-zone-a", "early-zone-b", "late-zone-a", "late-zone-b"} {
		w.record(responses, "/directory/keys?instance_id="+server)
	}
}
