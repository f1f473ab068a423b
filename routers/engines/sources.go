package engines

import (
	"cmp"
	"errors"
	"slices"
)

// Source describes the subscription to the KV events of one engine.
type Source struct {
	Pod
	Address string // of the engine, as routers know it
	// Connected is true if the streams of all data parallel ranks are connected.
	Connected bool
	// Error says why a stream cannot be read or decoded. It is empty until the first connection attempt has ended.
	Error string
	// Departing is true for an engine that is no longer discovered. Its blocks are kept for a while.
	Departing bool
}

// Sources returns the state of each engine's subscription, sorted by address.
func (e *Engines) Sources() []Source {
	e.index.mu.RLock()
	sources := make([]Source, 0, len(e.pods))
	for address, p := range e.pods {
		source := Source{Pod: p.Pod, Address: address, Connected: true, Departing: e.departing[address]}
		source.Model = p.model
		for _, s := range p.streams {
			source.Connected = source.Connected && s.connected
			if err := s.lastError.Load(); err != nil && source.Error == "" {
				source.Error = (*err).Error()
			}
		}
		sources = append(sources, source)
	}
	e.index.mu.RUnlock()
	slices.SortFunc(sources, func(a, b Source) int { return cmp.Compare(a.Address, b.Address) })
	return sources
}

// FileError returns why the latest version of the file is not in use, or nil.
func (e *Engines) FileError() error {
	if e.file == nil {
		return nil
	}
	return e.file.Err()
}

// setDeparting records the engines that are still followed, although neither discovery nor the file lists them.
func (e *Engines) setDeparting(followed, discovered, listed map[string]Pod) {
	departing := map[string]bool{}
	for address := range followed {
		_, isDiscovered := discovered[address]
		_, isListed := listed[address]
		if !isDiscovered && !isListed {
			departing[address] = true
		}
	}
	e.index.mu.Lock()
	defer e.index.mu.Unlock()
	e.departing = departing
}

// setError records why the stream cannot be read. A nil error clears the record.
func (s *stream) setError(err error) {
	if err == nil {
		s.lastError.Store(nil)
		return
	}
	s.lastError.Store(new(err))
}

// clearConnectionError is called when the stream has connected. A socket that sent something other than KV events stays
// reported until it delivers a valid batch.
func (s *stream) clearConnectionError() {
	if err := s.lastError.Load(); err != nil && !errors.Is(*err, errNoEvents) {
		s.setError(nil)
	}
}
