package hitrate

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	figures "github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

func TestMeter_TotalsEqualTheServersCounters(t *testing.T) {
	for seed := range uint64(5) {
		withFixture(t, func(t *testing.T, f *fixture) {
			rng := rand.New(rand.NewPCG(seed, 0))
			ids := []string{"a", "b", "c"}
			for _, id := range ids {
				f.start(id, withoutP2P)
			}
			var requested, hit uint64
			for step := range 60 {
				id := ids[rng.IntN(len(ids))]
				n := 1 + rng.Uint64N(1000)
				f.serve(id, n, n/3)
				requested, hit = requested+n, hit+n/3
				switch rng.IntN(6) {
				case 0: // A restart loses what was not scraped. The new process may overtake the old counters.
					f.settle()
					f.start(id, withoutP2P)
				case 1:
					f.elect(rng.IntN(3))
				case 2: // The new leader has just restarted.
					f.settle()
					f.elect(noLeader)
					leader := rng.IntN(3)
					f.restartReplica(leader)
					f.elect(leader)
				case 3: // The server expires, and returns with its counters.
					f.directory.Deregister(id, 0, 0)
					f.settle()
					f.register(id, withoutP2P)
				case 4:
					if got := f.settle().Total; got.Requested != requested || got.Hit != hit {
						t.Fatalf("seed %d, step %d: got %+v, want %d of %d tokens", seed, step, got, hit, requested)
					}
				}
				time.Sleep(time.Duration(rng.IntN(4000)) * time.Millisecond)
			}
		})
	}
}

func TestMeter_RatesCoverOnlyRecentTraffic(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.start("a", withoutP2P)
		f.change("a", func(s *fakeServer) { s.started = time.Now().Add(-time.Hour) })
		f.serve("a", 1000, 1000)
		if got := f.settle(); got.Served != nil || got.Total.Hit != 0 {
			t.Errorf("got %+v for a server's earlier history, want neither totals nor a rate", got)
		}
		f.serve("a", 100, 25)
		f.elect(1)
		if got := f.settle(); *got.Served != 0.25 || *got.Models["m"].L1 != 0.25 || *got.LastMinute.Served != 0.25 {
			t.Errorf("got %+v, want a hit rate of 0.25", got)
		}
		time.Sleep(time.Minute)
		if got := f.settle(); got.Served == nil || got.LastMinute.Served != nil {
			t.Errorf("got %+v after a minute, want a rate only for the whole window", got)
		}
		time.Sleep(figures.Window)
		if got := f.settle(); got.Served != nil {
			t.Errorf("got the rate %v after an idle window, want none", *got.Served)
		}
	})
}

func TestMeter_ReportsWhatItDoesNotKnow(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		time.Sleep(time.Minute)
		if got := f.meters[0].Report(); got != nil {
			t.Errorf("got %+v without servers, want no report", got)
		}
		f.start("a", withoutP2P)
		f.start("b", withoutP2P)
		f.serve("a", 100, 50)
		f.change("b", func(s *fakeServer) { s.failure = errors.New("connection refused") })
		got := f.settle()
		want := []figures.ScrapeError{{Server: "b", Error: "connection refused"}}
		if c := got.Servers; *got.Served != 0.5 || c.Scraped != 1 || c.Failed != 1 || !slices.Equal(c.Errors, want) {
			t.Errorf("got %+v, want the rate of a and the error of b", got)
		}
		f.elect(noLeader)
		time.Sleep(time.Minute)
		if got := f.settle(); !got.Stale || got.Served != nil || got.Total.Hit != 50 {
			t.Errorf("got %+v without a leader, want stale totals and no rate", got)
		}
	})
}

func TestMeter_ScrapesALargeFleetAtAConstantRate(t *testing.T) {
	const servers = 3000
	withFixture(t, func(t *testing.T, f *fixture) {
		for i := range servers {
			id := fmt.Sprintf("lmcache-server-%016x", rand.Uint64())
			f.start(id, withoutP2P)
			f.serve(id, rand.Uint64N(1e10), uint64(i))
		}
		const elapsed = 130 * time.Second
		time.Sleep(elapsed)
		var scrapes int64
		f.locked(func() {
			for _, s := range f.servers {
				scrapes += s.scrapes
			}
		})
		report, size := f.meters[2].Report(), len(f.meters[2].current.Load().encoded)
		t.Logf("%d scrapes in %s; a follower copies %d bytes per round", scrapes, elapsed, size)
		if scrapes > 51*int64(elapsed.Seconds()) || size > 200<<10 || report.Servers.Scraped != servers {
			t.Errorf("got %d scrapes, a ledger of %d bytes and %+v", scrapes, size, report.Servers)
		}
	})
}

func TestMeter_TakesLittleOfASlowServersTime(t *testing.T) {
	for _, renderTime := range []time.Duration{100 * time.Millisecond, time.Second, 4 * time.Second} {
		withFixture(t, func(t *testing.T, f *fixture) {
			f.useOneReplica()
			f.start("quick", withoutP2P)
			f.start("slow", withoutP2P)
			f.change("slow", func(s *fakeServer) { s.renderTime = renderTime })
			elapsed := 600 * renderTime
			for began := time.Now(); time.Since(began) < elapsed; time.Sleep(time.Minute) {
				f.serve("slow", 100, 25)
			}
			var quick, slow int64
			f.locked(func() { quick, slow = f.servers["quick"].scrapes, f.servers["slow"].scrapes })
			if share := float64(slow) * renderTime.Seconds() / elapsed.Seconds(); share > 0.02 || share < 0.005 {
				t.Errorf("scrapes of %v take %.1f%% of the server's time, want 0.5%% to 2%%", renderTime, 100*share)
			}
			if want := int64(elapsed / minRoundLength); quick < want-1 {
				t.Errorf("got %d scrapes of the other server, want %d", quick, want)
			}
			if got := f.meters[0].Report(); got.Servers.Scraped != 2 || got.Served == nil || *got.Served != 0.25 {
				t.Errorf("got %+v between two scrapes of %v, want both servers and the rate", got, renderTime)
			}
		})
	}
}

