package api

import (
	"cmp"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/internal/prompts"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/routers"
)

// routing is for routers, which LMCache's coordinator does not know.
func (s *Server) routing() part {
	return part{routes: append(s.opts.Query.Routes(s.Server),
		ask("/directory/match", s.question(wire.ReadMatch, s.match), bodyMatch, "Match",
			"Find the longest prefix of a prompt that each MP server holds for all ranks"))}
}

// match responds with the prefix of a prompt on each registered MP server, in each shared pool, and for each engine
// whose KV events this replica reads.
func (s *Server) match(w http.ResponseWriter, m *lookupMemory) error {
	q, search := &m.question, &m.search
	if err := checkPrompt(q); err != nil {
		return err
	}
	if err := s.prompts.Hash(q.Tokens, search); err != nil {
		return err
	}
	selector := prompts.Selector{Space: s.storedSpace(q.Space()), World: q.World}
	m.engines = s.findEngines(selector.Space, q.Tokens, m.engines[:0])
	s.prompts.Match(selector, m.engines, search)

	slices.Sort(q.Instances) // a router may name the whole fleet
	isRequested := func(id string) bool {
		_, found := slices.BinarySearch(q.Instances, id)
		return found || len(q.Instances) == 0
	}
	m.engines = slices.DeleteFunc(longestEnginesFirst(m.engines), func(e routers.EnginePrefix) bool {
		return !isRequested(e.Server) && !slices.ContainsFunc(e.OtherServers, isRequested)
	})
	m.servers = s.rankServers(search, m.engines, isRequested, m.servers[:0])
	slices.SortFunc(search.Pools, func(a, b prompts.PoolMatch) int {
		return cmp.Or(cmp.Compare(b.Chunks, a.Chunks), strings.Compare(a.Backend, b.Backend))
	})

	s.hits.match.Observe(len(q.Tokens), m.longestMatch())
	m.answer = s.appendMatch(m.answer[:0], m)
	s.Write(w, http.StatusOK, "application/json", m.answer)
	return nil
}

// serverMatch is one server in the response of /directory/match. All lengths are in tokens.
type serverMatch struct {
	id                  string
	tokens, gpu, l1, l2 int
	tags                chunks.Tags
	suspect             int // 1 if the server may be gone, which ranks it last among equal matches
}

// rankServers appends the requested servers that hold a prefix or whose engines do, longest prefix first.
func (s *Server) rankServers(search *prompts.Search, engines []routers.EnginePrefix, isRequested func(string) bool,
	into []serverMatch) []serverMatch {
	gpuTokens := map[string]int{}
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
		if s.opts.Directory.Quiet(match.id) {
			match.suspect = 1
		}
		into = append(into, match)
	}
	for i := range search.Servers {
		if server, size := &search.Servers[i], search.Size; server.Served > 0 {
			add(serverMatch{id: server.ID, tokens: server.Served * size, gpu: gpuTokens[server.ID],
				l1: server.L1 * size, l2: server.L2 * size, tags: server.Tags})
			delete(gpuTokens, server.ID)
		}
	}
	for id, tokens := range gpuTokens {
		add(serverMatch{id: id, gpu: tokens})
	}
	slices.SortFunc(into, func(a, b serverMatch) int {
		return cmp.Or(cmp.Compare(b.tokens, a.tokens), a.suspect-b.suspect, strings.Compare(a.id, b.id))
	})
	return into
}

// longestMatch returns the length of the longest prefix in the response, in tokens.
func (m *lookupMemory) longestMatch() (tokens int) {
	if len(m.servers) > 0 {
		tokens = m.servers[0].tokens
	}
	if len(m.search.Pools) > 0 {
		tokens = max(tokens, m.search.Pools[0].Chunks*m.search.Size)
	}
	if len(m.engines) > 0 {
		tokens = max(tokens, m.engines[0].Reach().Disk)
	}
	return tokens
}

// appendMatch appends the response of /directory/match.
func (s *Server) appendMatch(b []byte, m *lookupMemory) []byte {
	appendInt := func(b []byte, prefix string, n int) []byte {
		return strconv.AppendInt(append(b, prefix...), int64(n), 10)
	}
	// The variant is named only if the request left a deployment tag open and the chunks have that tag.
	appendVariant := func(b []byte, tags chunks.Tags) []byte {
		if tags == "" || tags == m.question.Tags {
			return b
		}
		return wire.AppendTags(append(b, `,"tags":`...), tags)
	}
	b = appendInt(b, `{"chunk_size":`, m.search.Size)
	b = appendInt(b, `,"num_tokens":`, len(m.question.Tokens))
	b = append(b, `,"instances":[`...)
	for i := range m.servers {
		match := &m.servers[i]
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
	b = append(endList(b), `,"shared":[`...)
	for _, pool := range m.search.Pools {
		b = rest.AppendString(append(b, `{"backend":`...), pool.Backend)
		b = appendInt(b, `,"tokens":`, pool.Chunks*m.search.Size)
		b = append(appendVariant(b, pool.Tags), `},`...)
	}
	b = endList(b)
	if len(m.engines) > 0 {
		b = append(b, `,"engines":[`...)
		for i := range m.engines {
			b = append(newEngineMatch(&m.engines[i]).appendJSON(b), ',')
		}
		b = endList(b)
	}
	return append(b, '}')
}
