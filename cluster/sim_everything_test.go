//go:build !nosim

//test:tier gate
package cluster_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/internal/sim/simserver"
)

// TestSim_Everything combines the ordinary faults with erasures, purges, replacements, suspends, lost acknowledgments
// and restored volumes, while both planes are in use and consistency checks run. After each cycle of faults:
//   - The replicas converge within a bound. Only a restored volume may cause a repair.
//   - No write is lost that was acknowledged after the last restore.
//   - The cycle's purge is verified, unless reports were lost. Nothing of its tenant is left, and others lose nothing.
//
// sim_safety_test.go has the faults.
//
//test:tier nightly
func TestSim_Everything(t *testing.T) {
	gcPercent := debug.SetGCPercent(800)
	var runs, verified atomic.Int64
	t.Cleanup(func() {
		debug.SetGCPercent(gcPercent)
		t.Logf("%d purges were verified in %d runs", verified.Load(), runs.Load())
		if !t.Failed() && verified.Load() < runs.Load() {
			t.Errorf("got %d verified purges, want at least %d", verified.Load(), runs.Load())
		}
	})
	cluster.RunSimSeeds(t, 2, func(t *testing.T, seed uint64) {
		s := newTenantScenario(t, seed, cluster.StartEverything)
		for cycle := range 8 { // Three rollbacks at most, because that many repairs are allowed in an hour.
			rollBack := cycle%3 == 1
			id := s.storeAndNamePurge(cycle)
			var operator sync.WaitGroup
			operator.Go(func() {
				time.Sleep(s.duration(0, 2*time.Second))
				s.startPurge(id)
			})
			defer operator.Wait() // It must not outlive a failed run.
			s.cluster.RunEverything(cycle, rollBack)
			operator.Wait()
			if s.checkPurge(id, rollBack) {
				verified.Add(1)
			}
		}
		runs.Add(1)
	})
}

// TestSim_LeaseAfterSleep tests that a lease that is taken or renewed after a single replica's machine was suspended
// lasts for its TTL, even if a restart then makes cluster time catch up.
func TestSim_LeaseAfterSleep(t *testing.T) {
	cluster.RunSimSeeds(t, 1, func(t *testing.T, seed uint64) {
		s := newTenantScenario(t, seed, func(t *testing.T, _ uint64, app cluster.SimApp) cluster.SimCluster {
			return cluster.StartSoleReplica(t, app)
		})
		lease := func(id string, ttl int) {
			request := map[string]any{
				"pin_id": id, "model_name": ordinaryModel, "world_size": 1, "token_ids": s.kept, "ttl_seconds": ttl,
			}
			if response, _ := s.replicas.retry(http.MethodPost, "/cache/pins", request, nil); !response.ok() {
				t.Fatalf("lease %s: got %s, want success", id, response)
			}
		}
		lease("old", 3600)
		lease("renewed", 3600)
		s.cluster.Suspend(s.duration(2*time.Hour, 100*time.Hour))
		time.Sleep(s.duration(0, 3*time.Second))
		lease("new", 60)
		lease("renewed", 60)
		s.cluster.Restart()
		for _, step := range []struct {
			wait time.Duration
			want map[string]bool
		}{
			{40 * time.Second, map[string]bool{"old": false, "new": true, "renewed": true}},
			{30 * time.Second, map[string]bool{"new": false, "renewed": false}},
		} {
			time.Sleep(step.wait)
			for id, want := range step.want {
				if response := s.replicas.read("/cache/pins/"+id, nil); response.ok() != want {
					t.Errorf("lease %s: got %s, want it to exist: %v", id, response, want)
				}
			}
		}
	})
}

// tenantScenario is a cluster with two MP servers. The first holds the prompts of the tenant "leaver", which purges
// delete, and the second a prompt of the default tenant.
type tenantScenario struct {
	*jobScenario
	servers *simserver.Fleet
	kept    []int64
}

