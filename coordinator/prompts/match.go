package prompts

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/attached"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/routers"
)

// Selector selects the chunks that Match considers.
type Selector struct {
	// The namespace to search: the model, cache salt and tags.
	chunks.Namespace
	// World is the world size (number of ranks) of the engine. 0 matches any world size.
	World int
	// ExactTags restricts the match to chunks with exactly Namespace.Tags. If it is false, variants with additional
	// deployment tags also match (see chunks.Tags.Selects).
	ExactTags bool
	// Attached, if not nil, leaves out the chunks that a server cannot load because it has no engine for them.
	Attached *attached.Table
}

// ServerMatch is the prefix that the engines of one MP server can load. All lengths are in chunks.
type ServerMatch struct {
	// ID is the instance ID of the MP server.
	ID string
	// Registered is true if the server is currently registered with the coordinator.
	Registered bool

	// Usable is the prefix that an engine with an empty GPU cache can load from the server and the shared pools that
	// the server mounts.
	Usable int
	// Shared is the longest prefix in any single shared pool that the server mounts. It is at most Usable.
	Shared int
	// L1 and L2 are the prefixes that the server holds in its own L1 alone and in its own L2 alone.
	L1, L2 int
	// Served is the longest prefix that ends in the server's own chunks or depends on them. The prefix may start in a
	// shared pool or in the GPU memory of one of the server's engines.
	Served int
	// Tags identifies the variant with the prefix of length Served.
	Tags chunks.Tags

	// own is the server's index in the Owners of the current coverage, or noOwner.
	own int
	// pools holds the indexes of the server's shared pools in the Owners of the current coverage.
	pools []int
	// current is the server's prefix in the current coverage, from its own tiers and its shared pools combined.
	current chunks.Prefix
}

// noOwner is the value of ServerMatch.own for a server that holds no chunk of the current coverage.
const noOwner = -1

// PoolMatch is the longest prefix of the prompt that one shared pool holds.
type PoolMatch struct {
	// Backend is the name of the pool's L2 backend.
	Backend string
	// Chunks is the length of the prefix in chunks.
	Chunks int
	// Tags identifies the variant with the longest prefix.
	Tags chunks.Tags
}

// scratch holds the working memory of Match, which is reused between calls to avoid allocations.
type scratch struct {
	// coverage is the current coverage, which chunks.Table.Cover fills before each call to addCoverage.
	coverage chunks.Coverage
	// variants holds the tags of the variants to search.
	variants []chunks.Tags
	// serverIndex maps a server ID to the server's index in Search.Servers.
	serverIndex map[string]int
	// sources is the buffer for the result of sourcesOf.
	sources []int
	// prefixes is the buffer in which limitToMultiNodeEngines collects the prefixes of multi-node servers.
	prefixes []chunks.Prefix
	// otherParts holds what the servers of multi-node engines can load with the other suffixes of the current variant.
	otherParts map[partKey]chunks.Prefix
	// longestL1 caches the results of longestInL1 for the current coverage, by start chunk.
	longestL1 map[int]int
}

// matcher holds the inputs of one call to Match.
type matcher struct {
	// Search holds the prompt's hashes and receives the results.
	*Search
	// directory is the directory that is searched.
	directory Directory
	// members lists the registered servers and the shared pools that they mount.
	members *directory.Members
	// engines holds the caller's engine prefixes, which Match updates in place.
	engines []routers.EnginePrefix
	// selector is the caller's selector.
	selector Selector
	// tags identifies the variant of the current coverage.
	tags chunks.Tags
}

// Match computes the usable prefix of the prompt that Hash has put into s. It fills s.Servers and s.Pools, and extends
// the CPU and Disk prefixes of the engines by what each engine can load from its servers. The rules are:
//
//   - Tiers continue each other. LMCache starts its lookup at the chunk in which the engine's GPU prefix ends. Each
//     later chunk may come from the server's L1, its L2, or a shared pool that it mounts.
//   - A prefix consists of chunks of one variant and one world size.
//   - A multi-node engine can load only what all of its servers hold, and nothing from an unregistered server.
//   - The directory overrides what LMCache's connector has published through the engine.
func (f *Finder) Match(selector Selector, engines []routers.EnginePrefix, s *Search) {
	s.Servers = s.Servers[:0]
	s.Pools = s.Pools[:0]
	s.Shortfalls = s.Shortfalls[:0]
	if s.serverIndex == nil {
		s.serverIndex = map[string]int{}
		s.otherParts = map[partKey]chunks.Prefix{}
		s.longestL1 = map[int]int{}
	}
	clear(s.serverIndex)
	m := matcher{
		Search: s, directory: f.directory, members: f.directory.Members(), engines: engines, selector: selector,
	}
	m.distrustConnectors()
	if s.Width == 0 {
		return
	}

	maxStart := chunksInGPU(engines, s.Size)
	table := f.directory.Chunks()
	if selector.ExactTags {
		s.variants = append(s.variants[:0], selector.Tags)
	} else {
		s.variants = f.Variants(selector.Namespace, s.variants[:0])
	}
	for _, m.tags = range s.variants {
		prompt := s.Prompt(selector.Namespace, selector.World)
		prompt.Tags = m.tags
		m.findOtherParts(prompt, maxStart)
		table.Cover(prompt, maxStart, &s.coverage, m.addCoverage)
	}
}

