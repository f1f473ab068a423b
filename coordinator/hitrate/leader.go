package hitrate

import (
	"cmp"
	"context"
	"maps"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
)

const (
	// minRoundLength is the scrape interval of a small fleet.
	minRoundLength = 5 * time.Second
	// scrapeSpacing is the time that a round takes for each server. It makes the cost per second independent of the
	// fleet's size: a round of 3,000 servers takes two minutes.
	scrapeSpacing = 40 * time.Millisecond
	// maxBytesPerSecond lengthens the rounds if responses are large. LMCache has a series for each cache salt.
	maxBytesPerSecond = 8 << 20
	// roundGrace is how long a round waits for its last scrapes. Slower ones count in a later round.
	roundGrace         = 3 * time.Second
	maxScrapesInFlight = 256
	// maxLedgerWait is how long a leader without a ledger keeps asking, while most other replicas do not respond.
	maxLedgerWait = time.Minute
)

// leadership is the state that a leader keeps between rounds, and does not pass on.
type leadership struct {
	*Meter
	term    uint64
	watcher *storeWatcher
	targets map[string]*target
	scrapes panics.Group

	converter converter // of the previous round
}

// Lead measures the fleet until ctx ends. It is a leader task.
func (m *Meter) Lead(ctx context.Context, term uint64) error {
	l := &leadership{Meter: m, term: term, watcher: newStoreWatcher(m.opts.Directory), targets: map[string]*target{}}
	l.scrapes.SetLimit(maxScrapesInFlight)
	defer m.opts.Directory.ObserveDeletes(l.watcher)()
	ctx = l.scrapes.Attach(ctx)
	defer l.scrapes.Stop()

	// This replica may have just restarted, or missed the last rounds. Without a ledger, it would reset all totals.
	for began := time.Now(); !m.fetchFromAll(ctx) && m.current.Load() == nil && time.Since(began) < maxLedgerWait; {
		if !backoff.Sleep(ctx, followInterval) {
			return nil
		}
	}
	for pause := followInterval; backoff.Sleep(ctx, pause); {
		began := time.Now()
		responseBytes := l.runRound(ctx)
		length := max(minRoundLength, time.Duration(responseBytes/maxBytesPerSecond)*time.Second)
		pause = length - time.Since(began)
	}
	return nil
}

// runRound scrapes the servers that are due, and publishes the next ledger. It returns the total size of the responses.
func (l *leadership) runRound(ctx context.Context) (responseBytes int) {
	fleet := l.opts.Directory.State()
	if len(fleet.Servers) == 0 && l.current.Load() == nil {
		return 0
	}
	awaitScrapes(ctx, l.startScrapes(ctx, fleet.Servers))
	if ctx.Err() != nil {
		return 0
	}

	previous := &ledger{}
	length := minRoundLength
	if p := l.current.Load(); p != nil {
		previous = p.ledger
		length = time.Since(p.at)
	}
	next := previous.next()
	next.Term = l.term
	next.Coverage.Off = l.opts.Scrape == nil
	chunkSize := cmp.Or(fleet.ChunkSize, lmcache.DefaultChunkSize) // Servers before LMCache 0.5.7 do not report it.
	c := l.converter.next(l.opts.Directory.Chunks(), chunkSize)
	for _, keys := range l.converter.deferred {
		c.enter(next, keys)
	}
	registered := make(map[string]bool, len(fleet.Servers))
	for _, server := range fleet.Servers {
		registered[server.ID] = true
		responseBytes += l.enter(next, l.targets[server.ID], c)
	}
	l.converter = *c
	next.finishRound(length, registered)
	l.distribute(ctx, next)

	l.watcher.retain()
	// An overloaded server can expire and register again. That must not cut its pause short.
	maps.DeleteFunc(l.targets, func(id string, t *target) bool {
		if registered[id] {
			return false
		}
		t.takeScrape()
		return t.running == nil && time.Now().After(t.due)
	})
	return responseBytes
}

// startScrapes visits the servers at a constant rate, and starts a scrape of each one that is due.
func (l *leadership) startScrapes(ctx context.Context, servers []directory.Server) (started []*scrape) {
	for i := range servers {
		if i > 0 && !backoff.Sleep(ctx, scrapeSpacing) {
			break
		}
		id := servers[i].ID
		t := l.targets[id]
		if t == nil {
			t = &target{id: id, countedAt: time.Now()}
			l.targets[id] = t
		}
		if l.opts.Scrape == nil || t.running != nil || time.Now().Before(t.due) {
			continue
		}
		s := &scrape{done: make(chan struct{})}
		t.running = s
		started = append(started, s)
		l.scrapes.Go(func() {
			l.runScrape(ctx, id, s)
			close(s.done) // not after a panic, which leaves s incomplete
		})
	}
	return started
}

// awaitScrapes waits until the scrapes have ended, but at most for roundGrace.
func awaitScrapes(ctx context.Context, scrapes []*scrape) {
	ctx, cancel := context.WithTimeout(ctx, roundGrace)
	defer cancel()
	for _, s := range scrapes {
		select {
		case <-s.done:
		case <-ctx.Done():
			return
		}
	}
}

// enter adds what is known about a server to the next ledger. It returns the size of the server's response, if any.
func (l *leadership) enter(next *ledger, t *target, c *converter) (responseBytes int) {
	if s := t.takeScrape(); s != nil {
		responseBytes = s.responseBytes
		if s.err == nil {
			t.enterReading(next, s, c)
		} else {
			t.scraped = false
			t.failures++
			t.err = s.err
			l.watcher.putBack(t.id, s.stores) // The next reading will include their loads.
		}
	}
	// A server with nowhere to load from needs no counters: it has computed all that it stores.
	if (l.opts.Scrape == nil || t.unreadable()) && !t.hasLoaded && !l.watcher.canLoad(t.id) {
		s := l.watcher.take(t.id)
		t.enterComputed(next, c, s.fresh, s.elsewhere)
	}
	t.enterState(next)
	return responseBytes
}
