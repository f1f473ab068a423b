package engines

import (
	"cmp"
	"slices"
)

// Source is the status of the subscription to one engine's KV events.
type Source struct {
	// Pod is the engine's configuration. Its Model is filled in from the event topic if the configuration has none.
	Pod
	// Address is the engine's HOST:PORT, as routers know it.
	Address string
	// Connected is true if the streams of all data-parallel ranks are connected.
	Connected bool
	// Error is the reason why a stream cannot be read or decoded, or "". It is also empty until the first connection
	// attempt has ended.
	Error string
	// Departing is true for an engine that service discovery no longer reports. The engine's subscription and blocks
	// are kept for a minute, in case it returns.
	Departing bool
}

// Sources returns the status of each engine's subscription, sorted by address.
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

// FileError returns the error from the latest attempt to reload Options.File, or nil. While there is an error, the last
// valid version of the file stays in use.
func (e *Engines) FileError() error {
	if e.file == nil {
		return nil
	}
	return e.file.Err()
}
