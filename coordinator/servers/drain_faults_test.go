package servers

import (
	"context"
	"errors"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simserver"
	"github.com/kvctrl/kvctrl/registry"
)

func TestJob_KeepsRequestsWithinLoadTimeout(t *testing.T) {
	const chunk = 80 << 20
	// At the lower rate, even the first requests miss the deadline.
	for _, c := range []struct {
		link, chunkBytes int64
		maxTimeouts      int
	}{{1250e6, chunk, 0}, {12 << 20, chunk / 8, 4}} {
		for _, kind := range []registry.CommandKind{registry.CommandDrain, registry.CommandWarm} {
			slowLink := func(_ int, o *simserver.Options) {
				o.ChunkBytes, o.Capacity, o.Link = c.chunkBytes, 2560, c.link
			}
			withJobFleet(t, 2, slowLink, func(f *jobFleet) {
				for n := 1; n <= 4; n++ {
					f.sim.Server(0).Store(longPrompt(n, 128))
				}
				f.awaitReports()
				server := map[registry.CommandKind]int{registry.CommandWarm: 1}[kind]
				took := f.await(f.start(kind, server, CopyRequest{}))
				stats := f.sim.Server(1).Stats()
				ideal := time.Duration(512*c.chunkBytes/c.link) * time.Second
				if stats.L1 != 512 || int(stats.LoadTimeouts) > c.maxTimeouts || took > ideal*5/4+10*time.Second {
					t.Errorf("%s at %d B/s: got %d chunks and %d timeouts in %v, want 512 and at most %d in about %v",
						kind, c.link, stats.L1, stats.LoadTimeouts, took, c.maxTimeouts, ideal)
				}
			})
		}
	}
}

func TestDrain_BlamesItsOwnServerForFailedStaging(t *testing.T) {
	failPrefetches := func(f *jobFleet, count int64) {
		var attempts atomic.Int64
		f.setIntercept(func(server string, _ *http.Request, prefetch *Prompt) (*http.Response, error) {
			if prefetch != nil && server == serverID(0) && attempts.Add(1) <= count {
				return nil, errors.New("connection reset")
			}
			return nil, nil
		})
	}
	for want, spoil := range map[string]func(f *jobFleet){
		"done, copied 600, no_source_engine 600, saved 0.50": func(f *jobFleet) {
			f.sim.Server(0).Engine("m").Disconnect()
		},
		"done, copied 600, not_staged 600, saved 0.50": func(f *jobFleet) { failPrefetches(f, 1000) },
		"done, copied 1200, saved 1.00":                func(f *jobFleet) { failPrefetches(f, 3) },
	} {
		withJobFleet(t, 2, withDisks, func(f *jobFleet) {
			f.store(0, 1, 3)
			f.sim.Server(0).Evict(testPrompt(2))
			f.sim.Server(0).EvictSuffix(testPrompt(3), 2*testChunkSize)
			spoil(f)
			f.wantResult(f.drain(0), want)
		})
	}
}

func TestJob_CopiesPromptWhoseBeginningIsMissing(t *testing.T) {
	for name, job := range jobsToServer1 {
		if name == "move" {
			continue
		}
		withJobFleet(t, 2, withCapacities(100, 20), func(f *jobFleet) { // Each request loads one chunk.
			prompt := longPrompt(1, 8)
			f.sim.Server(0).Store(prompt)
			f.awaitReports()
			source, _ := f.dir.Server(serverID(0))
			keys := f.newMove("", 0, 1, prompt).Keys
			holes := Deletion{Keys: append(keys[:1], keys[3]), Tier: "l1"}
			_, err := NewClient("", f).Delete(f.t.Context(), source, holes)
			f.check(err)
			f.awaitReports()
			f.wantResult(job.start(f), strings.Replace(job.want, "400", "600", 1))
		})
	}
}

