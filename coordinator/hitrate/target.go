package hitrate

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/client"
	figures "github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

const (
	// scrapeTimeout is generous, because a server finishes its response even if nobody waits for it.
	scrapeTimeout     = 30 * time.Second
	maxReportedErrors = 5
)

// target is what the leader knows about one server.
type target struct {
	id      string
	account loadAccount
	pacer   client.Pacer
	due     time.Time // the earliest start of the next scrape
	running *scrape   // nil unless a scrape has started and is not in the ledger yet

	// hasLoaded is true once the server's counters have shown a load.
	hasLoaded bool
	// countedAt is when the server's stores were last counted.
	countedAt time.Time

	// The outcome of the latest scrapes, which stands until the next one.
	scraped    bool
	noHitRate  bool
	took       time.Duration // the response time of the last successful scrape
	failures   int           // consecutive
	err        error
	l2Stores   storeHistory
	l2Failures figures.StoreFailures
	l2Failing  bool
	history    failureHistory
	failing    []figures.Failures
}

// scrape is one request for a server's counters. Its results are valid once done is closed.
type scrape struct {
	done chan struct{}

	stores        *stores // those that were applied before the request
	began, ended  time.Time
	responseBytes int
	reading       reading
	err           error
}

// runScrape takes a server's stores and then reads its counters.
func (l *leadership) runScrape(ctx context.Context, id string, s *scrape) {
	ctx, cancel := context.WithTimeout(ctx, scrapeTimeout)
	defer cancel()
	s.stores = l.watcher.take(id)
	server, _ := l.opts.Directory.Server(id) // The address may have changed since the round began.
	s.began = time.Now()
	parser := newReadingParser()
	serverTime, err := l.opts.Scrape(ctx, server, parser.addLine)
	s.ended = time.Now()
	s.responseBytes = parser.bytes
	s.err = err
	if err == nil {
		s.reading, s.err = parser.finish(serverTime)
		l.reportOverflow(ctx, id, &s.reading)
	}
}

// takeScrape returns the target's scrape if it has ended, and sets the time of the next one.
func (t *target) takeScrape() *scrape {
	s := t.running
	if s == nil {
		return nil
	}
	select {
	case <-s.done:
		t.running = nil
		t.due = s.ended.Add(t.pacer.Pause(s.ended.Sub(s.began), s.err))
		return s
	default:
		return nil
	}
}

// enterReading adds a successful scrape to the ledger.
func (t *target) enterReading(l *ledger, s *scrape, c *converter) {
	r := &s.reading
	r.followsScrape = t.scraped
	l.record(t.id, *r)
	t.noHitRate = r.lacksHitRate
	if r.lacksCompletedStores(s.stores) {
		t.l2Stores = storeHistory{}
	}
	t.l2Failures, t.l2Failing = t.l2Stores.add(s.ended, r)
	t.failing = slices.DeleteFunc(t.history.add(t.id, s.ended, r), r.lacksSuccesses)
	t.hasLoaded = t.hasLoaded || r.loadedKeys > 0

	fresh, recomputed, known := t.account.computed(s.stores, r)
	switch {
	case known:
		t.enterComputed(l, c, fresh, recomputed)
	case !s.stores.canLoad && !t.hasLoaded:
		t.enterComputed(l, c, s.stores.fresh, s.stores.elsewhere)
	}
	t.scraped = true
	t.took = s.ended.Sub(s.began)
	t.failures = 0
}

// enterComputed adds computed keys to the ledger. Those that have piled up during a long outage stay out of the rates.
func (t *target) enterComputed(l *ledger, c *converter, fresh, recomputed tally) {
	isRecent := t.scraped || time.Since(t.countedAt) <= figures.Window
	c.enterOrDefer(l, computedKeys{server: t.id, fresh: fresh, recomputed: recomputed, isRecent: isRecent})
	t.countedAt = time.Now()
}

// unreadable reports whether the server's counters cannot be read. One failure is normal while a server starts.
func (t *target) unreadable() bool { return t.failures > 1 }

// enterState adds the outcome of the latest scrapes to the ledger.
func (t *target) enterState(l *ledger) {
	switch {
	case t.scraped && l.isInWindow(t.id):
		if t.noHitRate {
			enterFailure(l, t.id, "/metrics lacks a lookup counter, which this version of LMCache may have renamed")
		} else {
			l.Coverage.Scraped++
		}
		if t.l2Failing {
			l.FailingStores[t.id] = t.l2Failures
		}
		l.Failures = append(l.Failures, t.failing...)
	case t.scraped:
		enterFailure(l, t.id, fmt.Sprintf("GET /metrics takes %v, which is too slow to repeat every %.0f minutes",
			t.took.Round(100*time.Millisecond), figures.Window.Minutes()))
	case t.unreadable():
		enterFailure(l, t.id, t.err.Error())
	}
}

func enterFailure(l *ledger, server, cause string) {
	l.Coverage.Failed++
	if len(l.Coverage.Errors) < maxReportedErrors {
		l.Coverage.Errors = append(l.Coverage.Errors, figures.ScrapeError{Server: server, Error: cause})
	}
}
