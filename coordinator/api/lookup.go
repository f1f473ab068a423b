package api

import (
	"bytes"
	"encoding/hex"
	"fmt"
	"math"
	"net/http"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"

	"github.com/kvctrl/kvctrl/coordinator/blend"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/prompts"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/telemetry/histogram"
	"github.com/kvctrl/kvctrl/routers"
)

// directoryRoutes are the endpoints for where chunks are. Each replica answers from its own
// state.
func (s *Server) directoryRoutes() []replica.Route {
	return []replica.Route{
		ask("/directory/lookup", s.question(wire.ReadLookup, s.lookup), bodyLookup, "Lookup",
			"Look up the placements of a prompt's chunks or of given keys, per rank"),
		s.read("/directory/keys", s.keys, "Keys", "List the keys in the directory, ordered by hash",
			"tier", "instance_id", "backend", "offset", "limit:list"),
		s.read("/directory/stats", s.stats, "Stats",
			"Get key and placement counts, and this replica's lookup statistics"),
	}
}

// lookupMemory is what one lookup after another uses.
type lookupMemory struct {
	question wire.Lookup
	search   prompts.Search
	found    []chunks.Found // of each part
	chunk    []*chunks.Chunk
	results  wire.Results
	tokens   []byte
	engines  []routers.EnginePrefix
	servers  []serverMatch
	finder   blend.Finder
	matches  []blend.Match
	answer   []byte
}

var lookupPool = sync.Pool{New: func() any { return new(lookupMemory) }}

// keepAnswer is the size up to which the memory of an answer is kept.
const keepAnswer = 1 << 20

func (m *lookupMemory) release() {
	if cap(m.answer) <= keepAnswer && cap(m.question.Tokens) <= keepAnswer/4 {
		lookupPool.Put(m)
	}
}

// question returns the handler of a question that read reads. It is answered once this replica's state is as fresh as
// the client wants.
func (s *Server) question(read func([]byte, *wire.Lookup) error,
	answer func(w http.ResponseWriter, m *lookupMemory) error) rest.Handler {
	return func(w http.ResponseWriter, r *http.Request) error {
		m := lookupPool.Get().(*lookupMemory)
		defer m.release()
		err := s.WithBody(w, r, func(body []byte) error {
			if err := rest.ContentType(r, body); err != nil {
				return err
			}
			return read(body, &m.question)
		})
		if err == nil {
			err = s.WaitForConsistency(w, r, rest.QueryOf(r))
		}
		if err != nil {
			return err
		}
		return answer(w, m)
	}
}

// prompt hashes the prompt of a question, and returns what its engine stores of each chunk.
func (s *Server) prompt(m *lookupMemory) (world []chunks.Part, err error) {
	q := &m.question
	if err := checkPrompt(q); err != nil {
		return nil, err
	}
	if err := s.prompts.Hash(q.Tokens, &m.search); err != nil {
		return nil, err
	}
	ranks := max(q.World, 1)
	if n := len(q.Tokens) / m.search.Size * ranks; n > maxKeys {
		return nil, badRequest(fmt.Sprintf("too many keys in a single request (limit=%d, got=%d)", maxKeys, n))
	}
	return chunks.World(chunks.Family{Model: q.Model, Salt: q.Salt, Tags: q.Tags, Width: m.search.Width}, ranks), nil
}

// atOnce is how many chunks are looked up and written before the next ones, so that the memory
// of a lookup does not grow with the prompt.
const atOnce = 64

