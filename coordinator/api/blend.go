package api

import (
	"encoding/hex"
	"net/http"
	"strconv"

	"github.com/kvctrl/kvctrl/coordinator/blend"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// blendFeature returns the CacheBlend lookup route, which finds cached chunks at any position in a prompt. The feature
// has metrics only with --enable-blend-lookup.
func (s *Server) blendFeature() feature {
	blendLookup := feature{routes: []replica.Route{
		postReadRoute("/directory/blend-lookup", s.lookupHandler(wire.ReadBlend, s.serveBlendLookup),
			bodyBlend, "Blend", "Find stored chunks at any position in a prompt (requires --enable-blend-lookup)"),
	}}
	if s.opts.Directory.Blend {
		const prefix = "lmcache_coordinator_blend_index_"
		blendLookup.metrics = []metricFamily{
			gauge(prefix+"chunks_indexed",
				"Number of chunks in the CacheBlend index, which finds chunks at any position in a prompt. Reported "+
					"only with --enable-blend-lookup.",
				func(sample *planeSample) int { return sample.blendIndex.Chunks }),
			gauge(prefix+"unique_chunk_contents",
				"Number of distinct token sequences in the CacheBlend index. A value below the number of indexed "+
					"chunks means that some sequences are stored more than once.",
				func(sample *planeSample) int { return sample.blendIndex.Sequences }),
			gauge(prefix+"namespaces", "Number of namespaces (combinations of model, cache salt and world size) that "+
				"have chunks in the CacheBlend index.",
				func(sample *planeSample) int { return sample.blendIndex.Namespaces }),
		}
	}
	return blendLookup
}

// bodyBlend documents the body of POST /directory/blend-lookup. wire.ReadBlend parses and validates the body.
var bodyBlend = rest.Schema{
	wire.FieldTokens, wire.FieldPacked, wire.FieldModel, wire.FieldWorld, wire.FieldSalt, wire.FieldTags,
}

// serveBlendLookup writes the response of POST /directory/blend-lookup. It lists the cached chunks whose token IDs
// occur anywhere in the prompt. Each match has the chunk's token offset in this prompt (cur_st) and in the prompt for
// which the chunk was stored (old_st).
func (s *Server) serveBlendLookup(w http.ResponseWriter, bufs *lookupBuffers) (suitsFastPath bool, err error) {
	prompt := &bufs.request
	if err := validatePrompt(prompt); len(prompt.Tokens) > 0 && err != nil {
		return false, err
	}
	chunkSize := s.prompts.ChunkSize()
	bufs.blendMatches = bufs.blendMatches[:0]
	table := s.opts.Directory.Chunks()
	space := prompt.Namespace()
	space.Tags = s.prompts.ChooseSuffix(chunks.Prompt{Namespace: space}, nil)
	if keyGroups := table.FamiliesIn(space, prompt.World); len(keyGroups) > 0 {
		var hash []byte
		isCached := func(chunk *blend.Chunk) bool {
			hash = append(hash[:0], chunk.Hash...)
			return table.Has(keyGroups, hash)
		}
		bufs.blendMatches = bufs.blendFinder.Find(s.opts.Directory.Fragments(), prompt.Tokens, chunkSize,
			s.opts.BlendStride, isCached, bufs.blendMatches)
	}
	matchedTokens := countMatchedTokens(bufs.blendMatches, chunkSize)
	if bufs.counted {
		s.lookupCounters[lookupTypeBlend].observe(len(prompt.Tokens)/chunkSize, matchedTokens/chunkSize)
		s.hitCounters.blend.Observe(len(prompt.Tokens), matchedTokens)
	}

	out := listWriter{server: s, w: w, buf: append(bufs.response[:0], `{"matches":[`...)}
	for _, match := range bufs.blendMatches {
		out.buf = hex.AppendEncode(append(out.buf, `{"chunk_hash":"`...), []byte(match.Hash))
		out.buf = strconv.AppendInt(append(out.buf, `","old_st":`...), match.Offset, 10)
		out.buf = strconv.AppendInt(append(out.buf, `,"cur_st":`...), int64(match.At), 10)
		out.buf = append(out.buf, `},`...)
		out.flushIfFull()
	}
	bufs.response = out.finish()
	return false, nil // This route has no fast path.
}

// countMatchedTokens returns the number of prompt tokens that lie in at least one match. The matches must be sorted by
// their position in the prompt, and may overlap.
func countMatchedTokens(matches []blend.Match, chunkSize int) (matchedTokens int) {
	previousEnd := 0
	for _, match := range matches {
		end := match.At + chunkSize
		matchedTokens += end - max(match.At, previousEnd)
		previousEnd = end
	}
	return matchedTokens
}
