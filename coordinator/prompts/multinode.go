package prompts

import (
	"github.com/kvctrl/kvctrl/coordinator/attached"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// A multi-node engine can load only what all of its servers hold. Without the engine plugin, they use the same keys,
// so one coverage shows all parts. With it, each server has its own suffix, and so its own coverage.

// partKey identifies the prefix that a server reaches if the first start chunks are already available.
type partKey struct {
	server       string
	world, start int
}

// findOtherParts fills m.otherParts for the variant of a prompt. It overwrites the current coverage.
func (m *matcher) findOtherParts(prompt chunks.Prompt, maxStart int) {
	clear(m.otherParts)
	table := m.directory.Chunks()
	for _, prompt.Tags = range table.OtherParts(prompt.Namespace) {
		suffix := prompt.Tags.Suffix()
		table.Cover(prompt, maxStart, &m.coverage, func() { m.addOtherPart(suffix) })
	}
}

// addOtherPart merges the current coverage, which is that of a suffix, into m.otherParts.
func (m *matcher) addOtherPart(suffix string) {
	sources := map[string][]int{} // by server
	for i, owner := range m.coverage.Owners {
		servers := []string{owner.Instance}
		if owner.Instance == "" {
			servers = m.members.Mounts[owner.Backend]
		}
		for _, id := range servers {
			if m.directory.MultiNode(id) && m.countsFor(id, m.engineWith(suffix)) {
				sources[id] = append(sources[id], i)
			}
		}
	}
	add := func(id string, start int) {
		key := partKey{server: id, world: m.coverage.World, start: start}
		if len(sources[id]) > 0 {
			m.otherParts[key] = longer(m.otherParts[key], m.coverage.Extend(start, sources[id]...))
		}
	}
	for id := range sources {
		add(id, 0)
	}
	for i := range m.engines {
		e := &m.engines[i]
		add(e.Server, e.GPU/m.Size)
		for _, id := range e.OtherServers {
			add(id, e.GPU/m.Size)
		}
	}
}

// engineWith returns the engine that can load the current coverage, if that has the given suffix.
func (m *matcher) engineWith(suffix string) attached.Engine {
	return attached.Engine{Model: m.selector.Model, Suffix: suffix, World: max(m.coverage.World, 1)}
}

// partOn returns the prefix that a server reaches with its part of the current variant if the first start chunks are
// already available. It is empty if the server is not registered, or has no sources.
func (m *matcher) partOn(id string, start int) (part chunks.Prefix) {
	if len(m.otherParts) > 0 && m.members.IDs[id] {
		part = m.otherParts[partKey{server: id, world: m.coverage.World, start: start}]
	}
	if server := m.registeredServer(id); server != nil {
		part = longer(m.continuation(server, start), part)
	}
	return part
}

// limitToMultiNodeEngines reduces the current prefix of each server of a multi-node engine to the prefix that all of
// the engine's servers hold. It appends the servers that hold more to m.Shortfalls.
func (m *matcher) limitToMultiNodeEngines() {
	m.prefixes = m.prefixes[:0]
	for i := range m.Servers {
		if server := &m.Servers[i]; server.current.Chunks > 0 && m.directory.MultiNode(server.ID) {
			server.current.Instance = server.ID
			m.prefixes = append(m.prefixes, server.current)
			server.current = chunks.Prefix{}
		}
	}
	if len(m.prefixes) == 0 {
		return
	}
	hasCurrent := make(map[string]bool, len(m.prefixes))
	for _, prefix := range m.prefixes {
		hasCurrent[prefix.Instance] = true
	}
	for key, part := range m.otherParts {
		if key.world == m.coverage.World && key.start == 0 && !hasCurrent[key.server] {
			part.Instance = key.server
			m.prefixes = append(m.prefixes, part)
		}
	}
	limited, shortfalls := m.directory.LimitToEngines(m.prefixes)
	for _, shortfall := range shortfalls {
		if hasCurrent[shortfall.Server] {
			m.Shortfalls = append(m.Shortfalls, shortfall)
		}
	}
	for _, prefix := range limited {
		if hasCurrent[prefix.Instance] {
			m.server(prefix.Instance).current = prefix
		}
	}
}

// longer returns the prefix with more chunks, or a if they are equally long.
func longer(a, b chunks.Prefix) chunks.Prefix {
	if b.Chunks > a.Chunks {
		return b
	}
	return a
}
