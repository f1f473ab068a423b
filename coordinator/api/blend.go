package api

import (
	"encoding/hex"
	"net/http"
	"strconv"

	"github.com/kvctrl/kvctrl/coordinator/blend"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// blending is what LMCache has with --enable-blend-lookup: CacheBlend's questions for fragments.
func (s *Server) blending() part {
	p := part{routes: []replica.Route{
		ask("/directory/blend-lookup", s.question(wire.ReadBlend, s.blend), bodyBlend, "Blend",
			"Find stored chunks at any position in a prompt (requires --enable-blend-lookup)"),
	}}
	if s.opts.Directory.Blend {
		const name = "lmcache_coordinator_blend_index_"
		p.metrics = []family{
			gauge(name+"chunks_indexed",
				"Number of chunks in the CacheBlend index, which finds chunks at any position in a prompt. Reported "+
					"only with --enable-blend-lookup.",
				func(s *sample) int { return s.fragments.Chunks }),
			gauge(name+"unique_chunk_contents",
				"Number of distinct token sequences in the CacheBlend index. A value below the number of indexed "+
					"chunks means that some sequences are stored more than once.",
				func(s *sample) int { return s.fragments.Texts }),
			gauge(name+"namespaces", "Number of namespaces (combinations of model, cache salt and world size) that "+
				"have chunks in the CacheBlend index.",
				func(s *sample) int { return s.fragments.Spaces }),
		}
	}
	return p
}

// blend finds stored chunks anywhere in a prompt: where they are in it, and where they were in
// the sequence for which they were stored.
func (s *Server) blend(w http.ResponseWriter, m *lookupMemory) error {
	q := &m.question
	if err := checkPrompt(q); len(q.Tokens) > 0 && err != nil {
		return err
	}
	size := s.prompts.ChunkSize()
	m.matches = m.matches[:0]
	table := s.opts.Directory.Chunks()
	if families := table.FamiliesIn(q.Space(), q.World); len(families) > 0 {
		var hash []byte
		usable := func(c *blend.Chunk) bool {
			hash = append(hash[:0], c.Hash...)
			return table.Has(families, hash)
		}
		m.matches = m.finder.Find(s.opts.Directory.Fragments(), q.Tokens, size, s.opts.BlendStride, usable, m.matches)
	}
	foundTokens := covered(m.matches, size)
	s.lookups[byFragments].count(len(q.Tokens)/size, foundTokens/size)
	s.hits.blend.Observe(len(q.Tokens), foundTokens)
	out := answer{s: s, w: w, b: append(m.answer[:0], `{"matches":[`...)}
	for _, c := range m.matches {
		out.b = append(hex.AppendEncode(append(out.b, `{"chunk_hash":"`...), []byte(c.Hash)), `","old_st":`...)
		out.b = append(strconv.AppendInt(out.b, c.Offset, 10), `,"cur_st":`...)
		out.b = append(strconv.AppendInt(out.b, int64(c.At), 10), `},`...)
		out.flush()
	}
	m.answer = out.end()
	return nil
}

// covered returns how many tokens of a prompt are in a match.
func covered(matches []blend.Match, size int) (n int) {
	end := 0
	for _, m := range matches {
		n += m.At + size - max(m.At, end)
		end = m.At + size
	}
	return n
}
