package e2e

import (
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/routers/kvevents"
)

// An MP server holds chunks whose store events had no token IDs, as after a prefetch or in engine_driven mode. Its
// engine announces some L1 chunks itself, but never these. Once a request has shown kvctrl the prompt, llm-d must
// receive it.
func TestRouter_ReceivesChunksThatOnlyARequestHasIdentified(t *testing.T) {
	t.Parallel()
	const pod, chunkSize = "engine:8000", lmcache.DefaultChunkSize
	ports := FreePorts(t, 2)
	engineEndpoint, routerEndpoint := "tcp://"+addr(ports), "tcp://"+addr(ports+1)
	engine, err := publishing(engineEndpoint)
	if err != nil {
		t.Fatal(err)
	}
	defer engine.close()
	router, err := engine.zctx.NewSocket(zmq.SUB)
	if err != nil {
		t.Fatal(err)
	}
	defer router.Close()
	if err := errors.Join(router.SetSubscribe(""), router.SetRcvtimeo(100*time.Millisecond),
		router.Bind(routerEndpoint)); err != nil {
		t.Fatal(err)
	}
	podMap, engineFile := filepath.Join(t.TempDir(), "map.yaml"), filepath.Join(t.TempDir(), "engines.yaml")
	writeConfig(t, podMap, "servers: {mp: {pods: [%s]}}", pod)
	writeConfig(t, engineFile, "pods: {%s: {events: %q, model: m, server: mp}}", pod, engineEndpoint)
	r := Start(t, Options{Coordinator: true, Args: []string{"--instance-timeout", "600",
		"--kv-events-map", podMap, "--kv-events-connect", routerEndpoint, "--vllm-events", engineFile}})
	registerMP(t, r.URL(""), "mp")
	post := func(path string, body any) {
		t.Helper()
		if status, response := doRequest(t, http.MethodPost, r.URL(path), asJSON(t, body)); status != http.StatusOK {
			t.Fatalf("POST %s: got %d %s, want 200", path, status, response)
		}
	}

	announced := kvevents.AppendBatch(nil, 1, []kvevents.Event{{Kind: kvevents.Stored, Hashes: []uint64{7},
		Tokens: make([]uint32, chunkSize), BlockSize: chunkSize, Medium: "CPU"}}, kvevents.Maps)
	Eventually(t, readyTimeout, "the engine's own L1 event", func() error {
		engine.number++
		if _, err := engine.socket.SendMessage("", binary.BigEndian.AppendUint64(nil, engine.number),
			announced); err != nil {
			return err
		}
		if _, body := doRequest(t, http.MethodGet, r.URL("/admin/status"), ""); !strings.Contains(body, `"blocks":1`) {
			return fmt.Errorf("got %s, want one block", body)
		}
		return nil
	})

	hasher, err := tokens.New(tokens.Blake3, chunkSize)
	if err != nil {
		t.Fatal(err)
	}
	for n, path := range []string{"/query", "/directory/match", "/cache/pins"} {
		prompt := make([]uint32, 2*chunkSize)
		for i := range prompt {
			prompt[i] = uint32(1000*(n+1) + i)
		}
		var entries []map[string]any
		for hash := range slices.Chunk(hasher.Hashes(nil, prompt), 32) {
			entries = append(entries, map[string]any{"size_bytes": 1, "key": map[string]any{
				"chunk_hash_hex": hex.EncodeToString(hash), "model_name": "m", "kv_rank": 16777472}})
		}
		post("/events", map[string]any{"batches": []map[string]any{{"instance_id": "mp", "incarnation": 1,
			"seq": n + 1, "event_type": "store", "tier": "l1", "backend": "dram", "entries": entries}}})

		Eventually(t, readyTimeout, "the prompt of POST "+path+" at the router", func() error {
			post(path, map[string]any{"model_name": "m", "world_size": 1, "token_ids": prompt})
			for {
				frames, err := router.RecvMessageBytes(0)
				var batch kvevents.Batch
				if err == nil {
					err = batch.Read(frames[len(frames)-1])
				}
				if err != nil {
					return err
				}
				for _, e := range batch.Events {
					if e.Medium == "CPU" && slices.Contains(e.Tokens, prompt[len(prompt)-1]) {
						return nil
					}
				}
			}
		})
	}
}
