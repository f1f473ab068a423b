package routers

import (
	"net/netip"
	"strings"
)

// EnginePrefix is the prefix of a prompt that one data-parallel rank of an engine can reuse. All lengths are in tokens.
type EnginePrefix struct {
	Pod   string // the engine's address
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

	// Connector is the end of the LMCache chunks that continue the GPU prefix, according to the events that LMCache's
	// connector adds to the engine's stream. These events name no tenant or adapter, and are late while the engine is
	// idle, so they count only where the directory has no better information.
	Connector int
	// TrustConnector is true if Connector counts as the CPU tier. An EngineIndex sets it if no other tenant or adapter
	// can own the chunks. A PrefixExtender clears it if MP servers report their own contents.
	TrustConnector bool

	// Suspect is true if the whole prefix depends on a server that may be gone.
	Suspect bool
}

// Reach returns the usable prefix of the engine.
func (e *EnginePrefix) Reach() Reach {
	r := Reach{Holder: Holder{Server: e.Server, Pod: e.Pod}, GPU: e.GPU, CPU: max(e.GPU, e.CPU), Quiet: e.Suspect}
	if e.TrustConnector {
		r.CPU = max(r.CPU, e.Connector)
	}
	r.Disk = max(r.CPU, e.Disk)
	return r
}

// EngineChunk identifies an LMCache chunk in the terms of an engine.
type EngineChunk struct {
	Model string // the base model's name in requests
	LoRA  string // the adapter's name in requests, or ""
	Salt  string
	Hash  string // the raw bytes of LMCache's chunk hash
}

// EngineIndex is a Finder that knows the caches of engines by data-parallel rank.
//
// Concurrency: all methods may be called from any goroutine.
type EngineIndex interface {
	Finder
	// FindEngines appends an element for each rank of each engine, even if the rank has nothing of the prompt. It
	// ignores q.Model and q.Tags. The ranks of one engine are adjacent.
	FindEngines(q *Question, into []EnginePrefix) []EnginePrefix
}

// PrefixExtender is a Finder whose servers can continue a prefix that an engine has in GPU memory.
//
// Concurrency: all methods may be called from any goroutine.
type PrefixExtender interface {
	Finder
	// FindAndExtend is like Find, and also extends each engine's prefix by what the engine can load from its servers.
	FindAndExtend(q *Question, engines []EnginePrefix, into []Reach) []Reach
}

// FindEngines calls f.FindEngines if f is an EngineIndex. Otherwise it converts the pods that f.Find returns into
// engines with one rank.
func FindEngines(f Finder, q *Question, into []EnginePrefix) []EnginePrefix {
	if index, ok := f.(EngineIndex); ok {
		return index.FindEngines(q, into)
	}
	for _, r := range f.Find(q, nil) {
		if r.Pod != "" {
			into = append(into,
				EnginePrefix{Pod: r.Pod, Server: r.Server, NumRanks: 1, GPU: r.GPU, CPU: r.CPU, Disk: r.Disk})
		}
	}
	return into
}

// PodAddress returns the canonical spelling of an engine's address, so that all configuration files name an engine in
// the same way. It removes the scheme and the final slash of a URL, and normalizes an IPv6 address.
func PodAddress(text string) string {
	address := strings.TrimSuffix(strings.TrimPrefix(strings.TrimPrefix(text, "http://"), "https://"), "/")
	if parsed, err := netip.ParseAddrPort(address); err == nil {
		return parsed.String()
	}
	return address
}