// lookup answers for every rank's part of every chunk.
func (s *Server) lookup(w http.ResponseWriter, m *lookupMemory) error {
	if len(m.question.Keys) > 0 {
		return s.lookupKeys(w, m)
	}
	world, err := s.prompt(m)
	if err != nil {
		return err
	}
	table := s.opts.Directory.Chunks()
	groups := append([]int64{0}, table.GroupsOf(world[0].Family)...)
	parts := make([]chunks.Part, 0, len(world)*len(groups))
	for _, p := range world {
		for _, p.Group = range groups {
			parts = append(parts, p)
		}
	}
	for len(m.found) < len(parts) {
		m.found = append(m.found, chunks.Found{})
		m.chunk = append(m.chunk, nil)
	}
	m.results.Reset(parts, len(groups))

	width, size, hits := m.search.Width, m.search.Size, 0
	prefixChunks := 0 // the hits before the first miss
	n := len(m.question.Tokens) / size
	out := answer{s: s, w: w, b: m.answer[:0]}
	out.begin("chunks", n, "results")
	for first := 0; first < n; first += atOnce {
		hashes := m.search.Hashes[first*width : min(first+atOnce, n)*width]
		for i, p := range parts {
			table.Lookup(p.Family, hashes, &m.found[i])
		}
		for i := 0; i*width < len(hashes); i++ {
			hit := false
			for j := range parts {
				m.chunk[j] = &m.found[j].Chunks[i]
				hit = hit || slices.ContainsFunc(m.chunk[j].Copies, func(c chunks.Copy) bool {
					return c.Ranks&parts[j].All != 0
				})
			}
			if hit {
				hits++
			}
			if hit && prefixChunks == first+i {
				prefixChunks++
			}
			hash := hashes[i*width : (i+1)*width]
			m.tokens = m.tokens[:0]
			if _, known := s.opts.Directory.ContentLen(hash); known && (hit || table.Held(hash)) {
				m.tokens = wire.AppendTokens(m.tokens, m.question.Tokens[(first+i)*size:][:size])
			}
			out.b = m.results.Append(out.b, hash, m.chunk[:len(parts)], m.tokens)
			out.flush()
		}
	}
	s.lookups[byPrefix].count(n, hits)
	s.hits.lookup.Observe(len(m.question.Tokens), prefixChunks*size)
	m.answer = out.end()
	return nil
}

func (s *Server) lookupKeys(w http.ResponseWriter, m *lookupMemory) error {
	table, hits := s.opts.Directory.Chunks(), 0
	out := answer{s: s, w: w, b: m.answer[:0]}
	out.begin("chunks", len(m.question.Keys), "results")
	var e chunks.Entry
	for _, k := range m.question.Keys {
		m.tokens = m.tokens[:0]
		found := table.Find(k.Key, &e)
		if found {
			hits++
		}
		if content, known := s.opts.Directory.Content(k.Hash); known && (found || table.Held(k.Hash)) {
			m.tokens = wire.AppendTokens(m.tokens, content.Tokens)
		}
		out.b = wire.AppendKey(append(out.b, `{"key":`...), k.Digits, k.Key)
		out.b = wire.AppendPlacements(append(out.b, `,"placements":`...), e.Placements)
		out.b = append(append(out.b, `,"token_ids":[`...), m.tokens...)
		out.b = append(strconv.AppendUint(append(out.b, `],"access_count":`...), e.Accesses, 10), `},`...)
		out.flush()
	}
	s.lookups[byPrefix].count(len(m.question.Keys), hits)
	m.answer = out.end()
	return nil
}

// answer is a JSON object with a list, which goes out in blocks if it is long.
type answer struct {
	s    *Server
	w    http.ResponseWriter
	b    []byte
	sent bool
}

const answerBlock = 256 << 10

// begin begins the object with a number, and then its list.
func (a *answer) begin(name string, n int, list string) {
	a.b = strconv.AppendInt(append(rest.AppendString(append(a.b, '{'), name), ':'), int64(n), 10)
	a.b = append(rest.AppendString(append(a.b, ','), list), `:[`...)
}

// flush sends what there is if that is a block.
func (a *answer) flush() {
	if len(a.b) < answerBlock {
		return
	}
	if !a.sent {
		a.sent = true
		a.w.Header().Set("Content-Type", "application/json")
		a.w.WriteHeader(http.StatusOK)
	}
	// The last byte may be a comma that has to go.
	_, _ = a.w.Write(a.b[:len(a.b)-1]) // an error means that the client has gone
	a.b = append(a.b[:0], a.b[len(a.b)-1])
}

// end ends the list and the object, and sends the rest. It returns the memory.
func (a *answer) end() []byte {
	a.b = append(endList(a.b), '}')
	if a.sent {
		_, _ = a.w.Write(a.b)
	} else {
		a.s.Write(a.w, http.StatusOK, "application/json", a.b)
	}
	return a.b
}

// endList ends a list whose elements end in a comma.
func endList(b []byte) []byte { return append(bytes.TrimSuffix(b, []byte{','}), ']') }

// chunkBounds are the buckets in which LMCache counts chunks.
var chunkBounds = []float64{0, 1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024, 2048}

// lookups counts the lookups that this replica has answered.
type lookups struct {
	requested atomic.Uint64
	found     *histogram.Histogram // chunks of each lookup
}

