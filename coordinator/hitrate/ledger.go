package hitrate

import (
	"bytes"
	"cmp"
	"compress/gzip"
	"encoding/json"
	"io"
	"maps"
	"slices"
	"time"

	figures "github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

const (
	// maxAbsentServers limits the servers that the ledger remembers although they are no longer registered. An expired
	// server may return with its counters intact, and must not be counted again.
	maxAbsentServers = 2000
	// maxLedgerBytes limits the size of a decompressed ledger.
	maxLedgerBytes = 64 << 20
)

// ledger is the state of the measurement after a round. A published ledger is immutable.
type ledger struct {
	Term     uint64                   `json:"term"`  // of the leader that wrote the ledger
	Round    uint64                   `json:"round"` // increases across leaders
	Totals   byModel                  `json:"totals"`
	Servers  map[string]serverReading `json:"servers"`
	Recent   []period                 `json:"recent"` // the rounds of the last figures.Window, oldest first
	Coverage figures.Coverage         `json:"coverage"`

	FailingStores map[string]figures.StoreFailures `json:"failing_stores,omitempty"` // by server
	Failures      []figures.Failures               `json:"failures,omitempty"`

	Clock     int64                       `json:"clock"` // the length of all rounds, in milliseconds
	Samples   map[string][]figures.Sample `json:"samples,omitempty"`
	increases map[string]serverIncrease   // of the current round

	Trend   figures.Trend   `json:"trend,omitempty"`
	Drop    *figures.Drop   `json:"drop,omitempty"`
	traffic figures.Traffic // of the current round
}

// serverReading is the last reading of a server, which Totals includes.
type serverReading struct {
	Round   uint64  `json:"round"`
	Started float64 `json:"started"`
	Models  byModel `json:"models"`

	DroppedEvents int64  `json:"dropped_events,omitempty"`
	Lookups       uint64 `json:"lookups,omitempty"`
	// StartedAt and ReadAt are the times of the server's start and of the reading, by the ledger's clock.
	StartedAt time.Duration `json:"started_at,omitempty"`
	ReadAt    time.Duration `json:"read_at,omitempty"`
}

// period holds the increase of the counts during one round.
type period struct {
	Length time.Duration `json:"length"`
	Models byModel       `json:"models"`
}

// next returns a copy of the ledger in which a new round has begun.
func (l *ledger) next() *ledger {
	next := &ledger{
		Round:   l.Round + 1,
		Totals:  byModel{},
		Servers: make(map[string]serverReading, len(l.Servers)),
		Recent:  append(slices.Clone(l.Recent), period{Models: byModel{}}),
		Clock:   l.Clock,
		Samples: l.Samples,
		Trend:   l.Trend,

		FailingStores: map[string]figures.StoreFailures{},
	}
	maps.Copy(next.Totals, l.Totals)
	maps.Copy(next.Servers, l.Servers)
	return next
}

// add adds tokens to the totals and, if they were counted recently, to the current round.
func (l *ledger) add(model string, tokens figures.Tokens, recent bool) {
	l.Totals.add(model, tokens)
	if _, named := l.Totals[model]; !named {
		model = otherModels
	}
	if recent && tokens != (figures.Tokens{}) {
		current := l.Recent[len(l.Recent)-1].Models
		current[model] = current[model].Plus(tokens)
	}
}

// record adds what a server has counted since its last reading. The first reading of a young process counts in full.
func (l *ledger) record(server string, r reading) {
	last, known := l.Servers[server]
	increase, sameProcess := last.increaseTo(r)
	// The rates must not include the history of a server that has run for hours without being scraped.
	recent := known && (r.followsScrape || l.Round-last.Round <= uint64(len(l.Recent)))
	var uptime *time.Duration
	if !known || !sameProcess {
		increase = r.models
		uptime = &r.uptime
		recent = recent || r.uptime <= figures.Window
		last = serverReading{StartedAt: l.now() - r.uptime}
	}
	l.Servers[server] = serverReading{
		Round: l.Round, Started: r.started, Models: r.models, DroppedEvents: r.droppedEvents, Lookups: r.lookups,
		StartedAt: last.StartedAt, ReadAt: l.now(),
	}
	for model, tokens := range increase {
		if !known && !recent && r.uptime > l.now()+figures.Window {
			// The server is older than the ledger. Its past may have been exported before, and would be a spike.
			tokens = figures.Tokens{}
		}
		l.add(model, tokens, recent)
	}
	if recent {
		l.noteIncrease(server, increase, uptime)
		l.noteRequests(server, last.lookupsUntil(r), increase)
	} else {
		l.noteIncrease(server, nil, new(time.Duration)) // The server's history resumes from here.
	}
}

// isInWindow reports whether a server's last reading is from one of the rounds that the rates cover. The current round
// has not displaced the oldest one yet, and no round is displaced before they fill the window.
func (l *ledger) isInWindow(server string) bool {
	var covered time.Duration
	for _, p := range l.Recent {
		covered += p.Length
	}
	if covered < figures.Window {
		return true
	}
	return l.Round-l.Servers[server].Round < uint64(max(len(l.Recent)-1, 2))
}

// lookupsUntil returns the lookups from s to a later reading, or 0 if s has tokens without their lookups, as from a
// leader of 0.17.
func (s serverReading) lookupsUntil(r reading) uint64 {
	for _, tokens := range s.Models {
		if s.Lookups == 0 && tokens.Prompt > 0 {
			return 0
		}
	}
	return r.lookups - min(s.Lookups, r.lookups)
}

// increaseTo returns the increase from s to a later reading. It returns false if the server has restarted.
func (s serverReading) increaseTo(r reading) (byModel, bool) {
	if s.Started != r.started {
		return nil, false
	}
	increase := maps.Clone(r.models)
	for model, before := range s.Models {
		var ok bool
		if increase[model], ok = r.models[model].Since(before); !ok {
			return nil, false
		}
	}
	return increase, true
}

// finishRound records the length of the current round, and drops old rounds and long-absent servers.
func (l *ledger) finishRound(length time.Duration, registered map[string]bool) {
	l.Recent[len(l.Recent)-1].Length = length
	l.Recent = l.periods(figures.Window)
	l.sampleServers(length)
	l.extendTrend(registered)

	absent := slices.DeleteFunc(slices.Collect(maps.Keys(l.Servers)), func(id string) bool { return registered[id] })
	if excess := len(absent) - maxAbsentServers; excess > 0 {
		slices.SortFunc(absent, func(a, b string) int { return cmp.Compare(l.Servers[a].Round, l.Servers[b].Round) })
		for _, id := range absent[:excess] {
			delete(l.Servers, id)
		}
	}
}

// periods returns the fewest rounds that cover the last d, or all rounds if they cover less.
func (l *ledger) periods(d time.Duration) []period {
	first := len(l.Recent)
	for ; first > 0 && d > 0; first-- {
		d -= l.Recent[first-1].Length
	}
	return l.Recent[first:]
}

// sum returns the counts of the last d, for the fleet and by model.
func (l *ledger) sum(d time.Duration) (fleet figures.Tokens, models byModel) {
	models = byModel{}
	for _, p := range l.periods(d) {
		for model, tokens := range p.Models {
			fleet = fleet.Plus(tokens)
			models[model] = models[model].Plus(tokens)
		}
	}
	return fleet, models
}

// report returns the ledger's figures. A stale report has the totals, but no rates.
func (l *ledger) report(stale bool) *figures.Report {
	report := &figures.Report{
		WindowSeconds: int(figures.Window.Seconds()),
		Models:        map[string]figures.Figures{},
		Stale:         stale,
	}
	var recent byModel
	if !stale {
		var fleet figures.Tokens
		fleet, recent = l.sum(figures.Window)
		lastMinute, _ := l.sum(time.Minute)
		report.Rates = fleet.Rates()
		report.LastMinute = lastMinute.Rates()
		report.Servers = l.Coverage
		report.Drop = l.Drop
		report.FailingStores = l.FailingStores
		report.Failures = l.Failures
		report.Overflowed = l.overflowed()
		report.Activity = figures.Activity{Samples: l.Samples, Clock: l.Clock, At: time.Now()}
	}
	for model, total := range l.Totals {
		report.Total = report.Total.Plus(total)
		report.Models[model] = figures.Figures{Rates: recent[model].Rates(), Total: total}
	}
	return report
}

// encode returns the ledger as compressed JSON.
func (l *ledger) encode() []byte {
	var buf bytes.Buffer
	w, _ := gzip.NewWriterLevel(&buf, gzip.BestSpeed) // The level is valid.
	if err := cmp.Or(json.NewEncoder(w).Encode(l), w.Close()); err != nil {
		panic("bug: cannot encode the hit rate ledger: " + err.Error())
	}
	return buf.Bytes()
}

func decodeLedger(encoded []byte) (*ledger, error) {
	r, err := gzip.NewReader(bytes.NewReader(encoded))
	if err != nil {
		return nil, err
	}
	l := &ledger{}
	return l, json.NewDecoder(io.LimitReader(r, maxLedgerBytes)).Decode(l)
}
