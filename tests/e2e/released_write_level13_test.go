package e2e

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/registry"
)

// registerRepeatedly adds to a release's data a worker that repeats its registration with an ID, which format level 13
// introduced.
func (w *rareWorker) registerRepeatedly(instance string) {
	w.t.Helper()
	registration := &lmcache.RegisterMsg{InstanceID: instance, IP: loopback, Port: int64(FreePorts(w.t, 1)),
		Plugin: pluginwire.Current, RegistrationID: 1<<62 + 13}
	w.request(w.ask, registration)
	w.request(w.ask, registration)
}

// TestReleased_WriteFullHistory records a data directory whose history of operations has overflowed, so that format
// level 13 retires pins. The log of 10,000 pins would be too large, so a second cluster restores their records from a
// backup, and then retires some more. It has 150 s for that, after which retired records expire.
func TestReleased_WriteFullHistory(t *testing.T) {
	if *writeReleased == "" {
		t.Skip("only with -e2e.write-released COMMIT")
	}
	binary := Released(t, *writeReleased)
	run := func(at *Replica, args ...string) {
		if out, err := exec.Command(binary, append(args, "--addr", at.URL(""))...).CombinedOutput(); err != nil {
			t.Fatalf("kvctrld %s: %v %s", args[0], err, out)
		}
	}
	start := func() (*Cluster, *Replica) {
		c := StartCluster(t, 1, ClusterOptions{Binary: binary})
		c.awaitLevel(registry.NewestLevel)
		return c, c.replicas[0]
	}

	backup := filepath.Join(t.TempDir(), "backup")
	c, replica := start()
	c.streamPins("early", 10_000+excessPins)
	run(replica, "backup", backup)

	c, replica = start()
	status := parse(t, text(t, replica, "/admin/status")).(map[string]any)
	run(replica, "restore", backup, "--replace", status["cluster_id"].(string))
	c.streamPins("late", excessPins)
	replica.Kill()

	var recorded releasedState
	recorded.Index, recorded.Digest = inspectDigest(t, binary, replica.DataDir)
	dir := filepath.Join(filepath.Dir(releasedData), (*writeReleased)[:8])
	name := filepath.Join(dir, fullHistory)
	if err := errors.Join(
		os.MkdirAll(dir, 0o755),
		os.WriteFile(name+".tar.gz", packDirectory(t, replica.DataDir), 0o644),
		os.WriteFile(name+".json", []byte(asJSON(t, recorded)+"\n"), 0o644),
	); err != nil {
		t.Fatal(err)
	}
}

// streamPins starts some engines, and sends them pins. Their names and the pins' IDs begin with prefix.
func (c *Cluster) streamPins(prefix string, count int) {
	c.t.Helper()
	const engines = 4
	prompt := tokenSequence(0, 256)
	var routers errgroup.Group
	for i := range engines {
		instance := fmt.Sprint(prefix, "-", i)
		c.startWorkerWith(prompt, simworker.Options{Instance: instance})
		routers.Go(func() error {
			for n := range count / engines {
				id := fmt.Sprint(instance, "-", n)
				pin := map[string]any{"event_id": id, "instance_id": instance, "location": rareLocation,
					"tokens": prompt}
				if status, body, err := c.Post(c.replicas[0], "/pin", pin); err != nil || status != http.StatusOK {
					return fmt.Errorf("pin %s: got %d %s (%v), want 200", id, status, body, err)
				}
			}
			return nil
		})
	}
	if err := routers.Wait(); err != nil {
		c.t.Fatal(err)
	}
}