// LMCache's types of lookups: by the beginning of a prompt, and by fragments.
const (
	byPrefix    = "prefix"
	byFragments = "non_prefix"
)

func newLookups() map[string]*lookups {
	return map[string]*lookups{byPrefix: {found: histogram.New(chunkBounds...)},
		byFragments: {found: histogram.New(chunkBounds...)}}
}

func (l *lookups) count(requested, found int) {
	l.requested.Add(uint64(requested))
	l.found.Observe(float64(found))
}

// hitCounters measure the token hit rate of each lookup route. LMCache's own lookup metrics count chunks and do not
// include /directory/match. /query has its counter in package query.
type hitCounters struct {
	lookup *replica.HitCounter // counts lookups by token IDs only: a lookup by keys has no prompt
	match  *replica.HitCounter
	blend  *replica.HitCounter
}

func newHitCounters(s *replica.Server) hitCounters {
	return hitCounters{
		lookup: s.HitCounter("/directory/lookup"),
		match:  s.HitCounter("/directory/match"),
		blend:  s.HitCounter("/directory/blend-lookup"),
	}
}

// lookupStat is what GET /directory/stats says of lookups.
type lookupStat struct {
	Lookups    uint64     `json:"lookups"`
	Requested  uint64     `json:"chunks_requested"`
	Found      uint64     `json:"chunks_found"`
	PerRequest bucketStat `json:"chunks_found_per_request"`
}

type bucketStat struct {
	Bounds []float64 `json:"bounds"`
	Counts []uint64  `json:"bucket_counts"` // one for each bound, and one above them
	Sum    float64   `json:"sum"`
	Count  uint64    `json:"count"`
}

func (l *lookups) stat() lookupStat {
	h := l.found.Snapshot()
	b := bucketStat{Bounds: chunkBounds, Sum: h.Sum, Count: h.Count}
	below := uint64(0)
	for _, bound := range chunkBounds {
		b.Counts = append(b.Counts, h.Buckets[bound]-below)
		below = h.Buckets[bound]
	}
	b.Counts = append(b.Counts, h.Count-below)
	return lookupStat{Lookups: h.Count, Requested: l.requested.Load(), Found: uint64(h.Sum), PerRequest: b}
}

func (s *Server) lookupMetrics() []family {
	const name, label = "lmcache_coordinator_key_directory_lookup", "lookup_type"
	each := func(v func(lookupStat) uint64) func(*sample) map[string]uint64 {
		return func(*sample) map[string]uint64 {
			return mapped(s.lookups, func(l *lookups) uint64 { return v(l.stat()) })
		}
	}
	return append(spread(name+"_chunks_found_per_request", "Number of cached chunks found per lookup.", []string{label},
		func(_ *sample, emit func(histogram.Snapshot, ...string)) {
			for kind, l := range s.lookups {
				emit(l.found.Snapshot(), kind)
			}
		}),
		counters(name+"s_total", label,
			"Lookup requests served, by lookup_type: "+
				"prefix (/directory/lookup) or non_prefix (/directory/blend-lookup).",
			each(func(s lookupStat) uint64 { return s.Lookups })),
		counters(name+"_chunks_requested_total", label, "Number of chunks requested by lookups.",
			each(func(s lookupStat) uint64 { return s.Requested })),
		counters(name+"_chunks_found_total", label,
			"Number of cached chunks found by lookups. Divide by the number of requested chunks for the hit rate.",
			each(func(s lookupStat) uint64 { return s.Found })),
	)
}

// The bodies that name the chunks of a prompt. wire reads those of lookups, which are many and long, and promptOf all
// others.
var (
	bodyLookup = rest.Schema{wire.FieldKeys, wire.FieldTokens, wire.FieldModel, wire.FieldWorld, wire.FieldSalt,
		wire.FieldTags}
	bodyBlend = rest.Schema{wire.FieldTokens, wire.FieldPacked, wire.FieldModel, wire.FieldWorld, wire.FieldSalt,
		wire.FieldTags}
	bodyMatch = rest.Schema{wire.FieldTokens, wire.FieldPacked, wire.FieldModel, anyWorld, wire.FieldSalt,
		wire.FieldTags, wire.FieldInstances}
	// bodyPins is for changes, where the fields that say whose the chunks are may not be left out.
	bodyPins = rest.Schema{required(wire.FieldModel, "Name of the model that stores the chunks."),
		required(wire.FieldWorld, "World size (number of ranks) of the engine."), wire.FieldTokens, wire.FieldSalt,
		wire.FieldTags}

	anyWorld = described(wire.FieldWorld, "World size (number of ranks) of the engine. Default: any.")
)