func TestDrain_SpendsNoTimeOnChunksEvictedSinceTheScan(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		f.store(0, 1, 100)
		id := f.start(registry.CommandDrain, 0, slowCopy())
		f.wantRunning(id, 5*time.Second)
		for n := 11; n <= 100; n++ {
			f.sim.Server(0).Evict(testPrompt(n))
		}
		if took := f.wantResult(id, "done, copied 4000, evicted 36000, saved 0.10"); took > 20*time.Second {
			t.Errorf("the drain took another %v, want at most 20s", took)
		}
	})
}

func TestDrain_LostReportCannotSatisfyMinSaved(t *testing.T) {
	for _, reveal := range []bool{false, true} {
		for evictions := range 3 { // The index then lists fewer keys than the server, as many, or more.
			withJobFleet(t, 2, nil, func(f *jobFleet) {
				f.store(0, 1, 4)
				f.store(1, 1, 2)
				f.loseReports(0, reveal, func(s *simserver.Server) {
					s.Store(testPrompt(5))
					for n := range evictions {
						s.Evict(testPrompt(1 + n))
					}
				})
				id := f.start(registry.CommandDrain, 0, CopyRequest{MinSaved: new(0.1)})
				f.await(id)
				got := f.describe(id)
				if !strings.HasPrefix(got, "failed below_min_saved") || !strings.HasSuffix(got, "index incomplete") {
					t.Errorf("%d lost evictions, gap visible: %t: got %s, want a failure", evictions, reveal, got)
				}
			})
		}
	}
}

func TestDrain_MinSavedRequiresReportFromIdleServer(t *testing.T) {
	for name, fault := range map[string]func(f *jobFleet){
		"the engine has disconnected": func(f *jobFleet) { f.sim.Server(0).Engine("m").Disconnect() },
		"all reports are lost":        func(f *jobFleet) { f.sim.Server(0).LoseReports(true) },
		"the first requested report is lost": func(f *jobFleet) {
			f.sim.Server(0).LoseReports(true)
			time.AfterFunc(5*time.Second, func() { f.sim.Server(0).LoseReports(false) })
		},
		"the server has no status": func(f *jobFleet) { f.setIntercept(withoutStatus) },
	} {
		withJobFleet(t, 2, nil, func(f *jobFleet) {
			f.store(0, 1, 4)
			f.store(1, 1, 4)
			f.loseReports(0, false, func(s *simserver.Server) { // The key count stays the same.
				s.Store(testPrompt(5))
				s.Evict(testPrompt(4))
			})
			fault(f)
			id := f.start(registry.CommandDrain, 0, CopyRequest{MinSaved: new(1.0)})
			f.await(id)
			if event, _ := f.state.Operation(id); !strings.Contains(event.Detail, "cannot be verified") {
				t.Errorf("%s: got %s (%s), want an unverifiable minimum", name, f.describe(id), event.Detail)
			}
		})
	}
}

func TestDrain_MinSavedRetriesRefusedRequestForReport(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		f.store(0, 1, 1)
		f.store(1, 1, 1)
		f.setIntercept(func(_ string, _ *http.Request, prefetch *Prompt) (*http.Response, error) {
			if prefetch != nil && f.prefetchesTo(0) <= 2 {
				return cannedResponse(http.StatusServiceUnavailable, `{"detail":"busy"}`), nil
			}
			return nil, nil
		})
		f.wantResult(f.start(registry.CommandDrain, 0, CopyRequest{MinSaved: new(1.0)}), "done, copied 0, saved 1.00")
		if sent := f.prefetchesTo(0); sent != 3 {
			t.Errorf("got %d prefetches, want 3", sent)
		}
	})
}

func TestDrain_EmptyServerSatisfiesMinSaved(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		f.wantResult(f.start(registry.CommandDrain, 0, CopyRequest{MinSaved: new(1.0)}), "done, copied 0, saved 1.00")
	})
}

