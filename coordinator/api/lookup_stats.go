package api

import (
	"sync/atomic"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/telemetry/histogram"
)

// This file counts lookups and their hits, for /metrics and GET /directory/stats.

// chunkCountBuckets are the upper bounds of LMCache's histograms of chunks per request.
var chunkCountBuckets = []float64{0, 1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024, 2048}

// The values of LMCache's lookup_type label.
const (
	lookupTypePrefix = "prefix"     // /directory/lookup
	lookupTypeBlend  = "non_prefix" // /directory/blend-lookup
)

// lookupCounter counts the lookups of one type that this replica has served. It is safe for concurrent use.
type lookupCounter struct {
	chunksRequested atomic.Uint64        // the total over all lookups
	chunksFound     *histogram.Histogram // one observation per lookup
}

// newLookupCounters returns one counter for each lookup type.
func newLookupCounters() map[string]*lookupCounter {
	return map[string]*lookupCounter{
		lookupTypePrefix: {chunksFound: histogram.New(chunkCountBuckets...)},
		lookupTypeBlend:  {chunksFound: histogram.New(chunkCountBuckets...)},
	}
}

// observe records one lookup, with the number of chunks that it requested and the number that were cached.
func (c *lookupCounter) observe(chunksRequested, chunksFound int) {
	c.chunksRequested.Add(uint64(chunksRequested))
	c.chunksFound.Observe(float64(chunksFound))
}

// lookupStats is the JSON form of a lookupCounter in GET /directory/stats.
type lookupStats struct {
	Lookups    uint64         `json:"lookups"`
	Requested  uint64         `json:"chunks_requested"`
	Found      uint64         `json:"chunks_found"`
	PerRequest histogramStats `json:"chunks_found_per_request"`
}

// histogramStats is a histogram in LMCache's JSON format.
type histogramStats struct {
	// Bounds are the inclusive upper bounds of the buckets.
	Bounds []float64 `json:"bounds"`
	// Counts has the number of observations in each bucket, followed by the number above the last bound. The counts
	// are not cumulative.
	Counts []uint64 `json:"bucket_counts"`
	Sum    float64  `json:"sum"`
	Count  uint64   `json:"count"`
}

// stats returns the current values of the counter.
func (c *lookupCounter) stats() lookupStats {
	found := c.chunksFound.Snapshot()
	perRequest := histogramStats{Bounds: chunkCountBuckets, Sum: found.Sum, Count: found.Count}
	cumulative := uint64(0)
	for _, bound := range chunkCountBuckets {
		perRequest.Counts = append(perRequest.Counts, found.Buckets[bound]-cumulative)
		cumulative = found.Buckets[bound]
	}
	perRequest.Counts = append(perRequest.Counts, found.Count-cumulative)
	return lookupStats{
		Lookups:    found.Count,
		Requested:  c.chunksRequested.Load(),
		Found:      uint64(found.Sum),
		PerRequest: perRequest,
	}
}

// lookupMetrics returns LMCache's metrics of the number of lookups and of the chunks that they requested and found.
func (s *Server) lookupMetrics() []metricFamily {
	const prefix, label = "lmcache_coordinator_key_directory_lookup", "lookup_type"
	byType := func(value func(lookupStats) uint64) func(*planeSample) map[string]uint64 {
		return func(*planeSample) map[string]uint64 {
			return mapValues(s.lookupCounters, func(c *lookupCounter) uint64 { return value(c.stats()) })
		}
	}
	foundPerRequest := histogramFamilies(prefix+"_chunks_found_per_request",
		"Number of cached chunks found per lookup.", []string{label},
		func(_ *planeSample, emit func(histogram.Snapshot, ...string)) {
			for lookupType, c := range s.lookupCounters {
				emit(c.chunksFound.Snapshot(), lookupType)
			}
		})
	return append(foundPerRequest,
		counterVec(prefix+"s_total", label,
			"Lookup requests served, by lookup_type: "+
				"prefix (/directory/lookup) or non_prefix (/directory/blend-lookup).",
			byType(func(stats lookupStats) uint64 { return stats.Lookups })),
		counterVec(prefix+"_chunks_requested_total", label, "Number of chunks requested by lookups.",
			byType(func(stats lookupStats) uint64 { return stats.Requested })),
		counterVec(prefix+"_chunks_found_total", label,
			"Number of cached chunks found by lookups. Divide by the number of requested chunks for the predicted "+
				"hit rate.",
			byType(func(stats lookupStats) uint64 { return stats.Found })),
	)
}

// hitCounters measure the predicted hit rate of each lookup route. LMCache's own lookup metrics count chunks and do
// not include /directory/match. /query has its counter in package query.
type hitCounters struct {
	lookup *replica.HitCounter // counts lookups by token IDs only: a lookup by keys has no prompt
	match  *replica.HitCounter
	blend  *replica.HitCounter
}

// newHitCounters registers a counter for each lookup route.
func newHitCounters(s *replica.Server) hitCounters {
	return hitCounters{
		lookup: s.HitCounter("/directory/lookup"),
		match:  s.HitCounter("/directory/match"),
		blend:  s.HitCounter("/directory/blend-lookup"),
	}
}
