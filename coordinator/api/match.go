package api

import (
	"cmp"
	"maps"
	"net/http"
	"slices"
	"strconv"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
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

// match answers how much of a prompt each MP server has, for routers, and the engines that use it.
// Servers that are not registered are left out, because nobody can reach them.
func (s *Server) match(w http.ResponseWriter, m *lookupMemory) error {
	q := &m.question
	if err := checkPrompt(q); err != nil {
		return err
	}
	if err := s.prompts.Find(q.Space(), q.World, q.Tokens, &m.search); err != nil {
		return err
	}
	m.search.Found, _ = s.opts.Directory.LimitToEngines(m.search.Found)
	gpu := s.inEngines(m)
	slices.Sort(q.Instances) // a router may name the whole fleet, and all of it has a system prompt
	slices.SortStableFunc(m.search.Found, func(a, b chunks.Prefix) int {
		return cmp.Or(cmp.Compare(b.Chunks, a.Chunks), s.quiet(a.Instance)-s.quiet(b.Instance))
	})

	foundTokens := 0 // the longest prefix in the response
	b, size := append(m.answer[:0], `{"chunk_size":`...), m.search.Size
	b = strconv.AppendInt(b, int64(size), 10)
	b = append(b, `,"num_tokens":`...)
	b = strconv.AppendInt(b, int64(len(q.Tokens)), 10)
	b = append(b, `,"instances":[`...)
	for _, p := range m.search.Found {
		_, named := slices.BinarySearch(q.Instances, p.Instance)
		if p.Instance == "" || len(q.Instances) > 0 && !named {
			continue
		}
		server, registered := s.opts.Directory.Server(p.Instance)
		if !registered {
			continue
		}
		foundTokens = max(foundTokens, p.Chunks*size, gpu[p.Instance])
		b = rest.AppendString(append(b, `{"instance_id":`...), p.Instance)
		b = rest.AppendString(append(b, `,"ip":`...), server.IP)
		b = strconv.AppendInt(append(b, `,"http_port":`...), server.HTTPPort, 10)
		b = strconv.AppendInt(append(b, `,"tokens":`...), int64(p.Chunks*size), 10)
		b = append(b, `,"tiers":{`...)
		if gpu != nil {
			b = append(strconv.AppendInt(append(b, `"gpu":`...), int64(gpu[p.Instance]), 10), ',')
		}
		b = strconv.AppendInt(append(b, `"l1":`...), int64(p.L1*size), 10)
		b = strconv.AppendInt(append(b, `,"l2":`...), int64(p.L2*size), 10)
		b = append(b, `}},`...)
	}
	b = append(endList(b), `,"shared":[`...)
	for _, p := range m.search.Found {
		if p.Instance == "" {
			foundTokens = max(foundTokens, p.Chunks*size)
			b = rest.AppendString(append(b, `{"backend":`...), p.Backend)
			b = strconv.AppendInt(append(b, `,"tokens":`...), int64(p.Chunks*size), 10)
			b = append(b, `},`...)
		}
	}
	s.hits.match.Observe(len(q.Tokens), foundTokens)
	m.answer = append(endList(b), '}')
	s.Write(w, http.StatusOK, "application/json", m.answer)
	return nil
}

// quiet sorts servers: those that may be gone come last.
func (s *Server) quiet(id string) int {
	if s.opts.Directory.Quiet(id) {
		return 1
	}
	return 0
}

// inEngines returns how many tokens of the prompt the engines of each MP server have in GPU memory, or
// nil if no engines are known. Servers that have nothing themselves are added to the matches.
func (s *Server) inEngines(m *lookupMemory) map[string]int {
	if s.opts.Engines == nil {
		return nil
	}
	q, gpu := &m.question, map[string]int{}
	asked := routers.Question{Tokens: q.Tokens, Model: q.Model, Salt: q.Salt}
	asked.LoRA = q.Tags.Map()[routers.TagLoRA] // no engine calls it so, but the base model's blocks are of no use
	for _, r := range s.opts.Engines.Find(&asked, nil) {
		if r.Server != "" && r.GPU > 0 {
			gpu[r.Server] = max(gpu[r.Server], r.GPU)
		}
	}
	others := maps.Clone(gpu)
	for _, p := range m.search.Found {
		delete(others, p.Instance)
	}
	for _, server := range slices.Sorted(maps.Keys(others)) {
		m.search.Found = append(m.search.Found, chunks.Prefix{Instance: server})
	}
	return gpu
}
