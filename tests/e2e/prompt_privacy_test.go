package e2e

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"maps"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/blend"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/internal/lmcache"
)

// The role for routers may use its few routes, and no other one of either plane, including those added later.
//
//test:tier gate
func TestAccess_QueryRole(t *testing.T) {
	t.Parallel()
	authFile, port := filepath.Join(t.TempDir(), "tokens.yaml"), FreePorts(t, 1)
	writeConfig(t, authFile, "tokens: [{name: r, role: query, sha256: %x}, {name: o, role: read, sha256: %x}]",
		sha256.Sum256([]byte("router")), sha256.Sum256([]byte("operator")))
	r := Start(t, Options{Args: []string{"--auth-file", authFile, "--coordinator-port", fmt.Sprint(port)}})
	client := &http.Client{Timeout: readyTimeout, Transport: &http.Transport{}}
	defer client.CloseIdleConnections()
	send := func(method, url, token string) (int, string) {
		request, err := http.NewRequest(method, url, nil)
		if err != nil {
			t.Fatal(err)
		}
		request.Header.Set("Authorization", "Bearer "+token)
		response, err := client.Do(request)
		if err != nil {
			t.Fatal(err)
		}
		defer response.Body.Close()
		var body bytes.Buffer
		if _, err := body.ReadFrom(response.Body); err != nil {
			t.Fatal(err)
		}
		return response.StatusCode, body.String()
	}
	allowed := map[string]bool{}
	for _, base := range []string{r.URL(""), "http://" + addr(port)} {
		_, document := send(http.MethodGet, base+"/openapi.json", "operator")
		for path, methods := range parse(t, document).(map[string]any)["paths"].(map[string]any) {
			for method := range methods.(map[string]any) {
				method = strings.ToUpper(method)
				url := base + strings.NewReplacer("{", "", "}", "").Replace(path)
				if status, _ := send(method, url, "router"); status != http.StatusForbidden {
					allowed[method+" "+path] = true
				}
			}
		}
	}
	want := []string{"GET /healthz", "GET /instances", "GET /metrics", "GET /readyz", "GET /servingz",
		"POST /directory/match", "POST /lookup", "POST /query", "POST /query_instance", "POST /query_worker_info",
		"POST /tokenize"}
	if got := slices.Sorted(maps.Keys(allowed)); !slices.Equal(got, want) {
		t.Errorf("a router may use %q, want %q", got, want)
	}

	// Without the status, the CLI must still tell the two ports apart.
	tokenFile, coordinator := filepath.Join(t.TempDir(), "token"), "http://"+addr(port)
	writeConfig(t, tokenFile, "router")
	wantCLI(t, r.URL(""), 0, []string{"no engine holds"}, "lookup", "--tokens", "1,2", "--token-file", tokenFile)
	wantCLI(t, r.URL(""), 0, []string{"no in-process engine"}, "instances", "--token-file", tokenFile)
	wantCLI(t, coordinator, 0, []string{"skipping in-process engines", "MP SERVER"},
		"instances", "--token-file", tokenFile)
	wantCLI(t, coordinator, 0, []string{`"instances"`}, "instances", "--json", "--token-file", tokenFile)
}

// With --token-memory 0, a replica discards the token IDs that it finds in its snapshot and in its log.
func TestTokenMemoryZero_DiscardsStoredPrompts(t *testing.T) {
	t.Parallel()
	r := Start(t, Options{Coordinator: true, Args: []string{"--instance-timeout", "600"}})
	registerMP(t, r.URL(""), "mp")
	hasher, err := tokens.New(tokens.Blake3, lmcache.DefaultChunkSize)
	if err != nil {
		t.Fatal(err)
	}
	must := func(method, path string, body any) string {
		t.Helper()
		status, response := doRequest(t, method, r.URL(path), asJSON(t, body))
		if status != http.StatusOK {
			t.Fatalf("%s %s: got %d %s, want 200", method, path, status, response)
		}
		return response
	}
	var keys []map[string]any
	var packed []string
	store := func() {
		prompt := make([]uint32, lmcache.DefaultChunkSize)
		for i := range prompt {
			prompt[i] = uint32(70_000 + 1000*len(keys) + i)
		}
		key := map[string]any{"chunk_hash_hex": hex.EncodeToString(hasher.Hashes(nil, prompt)), "model_name": "m",
			"kv_rank": 16777472}
		stored, _ := blend.Pack(nil, prompt)
		keys, packed = append(keys, key), append(packed, string(stored))
		must(http.MethodPost, "/events", map[string]any{"batches": []map[string]any{{"instance_id": "mp",
			"incarnation": 1, "seq": len(keys), "event_type": "store", "tier": "l1", "backend": "dram",
			"entries": []map[string]any{{"key": key, "size_bytes": 1, "token_ids": prompt, "token_offset": 0}}}}})
	}
	await := func(wantPrompts int) {
		t.Helper()
		Eventually(t, readyTimeout, "the expected prompts", func() error {
			response := must(http.MethodPost, "/directory/lookup", map[string]any{"keys": keys})
			cached := strings.Count(response, `"dram"`)
			readable := strings.Count(response, `"token_ids":[7`) // Every prompt starts with a token ID in the 70,000s.
			backup := must(http.MethodGet, "/admin/backup", nil)
			inBackup := 0
			for _, prompt := range packed {
				inBackup += strings.Count(backup, prompt)
			}
			if cached != len(keys) || readable != wantPrompts || inBackup != wantPrompts {
				return fmt.Errorf("%d are cached, %d readable and %d in a backup; want %d, %d and %[5]d",
					cached, readable, inBackup, len(keys), wantPrompts)
			}
			return nil
		})
	}
	store()
	await(1)
	must(http.MethodPost, "/admin/snapshot", map[string]any{})
	store()
	await(2)
	r.Kill()
	r.Restart("--token-memory", "0")
	await(0)
}
