package e2e

import (
	"fmt"
	"path/filepath"
	"time"

	"github.com/kvctrl/kvctrl/lmcache"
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
	// By then, no report of its heartbeat can follow the restore.
	Eventually(w.t, 2*time.Minute, "the worker to become suspect", func() error {
		all, err := newClient(w.t, c.replicas[0]).workers()
		if err == nil && all["restored/0"].Liveness != "suspect" {
			err = fmt.Errorf("got %+v", all["restored/0"])
		}
		return err
	})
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
