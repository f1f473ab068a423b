package simworker

import (
	"encoding/json"
	"maps"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
)

// listPins responds with one page of a location's pins.
func (w *Worker) listPins(request pluginwire.ListPins) lmcache.Message {
	prompts := w.store.pinned(request.Location)
	page := pluginwire.PinPage{Pins: []pluginwire.ListedPin{}}
	for _, name := range slices.Sorted(maps.Keys(prompts)) {
		if name <= request.After {
			continue
		}
		if len(page.Pins) == pluginwire.PageSize {
			page.More = true
			break
		}
		p := prompts[name]
		listed := pluginwire.ListedPin{Prompt: name, CommandID: p.commandID, Tokens: w.tokens(p.keys), Length: p.length}
		if !p.expiry.IsZero() {
			listed.TTL = new(max(time.Until(p.expiry).Seconds(), 0))
		}
		if w.opts.Plugin >= pluginwire.KeepsLongerPins {
			listed.Created = float64(p.created.UnixMicro()) / 1e6
		}
		page.Pins = append(page.Pins, listed)
	}
	text, err := json.Marshal(page)
	if err != nil {
		return &lmcache.ErrorMsg{Error: "Worker error: " + err.Error()}
	}
	return &lmcache.PinWorkerRetMsg{Pins: string(text)}
}

// unpinAll releases the pins in a location, or in all if it is empty.
func (w *Worker) unpinAll(location string) lmcache.Message {
	var response lmcache.PinWorkerRetMsg
	for _, name := range w.store.names() {
		if location != "" && location != name {
			continue
		}
		for _, p := range w.store.pinned(name) {
			response.NumTokens += w.tokens(p.keys)
		}
		w.store.unpinAll(name)
	}
	return &response
}

// pinnedPrompt is an active pin with the chunks that it covers.
type pinnedPrompt struct {
	promptPin
	keys []lmcache.Key
}

// pinned returns the active pins in a location, by the names of their prompts.
func (s *store) pinned(location string) map[string]pinnedPrompt {
	s.mu.Lock()
	defer s.mu.Unlock()
	prompts := map[string]pinnedPrompt{}
	cache := s.locations[location]
	if cache == nil {
		return prompts
	}
	for key, e := range cache.chunks {
		for name, pin := range e.Value.(*chunk).pins {
			if pin.isActive() {
				prompts[name] = pinnedPrompt{pin, append(prompts[name].keys, key)}
			}
		}
	}
	return prompts
}

func (s *store) unpinAll(location string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, e := range s.cacheOf(location).chunks {
		e.Value.(*chunk).pins = nil
	}
}
