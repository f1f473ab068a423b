//go:build !nosim

package cluster_test

import (
	"bytes"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/internal/sim/simserver"
)

const (
	pinMissing     = "no acknowledged pin is missing"
	releaseTooWide = "no release affects another pin"
)

// pinClient pins, leases and releases prompts, one request at a time, and keeps a model of the acknowledged pins. It
// also takes and restores backups, because a restore takes the model back to that of the backup.
type pinClient struct {
	s      *jobScenario
	lastID int
	// releasedIDs are the named pins that were released since the last restore.
	releasedIDs []string

	backup     *cluster.SimBackup
	backupPins []*modelPin // the pins that the backup certainly has

	mu   sync.Mutex // guards pins, which only the client's goroutine changes
	pins []*modelPin
}

// modelPin is an acknowledged pin or lease.
type modelPin struct {
	id        string // empty if the client has not named the pin; such a pin has a prompt of its own
	prompt    prompt
	expires   time.Time // zero without a TTL
	protected time.Time // since when the cluster has the pin
}

func (p *modelPin) live() bool { return p.expires.IsZero() || time.Now().Before(p.expires) }

func (p *modelPin) String() string { return fmt.Sprintf("pin %q of %s", p.id, p.prompt.name) }

func (p *modelPin) request() map[string]any {
	return map[string]any{"model_name": p.prompt.model, "world_size": 1, "token_ids": p.prompt.tokens}
}

func hexOf(hash string) []byte { return hex.AppendEncode(nil, []byte(hash)) }

// run sets a quota, and sends random requests until ctx ends. It also takes a backup, and restores it in place or on a
// spare machine.
func (c *pinClient) run(ctx context.Context) {
	const limitGiB = 8.0 * fleetChunkBytes / (1 << 30)
	response, _ := c.s.replicas.retry(http.MethodPut, "/quota/_default", map[string]any{"limit_gb": limitGiB}, nil)
	c.s.tracef("quota set: %s", response)
	restoreSteps := []func() (done bool){c.takeBackup, c.restoreOnSpare}
	if c.s.seed%2 == 0 {
		restoreSteps[1] = c.restoreInPlace
	}
	c.s.repeat(ctx, 200*time.Millisecond, 2*time.Second, func() {
		switch {
		case len(restoreSteps) > 0 && c.s.oneIn(4):
			if restoreSteps[0]() {
				restoreSteps = restoreSteps[1:]
			}
		case len(c.pins) > 0 && c.s.oneIn(3):
			c.release(c.pins[c.s.rand.IntN(len(c.pins))])
		default:
			c.pin()
		}
	})
}

// pin creates a named or unnamed pin, with or without a TTL.
func (c *pinClient) pin() {
	pin := &modelPin{prompt: c.s.fleet.knownPrompts()[0]}
	named := c.s.oneIn(2)
	if named {
		c.lastID++
		pin.id = fmt.Sprint("pin-", c.lastID)
	} else {
		pin.prompt = c.s.fleet.extend(pin.prompt, 1)
	}
	request := pin.request()
	if named {
		request["pin_id"] = pin.id
	}
	if c.s.oneIn(2) {
		ttl := 5 + c.s.rand.IntN(120)
		request["ttl_seconds"] = ttl
		pin.expires = time.Now().Add(time.Duration(ttl) * time.Second)
	}
	var response apiResponse
	if named {
		response, _ = c.s.replicas.retry(http.MethodPost, "/cache/pins", request, nil)
	} else {
		response = c.s.replicas.call(http.MethodPost, "/cache/pins", request, nil)
	}
	c.s.tracef("%s (TTL %v): %s", pin, request["ttl_seconds"], response)
	if !response.ok() {
		return
	}
	pin.protected = time.Now()
	c.setPins(append(slices.Clone(c.pins), pin))
	c.s.counters.add("pins acknowledged", 1)
	c.verify(pinMissing)
}

// release releases a pin, and checks that all other pins remain.
func (c *pinClient) release(pin *modelPin) {
	without := func(pins []*modelPin) []*modelPin {
		return slices.DeleteFunc(slices.Clone(pins), func(p *modelPin) bool {
			return p.id == pin.id && p.prompt.name == pin.prompt.name
		})
	}
	c.setPins(without(c.pins))
	var response apiResponse
	var ambiguous bool
	switch {
	case pin.id != "":
		response, ambiguous = c.s.replicas.retry(http.MethodDelete, "/cache/pins/"+pin.id, nil, nil)
		if response.status == http.StatusNotFound && !ambiguous && pin.live() {
			c.s.violation(pinMissing, "release of %s: %s", pin, response)
		}
		c.releasedIDs = append(c.releasedIDs, pin.id)
	case pin.expires.IsZero() || time.Until(pin.expires) > time.Minute:
		response = c.s.replicas.call(http.MethodDelete, "/cache/pins", pin.request(), nil)
		ambiguous = response.outcomeUnknown()
	default:
		// The lease may expire first. A release by tokens could then take back the counted pins of other prompts.
		return
	}
	c.s.tracef("release of %s: %s", pin, response)
	if ambiguous { // the request may still be applied after a restore
		c.backupPins = without(c.backupPins)
	}
	if response.ok() {
		c.s.counters.add("pins released", 1)
	}
	c.verify(releaseTooWide)
}

