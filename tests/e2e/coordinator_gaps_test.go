package e2e

import (
	"context"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"net/http"
	"os/exec"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simserver"
)

// TestCoordinator_EventGapsCloseAfterReplicaKills kills replicas ten times while MP servers report without a relay.
// After two turnovers of L1, the index must equal the servers' contents. No server restarts.
func TestCoordinator_EventGapsCloseAfterReplicaKills(t *testing.T) {
	t.Parallel()
	const (
		servers, kills          = 3, 10
		chunkSize, promptChunks = 16, 4
		capacityPrompts         = 100
		systemPrompt            = 0
	)
	c := StartCluster(t, 3, ClusterOptions{Coordinator: true, Args: []string{"--instance-timeout", "600"}})
	options := simserver.Options{
		MemoryOnly: true, LocalLookups: true, ChunkSize: chunkSize, Capacity: capacityPrompts * promptChunks,
		EvictionInterval: -1, Heartbeat: time.Second, Flush: 100 * time.Millisecond, Patience: readyTimeout,
	}
	for _, r := range c.Replicas() {
		options.Coordinators = append(options.Coordinators, r.URL(""))
	}
	fleet, err := simserver.NewFleet(simserver.FleetOptions{Servers: servers, Server: options})
	if err == nil {
		err = fleet.Start(t.Context())
	}
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := fleet.Stop(); err != nil {
			t.Error(err)
		}
	}()

	prompt := func(n int64) (ids []int64) {
		for i := range int64(chunkSize * promptChunks) {
			ids = append(ids, 100*n+i)
		}
		return ids
	}
	// serve sends every server one new prompt per tick, and a system prompt that is never evicted.
	var lastPrompt atomic.Int64
	serve := func(ctx context.Context, prompts int) {
		ticker := time.NewTicker(20 * time.Millisecond)
		defer ticker.Stop()
		for n := 0; n < prompts && ctx.Err() == nil; n++ {
			<-ticker.C
			for i := range servers {
				fleet.Server(i).Serve(prompt(lastPrompt.Add(1)))
				fleet.Server(i).Serve(prompt(systemPrompt))
			}
		}
	}

	loadCtx, stopLoad := context.WithCancel(t.Context())
	var load sync.WaitGroup
	defer load.Wait()
	defer stopLoad()
	load.Go(func() { serve(loadCtx, 1<<30) })
	for kill := range kills {
		victim := c.Leader()
		if kill%2 == 1 {
			victim = c.Followers()[kill/2%2]
		}
		// A kill loses events only if a report is under way, so one server also loses reports for certain.
		unlucky := fleet.Server(kill % servers)
		unlucky.LoseReports(true)
		unlucky.Serve(prompt(lastPrompt.Add(1)))
		unlucky.Report(t.Context())
		victim.Kill()
		victim.Restart()
		unlucky.LoseReports(false)
	}
	c.Await()
	stopLoad()
	load.Wait()

	// A repair restarts after an election or another loss, and a busy machine can cause either. The two
	// turnovers then count from there.
	type disruptions struct {
		term       uint64
		lostEvents int
	}
	var before disruptions
	var turnedOver time.Time
	Eventually(t, readyTimeout, "every replica's index equals the servers' contents, and no gap is left", func() error {
		leader, err := c.Status(c.Leader())
		if err != nil {
			return err
		}
		if now := (disruptions{term: leader.Term, lostEvents: fleet.Stats().Lost}); now != before {
			before = now
			serve(t.Context(), 2*capacityPrompts)
			turnedOver = time.Now()
		}
		for _, r := range c.Replicas() {
			for i := range servers {
				if err := indexEqualsL1(t, r, fleet.Server(i)); err != nil {
					return err
				}
			}
			if status := healingOf(t, r); len(status.Incomplete) > 0 || status.Repairs < servers {
				return fmt.Errorf("got healing %+v, want nothing incomplete and at least %d repairs", status, servers)
			}
		}
		return nil
	})
	t.Logf("%d events were lost; %v after the second turnover, healing is %+v",
		fleet.Stats().Lost, time.Since(turnedOver).Round(100*time.Millisecond), healingOf(t, c.Leader()))
	Eventually(t, readyTimeout, "kvctrld status --strict exits with 0", func() error {
		output, err := exec.Command(Binary(t), "status", "--strict", "--addr", c.Leader().URL("")).CombinedOutput()
		if err != nil {
			return fmt.Errorf("%w: %s", err, output)
		}
		return nil
	})
	c.Converge()
}

// healingStatus is the healing section of GET /status.
type healingStatus struct {
	Incomplete []map[string]any `json:"incomplete"`
	Repairs    int              `json:"repairs_completed"`
	Added      int              `json:"keys_added"`
	Removed    int              `json:"keys_removed"`
}

func healingOf(t *testing.T, r *Replica) healingStatus {
	var status struct{ Healing healingStatus }
	_, body := doRequest(t, http.MethodGet, r.URL("/status"), "")
	_ = json.Unmarshal([]byte(body), &status) // A failed request shows as no repairs.
	return status.Healing
}

// indexEqualsL1 returns an error unless a replica lists exactly the chunks that a server holds in L1.
func indexEqualsL1(t *testing.T, r *Replica, server *simserver.Server) error {
	var page struct {
		Keys []struct {
			Key struct {
				Hash string `json:"chunk_hash_hex"`
			}
		}
	}
	_, body := doRequest(t, http.MethodGet, r.URL("/directory/keys?tier=l1&limit=10000&instance_id="+server.ID()), "")
	if err := json.Unmarshal([]byte(body), &page); err != nil {
		return err
	}
	missing := map[string]bool{}
	for chunk := range server.Contents() {
		missing[hex.EncodeToString([]byte(chunk.Hash))] = true
	}
	stale := 0
	for _, listed := range page.Keys {
		if !missing[listed.Key.Hash] {
			stale++
		}
		delete(missing, listed.Key.Hash)
	}
	if len(missing) > 0 || stale > 0 {
		return fmt.Errorf("%s: got %d missing and %d stale chunks, want none", server.ID(), len(missing), stale)
	}
	return nil
}
