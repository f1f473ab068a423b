package api

import (
	"cmp"
	"slices"
	"strconv"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/routers"
)

// This file connects /directory/match and /directory/diagnose to the engines' own caches and to the pod map.

// EngineMatch is the usable prefix of one data-parallel rank of an engine, in tokens.
type EngineMatch struct {
	Address  string `json:"address"`
	Rank     int    `json:"rank"`
	Model    string `json:"model_name"`  // the name in requests, or "" if it is unknown
	Instance string `json:"instance_id"` // the engine's MP server, or "" if it is unknown
	// Tokens includes all tiers. CPU includes GPU, and the memory of the engine's MP server.
	Tokens int `json:"tokens"`
	GPU    int `json:"gpu"`
	CPU    int `json:"cpu"`
}

// newEngineMatch converts an engine's cached prefixes to their form in a response.
func newEngineMatch(e *routers.EnginePrefix) EngineMatch {
	usable := e.UsablePrefix()
	return EngineMatch{
		Address:  e.Pod,
		Rank:     e.Rank,
		Model:    e.Model,
		Instance: e.Server,
		Tokens:   usable.Disk,
		GPU:      usable.GPU,
		CPU:      usable.CPU,
	}
}

// appendJSON appends the same JSON object to b as json.Marshal would produce, without allocating.
func (e EngineMatch) appendJSON(b []byte) []byte {
	b = rest.AppendString(append(b, `{"address":`...), e.Address)
	b = strconv.AppendInt(append(b, `,"rank":`...), int64(e.Rank), 10)
	b = rest.AppendString(append(b, `,"model_name":`...), e.Model)
	b = rest.AppendString(append(b, `,"instance_id":`...), e.Instance)
	b = strconv.AppendInt(append(b, `,"tokens":`...), int64(e.Tokens), 10)
	b = strconv.AppendInt(append(b, `,"gpu":`...), int64(e.GPU), 10)
	b = strconv.AppendInt(append(b, `,"cpu":`...), int64(e.CPU), 10)
	return append(b, '}')
}

// findEngines appends to into the prefix of a prompt that each engine holds in its own caches. It skips engines that do
// not run the model of space, which must have LMCache's model name. An empty model name selects all engines.
func (s *Server) findEngines(space chunks.Namespace, tokens []uint32,
	into []routers.EnginePrefix) []routers.EnginePrefix {
	if s.opts.Engines == nil {
		return into
	}
	pods := s.opts.PodMap()
	tag, _ := space.Tags.Get(routers.TagLoRA)
	q := routers.Query{Tokens: tokens, Model: space.Model, Salt: space.Salt}
	q.LoRA = pods.AdapterName(space.Model, tag)
	into = s.opts.Engines.FindEngines(&q, into)
	pods.AssignServers(into)
	return slices.DeleteFunc(into, func(e routers.EnginePrefix) bool {
		return space.Model != "" && !pods.MayRunModel(&e, space.Model)
	})
}

// longestEnginesFirst removes the engines without a usable prefix, and sorts the others by descending prefix length.
// It modifies the slice in place.
func longestEnginesFirst(engines []routers.EnginePrefix) []routers.EnginePrefix {
	engines = slices.DeleteFunc(engines, func(e routers.EnginePrefix) bool { return e.UsablePrefix().Disk == 0 })
	slices.SortFunc(engines, func(a, b routers.EnginePrefix) int {
		return cmp.Or(cmp.Compare(b.UsablePrefix().Disk, a.UsablePrefix().Disk), cmp.Compare(b.GPU, a.GPU),
			strings.Compare(a.Pod, b.Pod), cmp.Compare(a.Rank, b.Rank))
	})
	return engines
}

// engineModels returns the sorted model names of the engines whose KV events this replica reads. The name of an
// unknown model is "".
func (s *Server) engineModels() []string {
	var names []string
	for _, e := range s.findEngines(chunks.Namespace{}, nil, nil) {
		names = append(names, e.Model)
	}
	slices.Sort(names)
	return slices.Compact(names)
}