// releaseAll releases the remaining pins one by one. A release that took another pin's protection from a shared chunk
// shows only when the chunk's last protection is gone.
func (c *pinClient) releaseAll() {
	for len(c.pins) > 0 && !c.s.t.Failed() {
		c.release(c.pins[c.s.rand.IntN(len(c.pins))])
	}
	for _, id := range c.releasedIDs {
		if response := c.s.replicas.read("/cache/pins/"+id, nil); response.status != http.StatusNotFound {
			c.s.violation("a released pin stays released", "pin %q: got %s, want 404", id, response)
		}
	}
}

func (c *pinClient) setPins(pins []*modelPin) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.pins = pins
}

// verify checks that every chunk of every live pin is protected.
func (c *pinClient) verify(invariant string) {
	var list struct {
		Pins []struct {
			Key struct {
				Hash  string `json:"chunk_hash_hex"`
				Model string `json:"model_name"`
			}
		}
	}
	if response := c.s.replicas.read("/cache/pins", &list); !response.ok() {
		c.s.violation("availability", "GET /cache/pins: %s", response)
		return
	}
	protected := map[simserver.ChunkID]bool{}
	for _, p := range list.Pins {
		protected[simserver.ChunkID{Model: p.Key.Model, Hash: p.Key.Hash}] = true
	}
	for _, pin := range c.pins {
		for i, hash := range pin.prompt.hashes {
			if pin.live() && !protected[simserver.ChunkID{Model: pin.prompt.model, Hash: string(hexOf(hash))}] {
				c.s.violation(invariant, "chunk %d of %s is not protected", i, pin)
				return
			}
		}
	}
}

// checkEviction checks that a quota eviction has not deleted pinned chunks. A delete that was sent before the pin was
// acknowledged may still arrive shortly afterwards.
func (c *pinClient) checkEviction(slot *serverSlot, deleted []simserver.ChunkID) {
	c.s.counters.add("chunks evicted by the quota", len(deleted))
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, pin := range c.pins {
		if !pin.live() || time.Since(pin.protected) < time.Second {
			continue
		}
		for _, id := range deleted {
			if id.Model == pin.prompt.model && slices.Contains(pin.prompt.hashes, id.Hash) {
				c.s.violation(pinMissing, "the quota has evicted a chunk of %s from %s", pin, slot.id)
				return
			}
		}
	}
}

// takeBackup takes a backup that has all acknowledged pins. It returns false if the cluster is unavailable.
func (c *pinClient) takeBackup() (done bool) {
	leader := c.s.replicas.leader()
	if leader == nil {
		return false
	}
	ctx, cancel := context.WithTimeout(leader.Context, 10*time.Second)
	defer cancel()
	if _, err := leader.Node.Read(ctx, cluster.Read{Consistency: cluster.Linearizable}); err != nil {
		return false
	}
	backup, err := leader.Node.Backup(ctx)
	if err != nil {
		return false
	}
	snapshot, err := io.ReadAll(backup)
	if errors.Join(err, backup.Close(), ctx.Err()) != nil {
		return false
	}
	c.backup = &cluster.SimBackup{Index: backup.Index, Term: backup.Term, Snapshot: snapshot}
	c.backupPins = c.pins
	c.s.tracef("backup taken at index %d", backup.Index)
	return true
}

// restoreInPlace replaces the state of the running cluster with the backup. It retries until that has succeeded.
func (c *pinClient) restoreInPlace() (done bool) {
	c.s.operator.restoreEpoch.Add(1)
	defer c.s.operator.restoreEpoch.Add(1)
	c.setPins(nil)
	c.releasedIDs = nil
	c.s.tracef("restoring the backup")
	deadline := time.Now().Add(5 * time.Minute)
	for {
		err := cluster.ErrNoLeader
		if leader := c.s.replicas.leader(); leader != nil {
			_, err = leader.Node.ReplaceState(leader.Context, bytes.NewReader(c.backup.Snapshot))
		}
		if err == nil {
			break
		}
		if time.Now().After(deadline) {
			c.s.violation("availability", "the backup cannot be restored: %v", err)
			return true
		}
		time.Sleep(time.Second)
	}
	c.s.tracef("backup restored")
	c.s.counters.add("restores in place", 1)
	var restored []*modelPin
	for _, pin := range c.backupPins {
		again := *pin
		again.protected = time.Now()
		restored = append(restored, &again)
	}
	c.setPins(restored)
	c.verify(pinMissing)
	return true
}

// restoreOnSpare runs a second cluster from the backup. No MP server contacts that cluster, so it must not contact any.
func (c *pinClient) restoreOnSpare() (done bool) {
	toServers := roundTripFunc(func(req *http.Request) (*http.Response, error) {
		c.s.violation("a spare cluster leaves the servers alone", "the spare sent %s %s", req.Method, req.URL)
		return nil, errors.New("blocked by the test")
	})
	app := func(p cluster.SimProcess) cluster.SimParts {
		_, parts := c.s.replicas.buildCoordinator(p, toServers)
		return parts
	}
	backup := *c.backup
	c.s.fleet.tasks.Go(func() {
		c.s.tracef("starting a spare cluster from the backup")
		if c.s.cluster.RunSpare(backup, app, 15*time.Second) {
			c.s.counters.add("restores on a spare machine", 1)
		}
	})
	return true
}
