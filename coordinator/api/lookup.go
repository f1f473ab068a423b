package api

import (
	"net/http"
	"slices"
	"strconv"
	"sync"

	"github.com/kvctrl/kvctrl/coordinator/blend"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/prompts"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/prompt"
	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

// directoryRoutes returns the routes that look up and list the placements of chunks. Every replica serves them from its
// own state.
func (s *Server) directoryRoutes() []replica.Route {
	lookup := postReadRoute("/directory/lookup", s.lookupHandler(wire.ReadLookup, s.serveLookup), bodyLookup, "Lookup",
		"Look up the placements of a prompt's chunks or of given keys, per rank")
	lookup.Quick = quickHandler(wire.ReadLookup, s.encodeShortLookup)
	return []replica.Route{
		lookup,
		s.readRoute("/directory/keys", s.handleListKeys, "Keys", "List the keys in the directory, ordered by hash",
			"tier", "instance_id", "backend", "offset", "limit:list"),
		s.readRoute("/directory/stats", s.handleDirectoryStats, "Stats",
			"Get key and placement counts, and this replica's lookup statistics"),
	}
}

// bodyLookup documents the body of POST /directory/lookup. wire.ReadLookup parses and validates the body.
var bodyLookup = rest.Schema{
	wire.FieldKeys, wire.FieldTokens, wire.FieldModel, wire.FieldWorld, wire.FieldSalt, wire.FieldTags,
}

// lookupBuffers holds the parsed request and the working memory of one lookup. The buffers are reused through
// lookupPool to avoid allocations on the hot path.
type lookupBuffers struct {
	request  wire.Lookup
	counted  bool           // true if the lookup counts toward the predicted hit rate
	search   prompts.Search // the prompt's chunk hashes and their holders
	response []byte         // the encoded response

	// Buffers of /directory/lookup. A rank group (chunks.RankSet) is up to 16 ranks of one object group.
	foundByRankGroup []chunks.Found  // the placements of the current batch of chunks
	chunkByRankGroup []*chunks.Chunk // the placements of the current chunk; points into foundByRankGroup
	results          wire.Results    // the JSON encoder of the results
	tokenIDsJSON     []byte          // the current chunk's token IDs, separated by commas

	// Buffers of /directory/match.
	engines []routers.EnginePrefix
	servers []serverMatch

	// Buffers of /directory/blend-lookup.
	blendFinder  blend.Finder
	blendMatches []blend.Match
}

// lookupPool holds idle *lookupBuffers.
var lookupPool = sync.Pool{New: func() any { return new(lookupBuffers) }}

// maxPooledBufferBytes is the largest response buffer that lookupPool retains.
const maxPooledBufferBytes = 1 << 20

// release returns the buffers to lookupPool, unless a request has made them too large.
func (bufs *lookupBuffers) release() {
	if cap(bufs.response) <= maxPooledBufferBytes && cap(bufs.request.Tokens) <= prompt.MaxPooledTokens {
		lookupPool.Put(bufs)
	}
}

// lookupParser parses and validates the body of a lookup route.
type lookupParser func(body []byte, into *wire.Lookup) error

// lookupResponder writes the response to bufs.request, and reports whether the fast path could have sent it too.
type lookupResponder func(w http.ResponseWriter, bufs *lookupBuffers) (suitsFastPath bool, err error)

// lookupHandler returns the HTTP handler of a lookup route. The handler parses the body into pooled buffers with
// parse, waits until this replica's state is as fresh as the request demands, and calls serve to write the response.
func (s *Server) lookupHandler(parse lookupParser, serve lookupResponder) rest.Handler {
	return func(w http.ResponseWriter, r *http.Request) error {
		bufs := lookupPool.Get().(*lookupBuffers)
		defer bufs.release()
		err := s.WithBody(w, r, func(body []byte) error {
			if err := rest.ContentType(r, body); err != nil {
				return err
			}
			return parse(body, &bufs.request)
		})
		if err != nil {
			return err
		}
		if err := s.WaitForConsistency(w, r, rest.QueryOf(r)); err != nil {
			return err
		}
		bufs.counted = hitrate.Counts(r)
		suitsFastPath, err := serve(w, bufs)
		if err == nil && suitsFastPath && isPlainLookup(r) {
			s.Resume(w, r)
		}
		return err
	}
}

// lookupBatchChunks is the number of chunks that a lookup finds and encodes at a time. Batching keeps the memory of
// a lookup independent of the length of the prompt.
const lookupBatchChunks = 64

// serveLookup is the lookupResponder of POST /directory/lookup.
func (s *Server) serveLookup(w http.ResponseWriter, bufs *lookupBuffers) (suitsFastPath bool, err error) {
	mayBeLong := s.mayHaveLongResponse(&bufs.request)
	out := listWriter{server: s, w: w, buf: bufs.response[:0]}
	if err := s.writeLookup(&out, bufs); err != nil {
		return false, err
	}
	return !mayBeLong && !out.isLong, nil
}

// writeLookup writes the response of POST /directory/lookup, and keeps the buffer of out in bufs.response.
func (s *Server) writeLookup(out *listWriter, bufs *lookupBuffers) error {
	if len(bufs.request.Keys) > 0 {
		s.serveLookupByKeys(out, bufs)
	} else if err := s.serveLookupByTokens(out, bufs); err != nil {
		return err
	}
	bufs.response = out.finish()
	return nil
}

// serveLookupByTokens writes the placements of each chunk of the prompt, for each rank.
func (s *Server) serveLookupByTokens(out *listWriter, bufs *lookupBuffers) error {
	engineRanks, err := s.hashPrompt(bufs)
	if err != nil {
		return err
	}

	space := s.lookupNamespace(&bufs.request, &bufs.search)
	space.Tags = s.prompts.ChooseSuffix(bufs.search.Prompt(space, bufs.request.World), nil)
	for i := range engineRanks {
		engineRanks[i].Model = space.Model
		engineRanks[i].Tags = space.Tags
	}
	table := s.opts.Directory.Chunks()
	if bufs.request.Tags.Suffix() == "" { // The name stands for the ranks on all servers of a multi-node engine.
		ranksOfPart := engineRanks
		for _, tags := range table.OtherParts(space) {
			for _, ranks := range ranksOfPart {
				ranks.Tags = tags
				engineRanks = append(engineRanks, ranks)
			}
		}
	}

	// A hybrid model stores each kind of layer in its own object group, so the lookup covers every group.
	objectGroups := append([]int64{0}, table.GroupsOf(engineRanks[0].Family)...)
	rankGroups := make([]chunks.RankSet, 0, len(engineRanks)*len(objectGroups))
	for _, rankGroup := range engineRanks {
		for _, objectGroup := range objectGroups {
			rankGroup.Group = objectGroup
			rankGroups = append(rankGroups, rankGroup)
		}
	}
	for len(bufs.foundByRankGroup) < len(rankGroups) {
		bufs.foundByRankGroup = append(bufs.foundByRankGroup, chunks.Found{})
		bufs.chunkByRankGroup = append(bufs.chunkByRankGroup, nil)
	}
	bufs.results.Reset(rankGroups, len(objectGroups))

	hashBytes := bufs.search.Width
	chunkSize := bufs.search.Size
	numChunks := len(bufs.request.Tokens) / chunkSize
	hits := 0
	prefixChunks := 0 // the number of hits before the first miss
	out.begin("chunks", numChunks, "results")
	for first := 0; first < numChunks; first += lookupBatchChunks {
		hashes := bufs.search.Hashes[first*hashBytes : min(first+lookupBatchChunks, numChunks)*hashBytes]
		for i, rankGroup := range rankGroups {
			table.Lookup(rankGroup.Family, hashes, &bufs.foundByRankGroup[i])
		}
		for i := 0; i*hashBytes < len(hashes); i++ {
			hit := bufs.selectChunk(i, rankGroups)
			if hit {
				hits++
			}
			if hit && prefixChunks == first+i {
				prefixChunks++
			}
			// As in LMCache, the response has a chunk's token IDs while any model or tenant has the chunk cached.
			hash := hashes[i*hashBytes : (i+1)*hashBytes]
			bufs.tokenIDsJSON = bufs.tokenIDsJSON[:0]
			if _, known := s.opts.Directory.TokenCount(hash); known && (hit || table.MayContain(hash)) {
				tokenIDs := bufs.request.Tokens[(first+i)*chunkSize:][:chunkSize]
				bufs.tokenIDsJSON = wire.AppendTokens(bufs.tokenIDsJSON, tokenIDs)
			}
			out.buf = bufs.results.Append(out.buf, hash, bufs.chunkByRankGroup[:len(rankGroups)], bufs.tokenIDsJSON)
			out.flushIfFull()
			if out.isAbandoned() {
				return nil
			}
		}
	}
	if bufs.counted {
		s.lookupCounters[lookupTypePrefix].observe(numChunks, hits)
		s.hitCounters.lookup.Observe(len(bufs.request.Tokens), prefixChunks*chunkSize)
	}
	return nil
}

// selectChunk points chunkByRankGroup at the chunk with the given index in the current batch. It reports whether that
// chunk is a hit, which means that it has a placement for at least one of the requested ranks.
func (bufs *lookupBuffers) selectChunk(index int, rankGroups []chunks.RankSet) (hit bool) {
	for i := range rankGroups {
		chunk := &bufs.foundByRankGroup[i].Chunks[index]
		bufs.chunkByRankGroup[i] = chunk
		hit = hit || slices.ContainsFunc(chunk.Copies, func(c chunks.Copy) bool {
			return c.Ranks&rankGroups[i].All != 0
		})
	}
	return hit
}

// serveLookupByKeys writes the placements, token IDs and access count of each key that the request lists.
func (s *Server) serveLookupByKeys(out *listWriter, bufs *lookupBuffers) {
	table := s.opts.Directory.Chunks()
	out.begin("chunks", len(bufs.request.Keys), "results")
	hits := 0
	var entry chunks.Entry
	for _, key := range bufs.request.Keys {
		indexed := key.Key
		indexed.Model, indexed.Tags = wire.Indexed(key.Model, key.Tags)
		hit := table.Find(indexed, &entry)
		if hit {
			hits++
		}
		bufs.tokenIDsJSON = bufs.tokenIDsJSON[:0]
		// LMCache also returns the token IDs of a chunk that is cached under another key. An evicted chunk's must
		// not be returned, so a table that is too large to search has only those of hits.
		isCached := hit
		if !hit {
			families, _ := table.FamiliesWith(key.Hash, nil)
			isCached = len(families) > 0
		}
		if content, known := s.opts.Directory.ChunkTokens(key.Hash); known && isCached {
			bufs.tokenIDsJSON = wire.AppendTokens(bufs.tokenIDsJSON, content.Tokens)
		}
		out.buf = wire.AppendKey(append(out.buf, `{"key":`...), key.Digits, key.Key)
		out.buf = wire.AppendPlacements(append(out.buf, `,"placements":`...), entry.Placements)
		out.buf = append(append(out.buf, `,"token_ids":[`...), bufs.tokenIDsJSON...)
		out.buf = strconv.AppendUint(append(out.buf, `],"access_count":`...), entry.Accesses, 10)
		out.buf = append(out.buf, `},`...)
		out.flushIfFull()
		if out.isAbandoned() {
			return
		}
	}
	if bufs.counted {
		s.lookupCounters[lookupTypePrefix].observe(len(bufs.request.Keys), hits)
	}
}