func newTenantScenario(t *testing.T, seed uint64,
	start func(*testing.T, uint64, cluster.SimApp) cluster.SimCluster,
) *tenantScenario {
	s := &tenantScenario{jobScenario: &jobScenario{t: t, seed: seed, start: time.Now()}, kept: twoChunks(-1)}
	s.rand = rand.New(&lockedSource{source: rand.NewPCG(seed, 700)})
	s.replicas = &replicaSet{s: s.jobScenario, erases: true, processes: map[string]*replicaProcess{}}
	options := simserver.Options{
		Model: ordinaryModel, ChunkSize: fleetChunkSize, ChunkBytes: fleetChunkBytes, Capacity: 400, MemoryOnly: true,
		Transport: s.replicas,
	}
	for _, id := range replicaIDs {
		options.Coordinators = append(options.Coordinators, "http://"+id)
	}
	var err error
	s.servers, err = simserver.NewFleet(simserver.FleetOptions{Servers: 2, Server: options,
		Configure: func(i int, o *simserver.Options) { o.Salt = []string{"leaver", ""}[i] }})
	if err != nil {
		t.Fatal(err)
	}
	s.replicas.servers = s.servers
	s.cluster = start(t, seed, s.replicas.startProcess)

	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	t.Cleanup(func() {
		for i := range 2 {
			if err := s.servers.Server(i).Kill(); err != nil {
				t.Error(err)
			}
		}
	})
	if err := s.servers.Start(ctx); err != nil {
		t.Fatal(err)
	}
	s.servers.Server(1).Store(s.kept)
	return s
}

// twoChunks returns the prompt with the given number.
func twoChunks(number int) []int64 {
	ids := make([]int64, 2*fleetChunkSize)
	for i := range ids {
		ids[i] = int64(1000*(number+2) + i)
	}
	return ids
}

// storeAndNamePurge stores the prompt of a cycle, and returns the ID of the purge that is to delete it.
func (s *tenantScenario) storeAndNamePurge(cycle int) string {
	s.servers.Server(0).Store(twoChunks(cycle))
	for i := range 2 {
		s.servers.Server(i).Report(s.t.Context())
	}
	return fmt.Sprint("purge-", cycle)
}

func (s *tenantScenario) startPurge(id string) {
	request := map[string]any{"cache_salt": "leaver", "event_id": id}
	if response, _ := s.replicas.retry(http.MethodPost, "/cache/purges", request, nil); !response.ok() {
		s.violation("a purge starts", "%s: %s", id, response)
	}
}

// checkPurge waits for the end of a purge, and reports whether it was verified. A rollback may have lost the purge.
//
// After a lost report, a purge would wait in vain for the repair of the index. The operator then cancels it, and
// restarts the servers.
func (s *tenantScenario) checkPurge(id string, rolledBack bool) bool {
	const waitTimeout = 3 * time.Minute // After an interrupted snapshot, a replica erases nothing for two minutes.
	for deadline := time.Now().Add(waitTimeout); !s.t.Failed(); time.Sleep(500 * time.Millisecond) {
		var purge struct {
			Status    string
			Verified  bool
			Obstacles []struct{ Reason string }
		}
		response := s.replicas.read("/cache/purges/"+id, &purge)
		left := len(s.servers.Server(0).Contents())
		switch {
		case response.status == http.StatusNotFound && rolledBack:
			s.restartServers()
			return false
		case !response.ok():
			s.violation("a job keeps its ID", "%s: %s", id, response)
		case s.servers.Server(1).Holds(s.kept) != len(s.kept):
			s.violation("a purge deletes only its selection", "%s has deleted another tenant's prompt", id)
		case purge.Verified && left > 0:
			s.violation("a verified purge leaves nothing", "%s has left %d chunks: %s", id, left, response)
		case purge.Verified:
			return true
		case slices.ContainsFunc(purge.Obstacles, func(o struct{ Reason string }) bool {
			return o.Reason == "index_incomplete"
		}):
			s.replicas.retry(http.MethodDelete, "/cache/purges/"+id, nil, nil)
			s.restartServers()
			return false
		case purge.Status != "pending" || time.Now().After(deadline):
			s.violation("a purge succeeds after the faults", "%s: %s", id, response)
		}
	}
	return false
}

func (s *tenantScenario) restartServers() {
	ctx, cancel := context.WithTimeout(s.t.Context(), time.Minute)
	defer cancel()
	for i := range 2 {
		if err := s.servers.Restart(ctx, i); err != nil {
			s.t.Fatal(err)
		}
	}
	s.servers.Server(1).Store(s.kept)
}
