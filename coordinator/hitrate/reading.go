package hitrate

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/client"
	figures "github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

const (
	// maxModels limits the models that are reported by name. Further models are combined under otherModels.
	maxModels   = 100
	otherModels = "(other)"
	// maxModelBytes limits the length of a reported model name.
	maxModelBytes = 256
)

// byModel holds token counts by model name.
type byModel map[string]figures.Tokens

// add adds tokens to a model, or to otherModels if there is no room for another name.
func (m byModel) add(model string, tokens figures.Tokens) {
	if _, known := m[model]; !known && len(m) >= maxModels {
		model = otherModels
	}
	m[model] = m[model].Plus(tokens)
}

// modelLabel returns a model name without the plugin's suffix, which is valid as a Prometheus label and survives JSON
// unchanged.
func modelLabel(name string) string {
	name, _ = chunks.CutSuffix(name)
	return strings.ToValidUTF8(name[:min(len(name), maxModelBytes)], "\uFFFD")
}

// reading is the result of one scrape of an MP server.
type reading struct {
	models  byModel // summed over all cache salts
	lookups uint64  // one for each request
	// lacksHitRate is true if the server has had lookups, but lacks a counter of the served hit rate.
	lacksHitRate bool
	// started is the start time of the process in Unix seconds, or 0 if unknown. It identifies the process.
	started float64
	// uptime is the age of the process by its own clock, or 0 if unknown.
	uptime time.Duration
	// serverTime is the time of the response by the server's clock, or zero if unknown.
	serverTime time.Time
	// followsScrape is true if this leader's previous scrape of the server succeeded, however long ago that was.
	followsScrape bool
	// loadedKeys counts the keys that the server began to load from L2 or from peers, for engines or for prefetches.
	// It is valid if countsLoads is true.
	loadedKeys  uint64
	countsLoads bool
	l2Stores    storeCounters
	outcomes    outcomes
	// droppedEvents counts the events that did not fit into the server's internal queue.
	droppedEvents int64
}

const (
	lmcachePrefix   = "lmcache_mp_"
	startTimeMetric = "process_start_time_seconds"
	// LMCache increases loadsMetric before it reports the loaded keys as stored.
	loadsMetric   = lmcachePrefix + "l2_prefetch_load_submitted_objects_chunks_total"
	lookupsMetric = lmcachePrefix + "lookups_requests_total"
	writesMetric  = lmcachePrefix + "l1_write_chunks_total"
)

// tokenField returns the field of t that one of LMCache's counters fills, or nil for any other metric. These counters
// appear after the server's first lookup.
func tokenField(t *figures.Tokens, metric []byte) *uint64 {
	switch string(metric) {
	case lmcachePrefix + "lookup_requested_tokens_total":
		return &t.Requested
	case lmcachePrefix + "lookup_hit_tokens_total":
		return &t.Hit
	case lmcachePrefix + "lookup_hit_l1_tokens_total":
		return &t.HitL1
	case lmcachePrefix + "lookup_hit_l2_tokens_total":
		return &t.HitL2
	case lmcachePrefix + "lookup_prompt_tokens_total":
		return &t.Prompt
	case lmcachePrefix + "lookup_request_hit_tokens_total":
		return &t.PromptHit
	}
	return nil
}

var errNoMetrics = errors.New("/metrics has no LMCache metrics; the server may be running with --disable-metrics, " +
	"--disable-observability or --otlp-endpoint")

// readingParser extracts the counters from a response in the Prometheus text format, line by line.
type readingParser struct {
	reading                reading
	fromLMCache, hasWrites bool
	samples                figures.Tokens
	bytes                  int
}

func newReadingParser() *readingParser { return &readingParser{reading: reading{models: byModel{}}} }

// addLine parses a line if it has a wanted name. Most lines belong to histograms.
func (p *readingParser) addLine(line []byte) error {
	r := &p.reading
	p.bytes += len(line) + 1
	line = bytes.TrimSpace(line)
	nameEnd := bytes.IndexAny(line, "{ \t")
	if nameEnd < 0 {
		return nil
	}
	name := line[:nameEnd]
	p.fromLMCache = p.fromLMCache || bytes.HasPrefix(name, []byte(lmcachePrefix))
	p.hasWrites = p.hasWrites || string(name) == writesMetric
	var tokens figures.Tokens
	field := tokenField(&tokens, name)
	counter := cmp.Or(r.l2Stores.field(name), r.outcomes.field(name, line))
	if string(name) == client.DroppedEventsMetric {
		counter = &r.droppedEvents
	}
	isOther := string(name) == loadsMetric || string(name) == lookupsMetric || string(name) == startTimeMetric
	if field == nil && counter == nil && !isOther {
		return nil
	}
	model, value, ok := client.ParseSample(string(line[nameEnd:]), "model_name")
	switch {
	case !ok:
		return fmt.Errorf("/metrics has an invalid sample of %s", name)
	case field != nil:
		*field = uint64(value)
		*tokenField(&p.samples, name)++
		r.models.add(modelLabel(model), tokens)
	case counter != nil:
		*counter += int64(value)
		if counter == &r.l2Stores.completedRequests && bytes.Contains(line, []byte(`l2_name="p2p"`)) {
			r.l2Stores.peerRequests += int64(value)
		}
	case string(name) == loadsMetric:
		r.loadedKeys += uint64(value)
	case string(name) == lookupsMetric:
		r.lookups += uint64(value)
	default:
		r.started = value
	}
	return nil
}

// finish returns the reading. now is the server's time, or zero.
func (p *readingParser) finish(now time.Time) (reading, error) {
	r := p.reading
	r.serverTime = now
	if !p.fromLMCache {
		return reading{}, errNoMetrics
	}

	r.dropIncompleteRates(p.samples)
	// A counter is absent until it first increases. Hits in L2 without any load mean that it has another name.
	r.countsLoads = p.hasWrites
	for model, tokens := range r.models {
		r.countsLoads = r.countsLoads && (r.loadedKeys > 0 || tokens.HitL2 == 0)
		if byTier := tokens.HitL1 + tokens.HitL2; byTier > 0 { // A scrape can fall between the counters' updates.
			tokens.Hit = byTier
			r.models[model] = tokens
		}
	}
	if r.started > 0 && !now.IsZero() {
		r.uptime = max(now.Sub(time.Unix(int64(r.started), 0)), time.Second)
	}
	return r, nil
}
