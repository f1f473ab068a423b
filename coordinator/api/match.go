package api

import (
	"cmp"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/prompts"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/routers"
)

// routerFeature returns the routes with which routers find the best server for a prompt: /query and /directory/match.
// LMCache's coordinator has neither.
func (s *Server) routerFeature() feature {
	match := postReadRoute("/directory/match", s.lookupHandler(wire.ReadMatch, s.serveMatch), bodyMatch, "Match",
		"Find the longest prefix of a prompt that each MP server holds for all ranks")
	match.Quick = quickHandler(wire.ReadMatch, s.encodeMatch)
	return feature{routes: append(s.opts.Query.Routes(s.Server), match)}
}

// bodyMatch documents the body of POST /directory/match. wire.ReadMatch parses and validates the body.
var bodyMatch = rest.Schema{
	wire.FieldTokens, wire.FieldPacked, wire.FieldModel, fieldAnyWorldSize, wire.FieldSalt, wire.FieldTags,
	wire.FieldInstances,
}

// serveMatch is the lookupResponder of POST /directory/match.
func (s *Server) serveMatch(w http.ResponseWriter, bufs *lookupBuffers) (suitsFastPath bool, err error) {
	if err := s.encodeMatch(bufs); err != nil {
		return false, err
	}
	s.Write(w, http.StatusOK, "application/json", bufs.response)
	return true, nil
}

// encodeMatch puts the response of POST /directory/match into bufs.response: the length of the prompt's cached prefix
// on each registered MP server, in each shared pool, and for each engine whose KV events this replica reads.
func (s *Server) encodeMatch(bufs *lookupBuffers) error {
	request := &bufs.request
	search := &bufs.search
	if err := validatePrompt(request); err != nil {
		return err
	}
	if err := s.findPrefixes(bufs); err != nil {
		return err
	}

	slices.Sort(request.Instances) // Sort for a binary search, because a router may name the whole fleet.
	isRequested := func(id string) bool {
		_, found := slices.BinarySearch(request.Instances, id)
		return found || len(request.Instances) == 0
	}
	bufs.engines = slices.DeleteFunc(longestEnginesFirst(bufs.engines), func(e routers.EnginePrefix) bool {
		return !isRequested(e.Server) && !slices.ContainsFunc(e.OtherServers, isRequested)
	})
	bufs.servers = s.rankServers(search, bufs.engines, isRequested, bufs.servers[:0])
	slices.SortFunc(search.Pools, func(a, b prompts.PoolMatch) int {
		return cmp.Or(cmp.Compare(b.Chunks, a.Chunks), strings.Compare(a.Backend, b.Backend))
	})

	if bufs.counted {
		s.hitCounters.match.Observe(len(request.Tokens), bufs.longestMatch())
	}
	bufs.response = s.appendMatch(bufs.response[:0], bufs)
	return nil
}

// findPrefixes fills bufs.search and bufs.engines for the prompt in bufs.request.
func (s *Server) findPrefixes(bufs *lookupBuffers) error {
	request := &bufs.request
	search := &bufs.search
	selector := prompts.Selector{Namespace: request.Namespace(), World: request.World}
	if s.mayBeTranslated(request.Model) {
		spaces := s.storedNamespaces(selector.Namespace)
		selector.Namespace = spaces[0]
		if len(spaces) > 1 { // During a rollout, the whole prompt decides between the models with this name.
			if err := s.prompts.Hash(request.Tokens, search); err != nil {
				return err
			}
			selector.Namespace = s.lookupNamespace(request, search)
		}
	}
	bufs.engines = s.findEngines(selector.Namespace, request.Tokens, bufs.engines[:0])
	return s.prompts.Find(request.Tokens, selector, bufs.engines, search)
}

// serverMatch is one MP server in the response of /directory/match. All lengths are in tokens.
type serverMatch struct {
	id     string
	tokens int // the prefix that the server can serve to an engine
	gpu    int // the longest prefix in the GPU memory of one of the server's engines
	l1, l2 int // the prefix in each of the server's tiers
	// tags identifies the variant (model revision and KV cache data type) that matched.
	tags chunks.Tags
	// suspect is 1 if the server has missed heartbeats or is draining, and otherwise 0. Such a server ranks last among
	// equal matches.
	suspect int
}