func TestDrain_LateReportDoesNotFailMinSaved(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		f.store(0, 1, 1)
		f.store(1, 1, 2)
		f.sim.Server(0).DelayReports(true)
		f.sim.Server(0).Store(testPrompt(2))
		time.AfterFunc(2500*time.Millisecond, func() { f.sim.Server(0).DelayReports(false) })
		f.wantResult(f.start(registry.CommandDrain, 0, CopyRequest{MinSaved: new(1.0)}), "done, copied 0, saved 1.00")
	})
}

// damagedTokens is a store in which reading a damaged chunk drops it, until the next refresh restores it.
type damagedTokens struct {
	f                *jobFleet
	damaged, dropped map[string]bool
	restores         bool
}

func (d *damagedTokens) Read(ctx context.Context) {
	d.f.dir.Prefixes().ResolveOrphans(ctx)
	if d.restores {
		clear(d.dropped)
	}
}

func (d *damagedTokens) Parent(hash string) (string, bool) {
	info, _ := d.f.dir.Prefixes().Lookup([]byte(hash))
	return string(info.Parent), info.ParentKnown && !d.dropped[hash]
}

func (d *damagedTokens) Append(dst []uint32, hash string) []uint32 {
	if d.damaged[hash] {
		delete(d.damaged, hash)
		d.dropped[hash] = true
		return dst
	}
	dst, _ = d.f.dir.Prefixes().AppendTokens(dst, []byte(hash))
	return dst
}

func TestDrain_RetriesDamagedTokenIDs(t *testing.T) {
	for restores, want := range map[bool]string{
		true:  "done, copied 2400, saved 1.00",
		false: "failed nothing_copied, copied 0, parent_unknown 2400, saved 0.00",
	} {
		withJobFleet(t, 2, nil, func(f *jobFleet) {
			store := &damagedTokens{f: f, damaged: map[string]bool{}, dropped: map[string]bool{}, restores: restores}
			for n := 2; n <= 6; n++ {
				conversation := append(testPrompt(1), testPrompt(n)...)
				f.sim.Server(0).Store(conversation)
				for _, key := range f.newMove("", 0, 1, conversation).Keys {
					store.damaged[string(key.Hash)] = true
				}
			}
			f.awaitReports()
			f.jobs.env.Tokens = &customTokens{open: func() (TokenReader, error) { return store, nil }}
			f.wantResult(f.drain(0), want)
		})
	}
}

func TestDrain_DoesNotWaitForNewServerThatServesAnotherModel(t *testing.T) {
	withJobFleet(t, 2, func(i int, o *simserver.Options) { o.Model = []string{"m", "other"}[i] }, func(f *jobFleet) {
		f.store(0, 1, 1)
		f.check(f.sim.Restart(f.t.Context(), 1))
		took := f.wantResult(f.drain(0), "failed nothing_copied, copied 0, no_other_server 400, saved 0.00")
		if took > 20*time.Second {
			t.Errorf("the drain took %v, want at most 20s", took)
		}
	})
}

func TestJob_WaitsForSlowPeerHandshake(t *testing.T) {
	for name, job := range jobsToServer1 {
		if name == "move" {
			continue
		}
		withJobFleet(t, 2, func(_ int, o *simserver.Options) { o.PeerDiscovery = time.Minute }, func(f *jobFleet) {
			f.store(0, 1, 1)
			f.check(f.sim.Restart(f.t.Context(), 1))
			f.wantResult(job.start(f), job.want)
		})
	}
}

func TestDrain_IndexRepairsObeyRateLimit(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		f.store(0, 1, 8)
		f.loseReportsAtFirstPrefetch(20*time.Second, nil)
		id := f.start(registry.CommandDrain, 0, CopyRequest{BytesPerSecond: new(int64(promptBytes))})
		f.wantRunning(id, 20*time.Second)
		if sent := f.prefetchesTo(1); sent <= 8 || sent > 20 {
			t.Errorf("got %d prefetches in 20s, want some repairs and at most one prefetch per second", sent)
		}
		f.wantResult(id, "done, copied 3200, saved 1.00")
	})
}