func described(f rest.Field, doc string) rest.Field {
	f.Doc = doc
	return f
}

func required(f rest.Field, doc string) rest.Field {
	f.Required = true
	return described(f, doc)
}

// promptOf returns the prompt that a body names.
func promptOf(vs rest.Values) wire.Lookup {
	q := wire.Lookup{Model: vs["model_name"].Str, World: int(vs["world_size"].Int()), Salt: vs["cache_salt"].Str}
	q.Tags, _ = wire.TagsOf(vs["tags"].Texts) // whose error has been reported
	q.Tokens, _ = rest.TokenIDs(vs["token_ids"].Ints, nil)
	return q
}

// maxTokens is LMCache's limit for a prompt, and maxKeys ours for the keys that it stands for.
const (
	maxTokens = 1_000_000
	maxKeys   = 1_000_000
)

// checkPrompt refuses in LMCache's words what LMCache finds when it makes the keys.
func checkPrompt(q *wire.Lookup) error {
	if n := len(q.Tokens); n > maxTokens {
		return badRequest(fmt.Sprintf("too many token_ids in a single request (limit=%d, got=%d)", maxTokens, n))
	}
	if err := wire.CheckSalt(q.Salt); err != nil {
		return badRequest(err.Error())
	}
	if err := wire.CheckModel(q.Model); err != nil {
		return badRequest(err.Error())
	}
	return nil
}

// keys lists what the directory has.
func (s *Server) keys(w http.ResponseWriter, r *http.Request) error {
	q := rest.QueryOf(r)
	var f chunks.Filter
	if word := q.Word("tier", tiers, "all"); word != "all" {
		f.Tier = chunks.Tier(slices.Index(tiers, word) + 1)
	}
	f.Instance, _ = q.Get("instance_id")
	f.Backend, _ = q.Get("backend")
	offset := q.Within("offset", 0, 0, math.MaxInt)
	limit := q.Within("limit", 1000, 1, 10_000)
	if err := q.Err(); err != nil {
		return err
	}
	total, page := s.opts.Directory.Chunks().List(f, int(offset), int(limit))
	out := answer{s: s, w: w}
	out.begin("total", total, "keys")
	for _, e := range page {
		n, known := s.opts.Directory.ContentLen(e.Hash)
		if !known {
			n = int(s.opts.Directory.ChunkSize())
		}
		out.b = wire.AppendKey(append(out.b, `{"key":`...), hex.EncodeToString(e.Hash), e.Key)
		out.b = wire.AppendPlacements(append(out.b, `,"placements":`...), e.Placements)
		out.b = strconv.AppendInt(append(out.b, `,"num_tokens":`...), int64(n), 10)
		out.b = append(strconv.AppendUint(append(out.b, `,"access_count":`...), e.Accesses, 10), `},`...)
		out.flush()
	}
	out.end()
	return nil
}

// stats summarises the directory.
func (s *Server) stats(w http.ResponseWriter, r *http.Request) error {
	have := s.stored()
	v := struct {
		Keys        int64                    `json:"num_keys"`
		Placements  int64                    `json:"num_placements"`
		L1Keys      map[string]int64         `json:"l1_keys_by_instance"`
		Blend       directory.FragmentCounts `json:"blend"`
		BlendLookup bool                     `json:"blend_lookup_enabled"`
		L1          int64                    `json:"l1_count"`
		L1Bytes     int64                    `json:"l1_size_bytes"`
		L2          int64                    `json:"l2_count"`
		L2Bytes     int64                    `json:"l2_size_bytes"`
		Lookups     map[string]lookupStat    `json:"lookups"`
	}{
		Keys: have.keys, Placements: have.placements["l1"] + have.placements["l2"], L1Keys: have.l1Keys,
		L1: have.placements["l1"], L1Bytes: have.bytes["l1"], L2: have.placements["l2"], L2Bytes: have.bytes["l2"],
		BlendLookup: s.opts.Directory.Blend, Lookups: mapped(s.lookups, (*lookups).stat),
	}
	if v.BlendLookup {
		v.Blend = s.opts.Directory.FragmentCounts(true)
	}
	return s.WriteJSON(w, http.StatusOK, v)
}