// rankServers appends to into one match for each registered MP server that passes isRequested and that holds a prefix,
// itself or in an engine's GPU memory. It returns the result sorted by descending prefix length.
func (s *Server) rankServers(search *prompts.Search, engines []routers.EnginePrefix, isRequested func(string) bool,
	into []serverMatch) []serverMatch {
	gpuTokens := map[string]int{} // instance ID -> longest prefix in the GPU memory of the server's engines
	for i := range engines {
		if e := &engines[i]; e.Server != "" && e.GPU > 0 {
			gpuTokens[e.Server] = max(gpuTokens[e.Server], e.GPU)
			for _, id := range e.OtherServers {
				gpuTokens[id] = max(gpuTokens[id], e.GPU)
			}
		}
	}
	registered := s.opts.Directory.Members().IDs
	add := func(match serverMatch) {
		if !registered[match.id] || !isRequested(match.id) {
			return
		}
		if s.opts.Directory.SuspectOrDraining(match.id) {
			match.suspect = 1
		}
		into = append(into, match)
	}
	for i := range search.Servers {
		server := &search.Servers[i]
		chunkSize := search.Size
		if server.Served > 0 {
			add(serverMatch{
				id:     server.ID,
				tokens: server.Served * chunkSize,
				gpu:    gpuTokens[server.ID],
				l1:     server.L1 * chunkSize,
				l2:     server.L2 * chunkSize,
				tags:   server.Tags,
			})
			delete(gpuTokens, server.ID)
		}
	}
	for id, tokens := range gpuTokens { // The remaining servers hold nothing themselves.
		add(serverMatch{id: id, gpu: tokens})
	}
	slices.SortFunc(into, func(a, b serverMatch) int {
		return cmp.Or(cmp.Compare(b.tokens, a.tokens), a.suspect-b.suspect, strings.Compare(a.id, b.id))
	})
	return into
}

// longestMatch returns the length, in tokens, of the longest prefix among the sorted results of /directory/match.
func (bufs *lookupBuffers) longestMatch() (tokens int) {
	if len(bufs.servers) > 0 {
		tokens = bufs.servers[0].tokens
	}
	if len(bufs.search.Pools) > 0 {
		tokens = max(tokens, bufs.search.Pools[0].Chunks*bufs.search.Size)
	}
	if len(bufs.engines) > 0 {
		tokens = max(tokens, bufs.engines[0].UsablePrefix().Disk)
	}
	return tokens
}

// appendMatch encodes the results in bufs as the JSON response of /directory/match, and appends that response to b.
func (s *Server) appendMatch(b []byte, bufs *lookupBuffers) []byte {
	appendInt := func(b []byte, prefix string, n int) []byte {
		return strconv.AppendInt(append(b, prefix...), int64(n), 10)
	}
	// The variant is named only if the request left a deployment tag open and the chunks have that tag.
	appendVariant := func(b []byte, tags chunks.Tags) []byte {
		if tags == "" || tags == bufs.request.Tags {
			return b
		}
		return wire.AppendTags(append(b, `,"tags":`...), tags)
	}
	b = appendInt(b, `{"chunk_size":`, bufs.search.Size)
	b = appendInt(b, `,"num_tokens":`, len(bufs.request.Tokens))
	b = append(b, `,"instances":[`...)
	for i := range bufs.servers {
		match := &bufs.servers[i]
		server, registered := s.opts.Directory.Server(match.id)
		if !registered {
			continue
		}
		b = rest.AppendString(append(b, `{"instance_id":`...), match.id)
		b = rest.AppendString(append(b, `,"ip":`...), server.IP)
		b = appendInt(b, `,"http_port":`, int(server.HTTPPort))
		b = appendInt(b, `,"tokens":`, match.tokens)
		b = append(b, `,"tiers":{`...)
		if s.opts.Engines != nil {
			b = append(appendInt(b, `"gpu":`, match.gpu), ',')
		}
		b = appendInt(b, `"l1":`, match.l1)
		b = append(appendInt(b, `,"l2":`, match.l2), '}')
		b = append(appendVariant(b, match.tags), `},`...)
	}
	b = append(closeJSONArray(b), `,"shared":[`...)
	for _, pool := range bufs.search.Pools {
		b = rest.AppendString(append(b, `{"backend":`...), topology.Type(pool.Backend))
		b = appendInt(b, `,"tokens":`, pool.Chunks*bufs.search.Size)
		b = append(appendVariant(b, pool.Tags), `},`...)
	}
	b = closeJSONArray(b)
	if len(bufs.engines) > 0 {
		b = append(b, `,"engines":[`...)
		for i := range bufs.engines {
			b = append(newEngineMatch(&bufs.engines[i]).appendJSON(b), ',')
		}
		b = closeJSONArray(b)
	}
	return append(b, '}')
}