func TestMeter_ReportsAServerThatIsTooSlowForTheWindow(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.start("a", withoutP2P)
		f.change("a", func(s *fakeServer) { s.renderTime = 8 * time.Second })
		time.Sleep(7 * time.Minute)
		c := f.settle().Servers
		if c.Scraped != 0 || c.Failed != 1 || !strings.Contains(c.Errors[0].Error, "takes 8s") {
			t.Errorf("got %+v, want the response time as the cause", c)
		}
		f.serve("a", 100, 25)
		time.Sleep(2 * time.Minute)
		if got := f.settle(); got.Served == nil || *got.Served != 0.25 {
			t.Errorf("got %+v after the next scrape, want a hit rate of 0.25", got)
		}
	})
}

func TestMeter_ResumesSoonAfterOneStall(t *testing.T) {
	const stall = 4 * time.Second
	for name, before := range map[string]func(*fixture){
		"the first scrape of a server": func(*fixture) {},
		"a later scrape":               func(f *fixture) { f.settle() },
		"the first scrape of a leader": func(f *fixture) {
			f.settle()
			f.elect(1)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(t *testing.T, f *fixture) {
				f.start("a", withoutP2P)
				before(f)
				f.stallOneScrape("a", stall)
				f.serve("a", 100, 25)
				time.Sleep(4 * stall)
				if got := f.settle().Total.Requested; got != 100 {
					t.Errorf("got %d tokens, want 100", got)
				}
			})
		})
	}
}

// The pause after the second scrape is longer than the cluster's age, but shorter than the window.
func TestMeter_DoesNotReportASlowServerOfANewCluster(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.start("a", withoutP2P)
		f.change("a", func(s *fakeServer) { s.renderTime = 1700 * time.Millisecond })
		for began := time.Now(); time.Since(began) < 7*time.Minute; {
			if c := f.settle().Servers; c.Failed != 0 {
				t.Fatalf("after %v: got %+v, want no failure", time.Since(began), c)
			}
			time.Sleep(time.Second)
		}
	})
}

func TestMeter_BacksOffFromAServerThatTimesOutAndExpires(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.useOneReplica()
		f.start("a", withoutP2P)
		f.change("a", func(s *fakeServer) { s.renderTime = time.Hour })
		for range 60 {
			time.Sleep(45 * time.Second)
			f.directory.Deregister("a", 0, 0)
			time.Sleep(10 * time.Second)
			f.register("a", withoutP2P)
		}
		f.change("a", func(s *fakeServer) {
			if s.scrapes > 12 {
				t.Errorf("got %d scrapes in 55 minutes, want at most 12", s.scrapes)
			}
		})
	})
}

func TestMeter_WithoutScrapesCountsOnlyServersThatCannotLoad(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.noScrapes = true
		f.restartReplica(1)
		f.elect(1)
		f.start("a", withoutP2P)
		f.start("b", withoutP2P)
		f.start("peer", withP2P)
		f.compute("a", span{first: 0, count: 10})
		f.compute("b", span{first: 0, count: 10})
		f.load("peer", span{first: 0, count: 10})
		got := f.settle()
		if c := got.Servers; !c.Off || c.Scraped+c.Failed > 0 || got.Served != nil || *got.RecomputedShare != 0.5 {
			t.Errorf("got %+v, want only a recomputed share of 0.5", got)
		}
		f.change("a", func(s *fakeServer) {
			if s.scrapes > 0 {
				t.Errorf("got %d scrapes, want none", s.scrapes)
			}
		})
	})
}

func TestLedger_ForgetsTheLongestAbsentServers(t *testing.T) {
	l := (&ledger{}).next()
	l.record("registered", reading{})
	l.record("oldest", reading{})
	l = l.next()
	for i := range maxAbsentServers {
		l.record(fmt.Sprint(i), reading{})
	}
	l.finishRound(time.Second, map[string]bool{"registered": true})
	if _, kept := l.Servers["oldest"]; kept || len(l.Servers) != maxAbsentServers+1 {
		t.Errorf("got %d servers (oldest kept: %v), want all but the oldest", len(l.Servers), kept)
	}
}

// A replica that was cut off while the others restarted has a later round than the new leader.
func TestMeter_AdoptsALedgerOfALaterTermWithAnEarlierRound(t *testing.T) {
	meterAt := func(term, round uint64) *Meter {
		m, l := New(Options{}), (&ledger{}).next()
		l.Term, l.Round = term, round
		m.publish(l, l.encode(), time.Now())
		return m
	}
	fetch := func(m, from *Meter) {
		m.fetch(t.Context(), func(_ context.Context, path string, body []byte) ([]byte, error) {
			response := httptest.NewRecorder()
			from.PeerHandler().ServeHTTP(response, httptest.NewRequest(http.MethodPost, path, bytes.NewReader(body)))
			return response.Body.Bytes(), nil
		})
	}
	returning, leader := meterAt(3, 1000), meterAt(5, 2)
	fetch(leader, returning)
	fetch(returning, leader)
	if want := (version{5, 2}); returning.version() != want || leader.version() != want {
		t.Errorf("got versions %v and %v, want %v on both replicas", returning.version(), leader.version(), want)
	}
}
