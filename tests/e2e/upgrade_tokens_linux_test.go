package e2e

import (
	"fmt"
	"sync"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

// TestUpgrade_KeepsTokenIDsUnderLoad upgrades a release one replica at a time while MP servers serve conversations,
// rolls back before the format level rises, and upgrades again. After each pass, every replica must have the token IDs
// and the parent of every chunk. Release 0.4.0 keeps them in its snapshots, and 0.5.0 in companion files.
func TestUpgrade_KeepsTokenIDsUnderLoad(t *testing.T) {
	testutil.SkipUnlessLong(t)
	t.Parallel()
	t.Run(fourthRelease, func(t *testing.T) { upgradeWithTokenIDs(t, fourthRelease, registry.Level4) })
	t.Run(fifthRelease, func(t *testing.T) { upgradeWithTokenIDs(t, fifthRelease, registry.Level5) })
}

func upgradeWithTokenIDs(t *testing.T, release string, oldLevel int) {
	const servers, capacity = 4, 600 // A status request counts so few chunks at once.
	old, current := Released(t, release), Binary(t)
	c := StartCluster(t, 3, ClusterOptions{Binary: old, Coordinator: true,
		Args: []string{"--instance-timeout", "600", "--log-bytes-snapshot", "1MiB"}})
	c.awaitLevel(oldLevel)
	receiver := c.Leader()
	f := startChatFleet(t, servers, receiver)
	f.chat(capacity, 32)

	roll := func(binary string, level int) {
		t.Helper()
		for _, r := range c.Replicas() {
			var load sync.WaitGroup
			if r != receiver { // MP servers do not resend what a stopped replica has missed.
				load.Go(func() { f.chat(capacity, 32) })
			}
			func() {
				defer load.Wait()
				if code := r.Terminate(); code != 0 {
					t.Fatalf("got exit code %d, want 0", code)
				}
				r.Use(binary)
				r.Restart(append([]string{"--format-level", fmt.Sprint(level)}, c.o.Args...)...)
			}()
			c.Await()
		}
		c.awaitLevel(level)
		f.chat(capacity, 32)
		c.Converge()
		want := f.copies() - (servers-1)*systemChunks
		for _, r := range c.Replicas() {
			Eventually(t, formTimeout, "the token IDs of all chunks", func() error {
				var status struct {
					Store struct {
						Cached     int `json:"cached_chunks"`
						WithParent int `json:"with_parent"`
					} `json:"prefix_store"`
				}
				if err := c.get(r, "/admin/status", &status); err != nil {
					return err
				}
				if s := status.Store; s.Cached != want || s.WithParent != want {
					return fmt.Errorf("%s at level %d: got %+v, want %d chunks", r.URL(""), level, s, want)
				}
				return nil
			})
		}
	}
	roll(current, oldLevel)
	roll(old, oldLevel)
	roll(current, registry.NewestLevel)
}
