package hitrate

import (
	"context"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	figures "github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

const (
	// minRoundLength is the scrape interval of a small fleet.
	minRoundLength = 5 * time.Second
	// scrapeSpacing is the time between two scrapes. It makes the cost per second independent of the fleet's size: a
	// round of 3,000 servers takes two minutes.
	scrapeSpacing = 40 * time.Millisecond
	// maxBytesPerSecond lengthens the rounds if responses are large. LMCache has a series for each cache salt.
	maxBytesPerSecond = 8 << 20

	scrapeTimeout      = 3 * time.Second
	maxScrapesInFlight = int(scrapeTimeout / scrapeSpacing)
	maxReportedErrors  = 5
)

// leadership is the state that a leader keeps between rounds, and does not pass on.
type leadership struct {
	*Meter
	term    uint64
	watcher *storeWatcher
	targets map[string]*target
}

// target is a registered server.
type target struct {
	account  loadAccount
	l2Stores storeHistory
	failures int // consecutive failed scrapes

	// The results of the current round.
	stores  *stores
	reading reading
	err     error
}

// Lead measures the fleet until ctx ends. It is a leader task.
func (m *Meter) Lead(ctx context.Context, term uint64) error {
	l := &leadership{Meter: m, term: term, watcher: newStoreWatcher(m.opts.Directory)}
	defer m.opts.Directory.ObserveDeletes(l.watcher)()

	// This replica may have just restarted, or missed the last rounds.
	var fetches sync.WaitGroup
	for _, id := range m.opts.Cluster.OtherMembers() {
		fetches.Go(func() {
			m.fetch(ctx, func(ctx context.Context, path string, body []byte) ([]byte, error) {
				return m.opts.Cluster.AskMember(ctx, id, path, body)
			})
		})
	}
	fetches.Wait()

	for pause := followInterval; backoff.Sleep(ctx, pause); {
		began := time.Now()
		responseBytes := l.runRound(ctx)
		length := max(minRoundLength, time.Duration(responseBytes/maxBytesPerSecond)*time.Second)
		pause = length - time.Since(began)
	}
	return nil
}

// runRound scrapes all servers and publishes the next ledger. It returns the total size of the responses.
func (l *leadership) runRound(ctx context.Context) (responseBytes int) {
	fleet := l.opts.Directory.State()
	if len(fleet.Servers) == 0 && l.current.Load() == nil {
		return 0
	}
	targets := make(map[string]*target, len(fleet.Servers))
	registered := make(map[string]bool, len(fleet.Servers))
	sizes := make([]int, len(fleet.Servers))
	var scrapes errgroup.Group
	scrapes.SetLimit(maxScrapesInFlight)
	for i, server := range fleet.Servers {
		if i > 0 && !backoff.Sleep(ctx, scrapeSpacing) {
			break
		}
		t := l.targets[server.ID]
		if t == nil {
			t = &target{}
		}
		targets[server.ID], registered[server.ID] = t, true
		scrapes.Go(func() error {
			sizes[i] = l.scrape(ctx, server.ID, t)
			return nil
		})
	}
	_ = scrapes.Wait() // The scrapes keep their errors in the targets.
	if ctx.Err() != nil {
		return 0
	}
	l.targets = targets
	l.watcher.retain()

	previous, length := &ledger{}, minRoundLength
	if p := l.current.Load(); p != nil {
		previous, length = p.ledger, time.Since(p.at)
	}
	next := previous.next()
	next.Term = l.term
	for i, server := range fleet.Servers {
		targets[server.ID].enter(next, server.ID, fleet.ChunkSize)
		responseBytes += sizes[i]
	}
	next.finishRound(length, registered)
	l.publish(next, next.encode())
	return responseBytes
}

// scrape collects the results of one server for the current round, and returns the size of its response.
func (l *leadership) scrape(ctx context.Context, id string, t *target) (responseBytes int) {
	ctx, cancel := context.WithTimeout(ctx, scrapeTimeout)
	defer cancel()
	t.stores = l.watcher.take(id)
	server, _ := l.opts.Directory.Server(id) // The address may have changed since the round began.
	text, serverTime, err := l.opts.Scrape(ctx, server)
	if t.err = err; err == nil {
		t.reading, t.err = parseReading(text, serverTime)
	}
	return len(text)
}

// enter adds the target's results to the ledger.
func (t *target) enter(l *ledger, id string, chunkSize int64) {
	var r *reading
	if t.err == nil {
		r = &t.reading
		t.failures = 0
		l.record(id, t.reading)
		l.Coverage.Scraped++
		if failures, failing := t.l2Stores.add(time.Now(), r); failing {
			l.FailingStores[id] = failures
		}
	} else if t.failures++; t.failures > 1 {
		l.Coverage.Failed++
		if len(l.Coverage.Errors) < maxReportedErrors {
			l.Coverage.Errors = append(l.Coverage.Errors, figures.ScrapeError{Server: id, Error: t.err.Error()})
		}
	}
	for model, tokens := range t.account.computedTokens(t.stores, r, chunkSize) {
		l.add(model, tokens, true)
	}
}