// distrustConnectors clears TrustConnector for each engine for which the directory overrides the chunks that LMCache's
// connector has published. An engine with a registered server keeps TrustConnector only if that server has never
// reported cache events. Any other engine keeps it only if no server has ever reported cache events.
func (m *matcher) distrustConnectors() {
	var checkedFleet, fleetHasReported bool
	for i := range m.engines {
		e := &m.engines[i]
		switch {
		case !e.TrustConnector:
		case m.members.IDs[e.Server]:
			e.TrustConnector = m.directory.Incarnation(e.Server) < 0
		default:
			if !checkedFleet {
				checkedFleet = true
				fleetHasReported = m.anyServerHasReported()
			}
			e.TrustConnector = !fleetHasReported
		}
	}
}

// anyServerHasReported reports whether any server has reported events, including servers that were removed since.
func (m *matcher) anyServerHasReported() bool {
	if m.directory.BatchStats().Applied > 0 {
		return true
	}
	for id := range m.members.IDs {
		if m.directory.Incarnation(id) >= 0 {
			return true
		}
	}
	return false
}

// addCoverage merges the current coverage into the results for servers, pools and engines. Each result keeps its
// longest prefix over all coverages.
func (m *matcher) addCoverage() {
	if len(m.coverage.Owners) == 0 {
		return
	}
	m.assignSources()
	engine := m.engineWith(m.tags.Suffix())
	for i := range m.Servers {
		server := &m.Servers[i]
		if !m.countsFor(server.ID, engine) {
			server.own = noOwner
			server.pools = server.pools[:0]
		}
		server.current = m.coverage.Extend(0, m.sourcesOf(server)...)
	}
	m.limitToMultiNodeEngines()
	for i := range m.Servers {
		m.addServer(&m.Servers[i])
	}
	clear(m.longestL1)
	for i := range m.engines {
		m.extendEngine(&m.engines[i])
	}
}

// countsFor reports whether the chunks of an engine count for a server.
func (m *matcher) countsFor(server string, engine attached.Engine) bool {
	if m.selector.Attached != nil {
		return m.selector.Attached.MayLoad(server, engine)
	}
	isRequested := m.selector.ExactTags || m.selector.Tags.Suffix() != ""
	return isRequested || !m.directory.Attached().IsSuperseded(server, engine.Model, engine.Suffix)
}

// assignSources sets ServerMatch.own and ServerMatch.pools from the owners of the current coverage, and adds results
// for new servers. It also records the prefix of each shared pool.
func (m *matcher) assignSources() {
	for i := range m.Servers {
		m.Servers[i].own = noOwner
		m.Servers[i].pools = m.Servers[i].pools[:0]
	}
	for i := range m.coverage.Owners {
		owner := &m.coverage.Owners[i]
		if owner.Instance != "" {
			m.server(owner.Instance).own = i
			continue
		}
		m.addPool(owner.Backend, m.coverage.Extend(0, i).Chunks)
		for _, id := range m.members.Mounts[owner.Backend] {
			server := m.server(id)
			server.pools = append(server.pools, i)
		}
	}
}

// server returns the entry of m.Servers for a server ID, and appends an entry if there is none. The pointer is valid
// until the next call.
func (m *matcher) server(id string) *ServerMatch {
	i, found := m.serverIndex[id]
	if !found {
		i = len(m.Servers)
		m.serverIndex[id] = i
		m.Servers = slices.Grow(m.Servers, 1)[:i+1]
		m.Servers[i] = ServerMatch{ID: id, Registered: m.members.IDs[id], own: noOwner, pools: m.Servers[i].pools[:0]}
	}
	return &m.Servers[i]
}

// addPool records a prefix of numChunks chunks of the current variant for a shared pool, if that prefix is longer than
// the pool's previous result.
func (m *matcher) addPool(backend string, numChunks int) {
	pool := PoolMatch{Backend: backend, Chunks: numChunks, Tags: m.tags}
	i := slices.IndexFunc(m.Pools, func(p PoolMatch) bool { return p.Backend == backend })
	switch {
	case i < 0 && numChunks > 0:
		m.Pools = append(m.Pools, pool)
	case i >= 0 && numChunks > m.Pools[i].Chunks:
		m.Pools[i] = pool
	}
}

