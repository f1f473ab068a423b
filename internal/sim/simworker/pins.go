package simworker

import (
	"math"
	"time"

	"github.com/kvctrl/kvctrl/internal/encoding/pluginwire"
	"github.com/kvctrl/kvctrl/lmcache"
)

// pinSet holds the expiry of each pin on a chunk, by the last key of the pinned prompt. The zero time means never.
type pinSet map[lmcache.Key]time.Time

func (p pinSet) isActive() bool {
	for _, expiry := range p {
		if expiry.IsZero() || time.Now().Before(expiry) {
			return true
		}
	}
	return false
}

// pin pins or releases the leading chunks that are held.
func (w *Worker) pin(m *lmcache.PinWorkerMsg) lmcache.Message {
	pin, limit := pluginwire.Pin{Location: m.Location}, math.MaxInt
	if w.opts.Plugin >= pluginwire.ReleasesPins {
		pin = pluginwire.ParsePin(m.Location)
		if w.opts.Capacity > 0 {
			limit = w.opts.Capacity / 2
		}
	}
	keys := w.Chunks(toTokenIDs(m.Tokens))
	if pin.Release {
		return &lmcache.PinWorkerRetMsg{NumTokens: w.tokens(w.store.unpin(pin.Location, keys))}
	}
	var expiry time.Time
	if pin.TTL > 0 {
		expiry = time.Now().Add(pin.TTL)
	}
	n, limited := w.store.pin(pin.Location, keys, expiry, limit)
	return &lmcache.PinWorkerRetMsg{NumTokens: w.tokens(keys[:n]), Limited: limited}
}

// pin pins the leading keys that a location holds, until limit chunks are pinned there, and returns their number.
func (s *store) pin(location string, keys []lmcache.Key, expiry time.Time, limit int) (n int, limited bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	cache := s.cacheOf(location)
	if limit < len(cache.chunks) { // Otherwise it cannot be exceeded.
		for _, e := range cache.chunks {
			if e.Value.(*chunk).pins.isActive() {
				limit--
			}
		}
	}
	for ; n < len(keys) && cache.chunks[keys[n]] != nil; n++ {
		c := cache.chunks[keys[n]].Value.(*chunk)
		if !c.pins.isActive() {
			if limit <= 0 {
				return n, true
			}
			limit--
			c.pins = pinSet{}
		}
		c.pins[keys[len(keys)-1]] = expiry
	}
	return n, false
}

// unpin releases the pin of a prompt, and returns the keys that it covered.
func (s *store) unpin(location string, keys []lmcache.Key) (released []lmcache.Key) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, key := range keys {
		if e := s.cacheOf(location).chunks[key]; e != nil {
			pins, prompt := e.Value.(*chunk).pins, keys[len(keys)-1]
			if expiry, ok := pins[prompt]; ok && (pinSet{prompt: expiry}).isActive() {
				released = append(released, key)
			}
			delete(pins, prompt)
		}
	}
	return released
}
