package simworker

import (
	"math"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
)

// pinSet holds the pins on a chunk, by the pluginwire.PromptDigest of the pinned prompt.
type pinSet map[string]promptPin

type promptPin struct {
	commandID string
	length    int64 // of the prompt
	created   time.Time
	expiry    time.Time // The zero time means never.
}

func (p promptPin) isActive() bool { return p.expiry.IsZero() || time.Now().Before(p.expiry) }

func (p promptPin) outlasts(other promptPin) bool {
	return !other.expiry.IsZero() && (p.expiry.IsZero() || p.expiry.After(other.expiry))
}

func (p pinSet) isActive() bool {
	for _, pin := range p {
		if pin.isActive() {
			return true
		}
	}
	return false
}

// pin pins or releases the leading chunks that are held, or clears the prompt.
func (w *Worker) pin(m *lmcache.PinWorkerMsg) lmcache.Message {
	pin := pluginwire.Pin{Location: m.Location}
	limit := math.MaxInt
	if w.opts.Plugin >= pluginwire.OldestSupported {
		pin = pluginwire.ParsePin(m.Location)
		if w.opts.Capacity > 0 {
			limit = w.opts.Capacity / 2
		}
		if request, ok := pluginwire.ParseListPins(m.Location); ok {
			return w.listPins(request)
		}
		if pin.ReleaseID != "" {
			keys := w.store.pinned(pin.Location)[pin.ReleaseID].keys
			w.store.endPin(pin.Location, pin.ReleaseID, keys)
			return &lmcache.PinWorkerRetMsg{NumTokens: w.tokens(keys)}
		}
		if pin.ReleaseAll {
			return w.unpinAll(pin.Location)
		}
	}
	ids := toTokenIDs(m.Tokens)
	keys, prompt := w.Chunks(ids), pluginwire.PromptDigest(ids)
	switch {
	case pin.Clear:
		return &lmcache.PinWorkerRetMsg{NumTokens: w.tokens(w.store.clearKeys(pin.Location, keys))}
	case pin.Release:
		return &lmcache.PinWorkerRetMsg{NumTokens: w.tokens(w.store.unpin(pin.Location, prompt, keys))}
	}
	added := promptPin{commandID: m.WorkerEventID, length: int64(len(ids)), created: time.Now()}
	if pin.TTL > 0 {
		added.expiry = time.Now().Add(pin.TTL)
	}
	var response lmcache.PinWorkerRetMsg
	if earlier, ok := w.store.pinOf(pin.Location, prompt, keys); ok && w.opts.Plugin >= pluginwire.KeepsLongerPins {
		added.created = earlier.created
		if earlier.outlasts(added) {
			added, response.LongerTTL = earlier, pluginwire.Forever
			if !earlier.expiry.IsZero() {
				response.LongerTTL = max(time.Until(earlier.expiry).Milliseconds(), 0)
			}
		}
	}
	n, limited := w.store.pin(pin.Location, prompt, keys, added, limit)
	response.NumTokens, response.Limited = w.tokens(keys[:n]), limited
	return &response
}

// pinOf returns the pin of a prompt, if it has an active one.
func (s *store) pinOf(location, prompt string, keys []lmcache.Key) (pin promptPin, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(keys) > 0 {
		if e := s.cacheOf(location).chunks[keys[0]]; e != nil {
			pin, ok = e.Value.(*chunk).pins[prompt]
		}
	}
	return pin, ok && pin.isActive()
}

// pin pins the leading keys that a location holds, until limit chunks are pinned there, and returns their number.
func (s *store) pin(location, prompt string, keys []lmcache.Key, pin promptPin, limit int) (n int, limited bool) {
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
		c.pins[prompt] = pin
	}
	return n, false
}

// unpin releases the pin of a prompt, and returns the keys that it covered.
func (s *store) unpin(location, prompt string, keys []lmcache.Key) (released []lmcache.Key) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, key := range keys {
		if e := s.cacheOf(location).chunks[key]; e != nil {
			pins := e.Value.(*chunk).pins
			if pin, ok := pins[prompt]; ok && pin.isActive() {
				released = append(released, key)
			}
			delete(pins, prompt)
		}
	}
	return released
}

// sparePins prepares the move or the compression of a prompt's leading keys, as the plugin does. It returns those that
// no other prompt has pinned, and the response. prompt is the digest of the whole prompt.
func (w *Worker) sparePins(location, prompt string, keys []lmcache.Key) ([]lmcache.Key, lmcache.CompressWorkerRetMsg) {
	response := lmcache.CompressWorkerRetMsg{NumTokens: w.tokens(keys)}
	if w.opts.Plugin < pluginwire.Fences {
		return keys, response
	}
	pinned, ended := w.store.endPin(location, prompt, keys)
	response.PinnedTokens = w.tokens(keys[:pinned])
	response.EndedPin = ended
	return keys[pinned:], response
}

// endPin ends the pin of a prompt, and returns how many of its leading keys other prompts have pinned.
func (s *store) endPin(location, prompt string, keys []lmcache.Key) (pinned int, ended bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for i, key := range keys {
		e := s.cacheOf(location).chunks[key]
		if e == nil {
			continue
		}
		pins := e.Value.(*chunk).pins
		if pin, ok := pins[prompt]; ok {
			ended = ended || pin.isActive()
			delete(pins, prompt)
		}
		if pins.isActive() {
			pinned = i + 1
		}
	}
	return pinned, ended
}
