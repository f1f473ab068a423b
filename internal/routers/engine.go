package routers

import (
	"net/netip"
	"strings"
)

// EnginePrefix is the prefix of a prompt that one data-parallel rank of an engine can reuse. All lengths are in tokens.
type EnginePrefix struct {
	Pod   string // the engine's address, as HOST:PORT
	Model string // the model name in requests, or "" if it is unknown

	// Server is the ID of the engine's MP server, or "" if it is unknown. OtherServers lists the remaining servers of a
	// multi-node engine, and must not be modified.
	Server       string
	OtherServers []string

	Rank     int // data-parallel rank
	NumRanks int // number of ranks at this address

	// GPU, CPU and Disk are cumulative: CPU includes GPU, and Disk includes CPU. An EngineIndex sets them from the
	// engine's own caches, and a PrefixExtender adds what the engine can load from LMCache.
	GPU, CPU, Disk int

	// Connector is the length of the GPU prefix extended by LMCache's chunks, or 0 if no chunk extends it. The value
	// comes from the events that LMCache's connector adds to the engine's stream. These events name no tenant or
	// adapter, and are delayed while the engine is idle, so they count only if the directory has no better information.
	Connector int
	// TrustConnector is true if Connector counts as the CPU tier. An EngineIndex sets it if no other tenant or adapter
	// can own the chunks. A PrefixExtender clears it if MP servers report their own contents.
	TrustConnector bool

	// Suspect is true if the whole prefix depends on a server that has missed heartbeats or is draining.
	Suspect bool
}

// UsablePrefix returns the longest prefix that the engine can reuse in each tier. The connector's chunks count as the
// CPU tier if e.TrustConnector is set.
func (e *EnginePrefix) UsablePrefix() PrefixMatch {
	match := PrefixMatch{
		Server: e.Server, Pod: e.Pod,
		GPU:      e.GPU,
		CPU:      max(e.GPU, e.CPU),
		MayLeave: e.Suspect,
	}
	if e.TrustConnector {
		match.CPU = max(match.CPU, e.Connector)
	}
	match.Disk = max(match.CPU, e.Disk)
	return match
}

// EngineChunk identifies an LMCache chunk by the model and LoRA adapter names that engines use, instead of LMCache's.
type EngineChunk struct {
	Model string // the base model's name in requests
	LoRA  string // the LoRA adapter's name in requests, or ""
	Salt  string // the tenant's cache_salt
	Hash  string // the raw bytes of LMCache's chunk hash
}

// EngineIndex is a Finder that indexes the engines' own caches, separately for each data-parallel rank.
//
// Concurrency: all methods may be called from any goroutine.
type EngineIndex interface {
	Finder
	// FindEngines appends an element for each rank of each engine, even if the rank's prefix is empty.
	// FindEngines ignores q.Model and q.Tags. The ranks of one engine are adjacent.
	FindEngines(q *Query, into []EnginePrefix) []EnginePrefix
}

// TenantIndex is an EngineIndex that can tell which engines hold a tenant's blocks in their own caches.
//
// Concurrency: all methods may be called from any goroutine.
type TenantIndex interface {
	EngineIndex
	// Holdings returns the engines that hold blocks of a tenant, or of any tenant if salt is nil, sorted by address.
	Holdings(salt *string) []Holding
}

// Holding is the number of one tenant's blocks in the caches of one engine.
type Holding struct {
	// Pod is the engine's address, and Model the name under which it serves its model, or "" if that is unknown.
	Pod, Model string
	Blocks     int64
}

// PrefixExtender is a Finder whose servers can continue a prefix that an engine has in GPU memory.
//
// Concurrency: all methods may be called from any goroutine.
type PrefixExtender interface {
	Finder
	// FindAndExtend is like Find, and also extends each engine's prefix by what the engine can load from its servers.
	FindAndExtend(q *Query, engines []EnginePrefix, into []PrefixMatch) []PrefixMatch
}

// PodAddress returns the canonical spelling of an engine's address, so that all configuration files name an engine in
// the same way. It removes the scheme and the final slash of a URL, and normalizes an IPv6 address.
func PodAddress(text string) string {
	address := strings.TrimPrefix(text, "http://")
	address = strings.TrimPrefix(address, "https://")
	address = strings.TrimSuffix(address, "/")
	if parsed, err := netip.ParseAddrPort(address); err == nil {
		return parsed.String()
	}
	return address
}
