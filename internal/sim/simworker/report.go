package simworker

import (
	"encoding/json"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
)

// An evictionLog remembers at least this many chunks, and at most twice as many.
const rememberedEvictions = 5000

// evictionLog counts the chunks that a store has evicted to make room, and remembers the latest.
type evictionLog struct {
	count, ageMs  uint64
	recent, older map[lmcache.Key]bool
}

// add records an eviction.
func (l *evictionLog) add(c *chunk) {
	l.count++
	l.ageMs += uint64(time.Since(c.used).Milliseconds())
	if l.recent == nil || len(l.recent) >= rememberedEvictions {
		l.recent, l.older = map[lmcache.Key]bool{}, l.recent
	}
	l.recent[c.key] = true
}

// evictedPrefix returns how many leading keys the store remembers having evicted.
func (s *store) evictedPrefix(keys []lmcache.Key) (n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for n < len(keys) && (s.evictions.recent[keys[n]] || s.evictions.older[keys[n]]) {
		n++
	}
	return n
}

// serve stores the chunks of a request's prompt, and counts its tokens. It returns how many of the chunks are there
// afterwards. A simulated engine has no GPU, and reads from no peer.
func (w *Worker) serve(promptTokens int, keys []lmcache.Key) int {
	held := w.store.prefix(LocalCPU, keys)
	cached := min(held*w.opts.ChunkSize, promptTokens)
	evicted := min(w.store.evictedPrefix(keys[held:])*w.opts.ChunkSize, promptTokens-cached)
	w.mu.Lock()
	w.usage = w.usage.Plus(pluginwire.Usage{
		Requests: 1, LMCache: uint64(cached), Computed: uint64(promptTokens - cached), Evicted: uint64(evicted),
	})
	w.mu.Unlock()
	if w.opts.Rank == 0 && w.opts.Plugin >= pluginwire.Current {
		for i, key := range keys[held:] {
			tokens := min(w.opts.ChunkSize, promptTokens-cached-i*w.opts.ChunkSize)
			w.send.addToSample(pluginwire.SampledChunk{Key: uint64(key), Tokens: uint32(max(tokens, 0)),
				IsLost: i*w.opts.ChunkSize < evicted})
		}
	}
	return w.StoreKeys(LocalCPU, keys)
}

// report returns what the current plugin adds to a heartbeat, or "" if the worker simulates no or an older plugin.
func (w *Worker) report() string {
	if w.opts.Plugin < pluginwire.Reports {
		return ""
	}
	probe := make([]int64, w.opts.ChunkSize)
	for i := range probe {
		probe[i] = int64(i)
	}
	report := pluginwire.Report{Run: uint64(w.started.UnixNano()), UptimeMs: time.Since(w.started).Milliseconds(),
		Events: w.send.nextNumbers(), ChunkSize: w.opts.ChunkSize, ProbeKey: uint64(w.Chunks(probe)[0])}
	if w.opts.Plugin >= pluginwire.Current {
		report.Kind = "simulated"
		for rank := range int64(w.opts.Ranks) {
			report.Ranks = append(report.Ranks, rank)
		}
	}
	if w.opts.Rank == 0 {
		w.mu.Lock()
		report.Usage = new(w.usage)
		w.mu.Unlock()
		w.store.mu.Lock()
		report.Usage.Evictions, report.Usage.EvictionAgeMs = w.store.evictions.count, w.store.evictions.ageMs
		w.store.mu.Unlock()
	}
	text, _ := json.Marshal(report) // It has only numbers and strings.
	return string(text)
}

// addToSample adds a computed chunk to the next batch of events. Unlike the plugin, it leaves none out.
func (s *sender) addToSample(c pluginwire.SampledChunk) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.sample = append(s.sample, c)
}

// takeSample returns the sample for a new batch. The caller holds mu.
func (s *sender) takeSample() string {
	var text strings.Builder
	n := min(len(s.sample), pluginwire.MaxSampledChunks)
	for _, c := range s.sample[:n] {
		text.WriteString(c.String())
	}
	s.sample = slices.Delete(s.sample, 0, n)
	return text.String()
}

// nextNumbers returns the sequence number of each location's next event.
func (s *sender) nextNumbers() map[string]int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Clone(s.next)
}
