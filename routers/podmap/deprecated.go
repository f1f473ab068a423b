package podmap

// Registered is the former name of Instance.
//
// Deprecated: Use Instance.
type Registered = Instance

// With calls WithServers.
//
// Deprecated: Use WithServers.
func (m Map) With(servers map[string]Server) *Map { return m.WithServers(servers) }

// Requested calls RequestName.
//
// Deprecated: Use RequestName.
func (m *Map) Requested(server, model string) string { return m.RequestName(server, model) }

// Stored calls StoredNames.
//
// Deprecated: Use StoredNames.
func (m *Map) Stored(model string) []string { return m.StoredNames(model) }

// Renamed returns the set of request names to which any server maps one of LMCache's model names.
//
// Deprecated: Call StoredNames for the model in question instead.
func (m *Map) Renamed() map[string]bool {
	names := map[string]bool{}
	for requestName := range m.storedNames {
		names[requestName] = true
	}
	return names
}

// FindsEngines calls DiscoversEngineEvents.
//
// Deprecated: Use DiscoversEngineEvents.
func (w *Watcher) FindsEngines() bool { return w.DiscoversEngineEvents() }