// sourcesOf returns the indexes in the current coverage's Owners from which a server can load: its shared pools and the
// server itself. The slice is valid until the next call.
func (m *matcher) sourcesOf(server *ServerMatch) []int {
	m.sources = append(m.sources[:0], server.pools...)
	if server.own != noOwner {
		m.sources = append(m.sources, server.own)
	}
	return m.sources
}

// addServer raises a server's Usable, Shared, L1, L2 and Served to their values in the current coverage, where those
// are longer.
func (m *matcher) addServer(server *ServerMatch) {
	usable := server.current.Chunks
	own := server.current
	server.Usable = max(server.Usable, usable)
	if len(server.pools) > 0 {
		for _, pool := range server.pools {
			server.Shared = max(server.Shared, min(m.coverage.Extend(0, pool).Chunks, usable))
		}
		if server.own == noOwner {
			return
		}
		alone := m.coverage.Extend(0, server.own)
		own = chunks.Prefix{Chunks: min(alone.Chunks, usable), L1: min(alone.L1, own.L1), L2: min(alone.L2, own.L2)}
		if usable > m.coverage.Extend(0, server.pools...).Chunks {
			own.Chunks = usable
		}
	}
	server.L1 = max(server.L1, own.L1)
	server.L2 = max(server.L2, own.L2)
	m.addServed(server, own.Chunks)
}

// addServed sets a server's Served to numChunks and its Tags to the current variant, if numChunks exceeds Served.
func (m *matcher) addServed(server *ServerMatch, numChunks int) {
	if numChunks > server.Served {
		server.Served = numChunks
		server.Tags = m.tags
	}
}

// extendEngine raises an engine's CPU and Disk prefixes, in tokens, by the chunks of the current coverage that the
// engine can load after its GPU prefix. All of the engine's servers must be registered and able to load those chunks.
// It also updates the engine's Suspect flag and the servers' Served.
//
// If the engine's server is unknown and its connector is not trusted, the connector's prefix counts only as far as some
// registered server holds the chunks in L1.
func (m *matcher) extendEngine(e *routers.EnginePrefix) {
	start := e.GPU / m.Size
	if e.Server == "" {
		// The connector shows that the engine's server has the tokens, and the directory shows for which tenant.
		if e.Connector > e.CPU && !e.TrustConnector {
			e.CPU = max(e.CPU, min(e.Connector, m.longestInL1(start)*m.Size))
			e.Disk = max(e.Disk, e.CPU)
		}
		return
	}
	loadable := m.partOn(e.Server, start)
	for _, id := range e.OtherServers {
		part := m.partOn(id, start)
		loadable.Chunks = min(loadable.Chunks, part.Chunks)
		loadable.L1 = min(loadable.L1, part.L1)
	}
	if loadable.Chunks <= start {
		return
	}
	if e.Disk == 0 {
		e.Suspect = m.directory.SuspectOrDraining(e.Server) ||
			slices.ContainsFunc(e.OtherServers, m.directory.SuspectOrDraining)
	}
	e.CPU = max(e.CPU, loadable.L1*m.Size)
	e.Disk = max(e.Disk, loadable.Chunks*m.Size)
	if start > 0 {
		m.addContinued(e.Server, start, loadable.Chunks)
		for _, id := range e.OtherServers {
			m.addContinued(id, start, loadable.Chunks)
		}
	}
}

// addContinued raises a server's Served if its own chunks of the current coverage continue a GPU's prefix from start
// to end.
func (m *matcher) addContinued(id string, start, end int) {
	server := m.registeredServer(id)
	if server != nil && server.own != noOwner && end > m.coverage.Extend(start, server.pools...).Chunks {
		m.addServed(server, end)
	}
}

// registeredServer returns the result for a server, or nil if the server is not registered or has no sources.
func (m *matcher) registeredServer(id string) *ServerMatch {
	if i, found := m.serverIndex[id]; found && m.Servers[i].Registered {
		return &m.Servers[i]
	}
	return nil
}

// continuation returns the prefix that a server reaches in the current coverage if the first start chunks are already
// available. The lengths count from the beginning of the prompt.
func (m *matcher) continuation(server *ServerMatch, start int) chunks.Prefix {
	return m.coverage.Extend(start, m.sourcesOf(server)...)
}

// longestInL1 returns the longest prefix, in chunks, that the L1 of any registered server reaches in the current
// coverage if the first start chunks are already available.
func (m *matcher) longestInL1(start int) int {
	longest, found := m.longestL1[start]
	if found {
		return longest
	}
	for i := range m.Servers {
		if server := &m.Servers[i]; server.Registered {
			longest = max(longest, m.continuation(server, start).L1)
		}
	}
	m.longestL1[start] = longest
	return longest
}
