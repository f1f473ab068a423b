package e2e

import (
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/sim/simserver"
)

// level4Writer adds to a release's data what format level 4 introduced: pins with IDs, replicated jobs, event gaps
// with their repair state, and registrations from a restored backup. The pins, token IDs and drains of level3Writer
// take their level 4 form by themselves.
type level4Writer struct{ *level3Writer }

// restore replaces the cluster's state with a backup of itself. One worker never contacts the cluster again, and so
// stays unverified.
func (w level4Writer) restore(c *Cluster, rare *rareWorker) {
	w.t.Helper()
	beats := &dealer{zctx: rare.zctx, addr: c.replicas[0].HeartbeatAddr()}
	rare.request(beats, &lmcache.HeartbeatMsg{InstanceID: "restored", IP: loopback, Port: int64(FreePorts(w.t, 1))})
	if err := beats.close(); err != nil {
		w.t.Error(err)
	}
	c.awaitSuspect("restored/0") // By then, no report of its heartbeat can follow the restore.
	status := parse(w.t, text(w.t, c.Leader(), "/admin/status")).(map[string]any)
	file := filepath.Join(w.t.TempDir(), "backup")
	w.run("backup", file)
	w.run("restore", file, "--replace", status["cluster_id"].(string))
}

// write adds one of each kind, for the prompt that starts at the given token ID.
func (w level4Writer) write(firstToken int64) {
	w.t.Helper()
	tokens := make([]int64, 768)
	for i := range tokens {
		tokens[i] = firstToken + int64(i)
	}
	prompt := map[string]any{"model_name": "tagged", "world_size": 1, "cache_salt": "tenant-0", "token_ids": tokens}
	w.batch++ // a lost report
	w.store(prompt, tokens)
	for _, name := range []string{"kept", "released"} {
		prompt["pin_id"] = fmt.Sprint(name, "-", firstToken)
		w.post("/cache/pins", prompt)
	}
	w.run("unpin", "--id", fmt.Sprint("released-", firstToken))
}

// beforeSnapshot leaves a finished move and a finished warm-up.
func (w level4Writer) beforeSnapshot() {
	w.t.Helper()
	w.write(300_000)
	w.run("move", "mp-0", "mp-1", "--tokens", "0..1023", "--copy")
	w.run("warm", "mp-1")
}

// afterSnapshot adds pins, a gap and a cancelled warm-up to the log.
func (w level4Writer) afterSnapshot() {
	w.t.Helper()
	w.write(400_000)
	w.run("warm", "mp-1", "--max-rate", "1KB", "--wait=false")
	w.run("warm", "mp-1", "--stop")
}

// loseReports lets a server replace chunks in both tiers while its reports are lost. An eviction then finds keys that
// are gone from its L2, and fails on a second server that does not respond. The returned function replaces all of the
// server's L1, after which the leader is certain to repair the index.
func (w level4Writer) loseReports() (replaceL1 func()) {
	w.t.Helper()
	const tenant, unreachable = "lossy", "mp-unreachable"
	server, err := simserver.New(simserver.Options{ID: "mp-lossy", Salt: tenant, Coordinators: []string{w.url},
		Capacity: 4, EvictionInterval: -1, Heartbeat: time.Second, Patience: readyTimeout, PeerDiscovery: -1})
	if err == nil {
		err = server.Start(w.t.Context())
	}
	if err != nil {
		w.t.Fatal(err)
	}
	w.t.Cleanup(func() {
		if err := server.Kill(); err != nil {
			w.t.Error(err)
		}
	})
	registerMP(w.t, w.url, unreachable)
	w.reportKey(unreachable, 1, "l2", tenant) // The oldest key is evicted first.
	store := func(chunks ...int64) {
		for _, token := range chunks {
			server.Serve(slices.Repeat([]int64{token}, 256))
			server.Report(w.t.Context())
		}
	}
	store(tokenSequence(0, 16)...) // L2 is now full.
	server.LoseReports(true)
	store(16, 17)
	server.LoseReports(false)
	store(18, 17, 19) // The hit shows that L1 has a key that the index lacks.
	w.run("quota", tenant, "0.0001")
	return func() { store(tokenSequence(20, 6)...) }
}

// fillerServer is the MP server that holds the chunks of fillPrefixStore.
const fillerServer = "mp-filler"

// fillPrefixStore stores more than 1 MiB of token IDs, which is one slot of prefixes.dat, in a form that compresses to
// a few kilobytes. The slot also gets the token IDs of all earlier chunks. The log entries are large enough to be split
// by the bolt store.
func (w level4Writer) fillPrefixStore() {
	w.t.Helper()
	registerMP(w.t, w.url, fillerServer)
	const batches, chunksPerBatch = 11, 100
	tokens := slices.Repeat([]int64{1 << 24}, 256) // 4 bytes each
	for batch := range batches {
		var entries []map[string]any
		for i := range chunksPerBatch {
			key := map[string]any{"chunk_hash_hex": fmt.Sprintf("%064x", batch*chunksPerBatch+i+1000),
				"model_name": "filler", "kv_rank": 0x01000100}
			entries = append(entries,
				map[string]any{"key": key, "size_bytes": 1, "token_ids": tokens, "token_offset": 0})
		}
		w.post("/events", map[string]any{"batches": []map[string]any{{"instance_id": fillerServer, "incarnation": 1,
			"seq": batch + 1, "event_type": "store", "tier": "l1", "backend": "dram", "entries": entries}}})
	}
}
