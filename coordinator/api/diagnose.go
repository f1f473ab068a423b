package api

import (
	"cmp"
	"fmt"
	"maps"
	"math/bits"
	"net/http"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/prompts"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

var bodyDiagnose = rest.Schema{
	required(wire.FieldTokens, wire.FieldTokens.Doc), described(wire.FieldModel, "Model name. Default: any model."),
	anyWorld, described(wire.FieldSalt, "Tenant (cache salt). Default: any tenant."), wire.FieldTags,
	{Name: "instance_id", Kind: rest.KindString, MaxBytes: fsm.MaxName,
		Doc: "Explain why this MP server does not have the prompt."},
}

// diagnosing is for people who wonder what a lookup finds.
func (s *Server) diagnosing() part {
	explain := ask("/directory/diagnose", nil, bodyDiagnose, "Diagnosis",
		"Explain the result of a lookup, with likely causes of a cache miss")
	explain.Fields = s.diagnose
	return part{routes: []replica.Route{
		s.read("/directory/models", s.listModels, "Models",
			"List the stored combinations of model_name, cache_salt, tags and world_size"),
		explain,
	}}
}

// engine is whose chunks are meant: a request has to name all four.
type engine struct {
	Model string      `json:"model_name"`
	Salt  string      `json:"cache_salt"`
	Tags  chunks.Tags `json:"tags"`
	World int         `json:"world_size"`
}

func (e engine) space() chunks.Space { return chunks.Space{Model: e.Model, Salt: e.Salt, Tags: e.Tags} }

// holding is how much of the prompt somebody has, for some engine.
type holding struct {
	Instance string `json:"instance_id"` // "" for a pool that several servers mount
	Backend  string `json:"backend"`     // of the pool
	engine
	Tokens int `json:"tokens"`

	isRequested bool // the request selects this engine
	registered  bool
	needsGPU    bool // the prefix starts in the GPU memory of one of the server's engines
}

func (h holding) who() string {
	if h.Instance == "" {
		return "the shared pool " + h.Backend
	}
	return fmt.Sprintf("MP server %q", h.Instance)
}

func (s *Server) diagnose(w http.ResponseWriter, r *http.Request, vs rest.Values) error {
	q := promptOf(vs)
	if err := checkPrompt(&q); err != nil {
		return err
	}
	if err := s.WaitForConsistency(w, r, rest.QueryOf(r)); err != nil {
		return err
	}
	stored := s.storedSpace(q.Space())
	q.Model, q.Tags = stored.Model, stored.Tags
	x := explainer{s: s, q: q, instance: vs["instance_id"].Str, models: s.models(),
		engines: map[engineRank]EngineMatch{}}
	if err := s.prompts.Hash(q.Tokens, &x.Search); err != nil {
		return err
	}
	x.isRequested = func(e engine) bool {
		return q.Tags.Selects(e.Tags) && (!vs["model_name"].Present || e.Model == q.Model) &&
			(!vs["cache_salt"].Present || e.Salt == q.Salt) && (!vs["world_size"].Present || e.World == q.World)
	}
	x.explain()
	return s.WriteJSON(w, http.StatusOK, Diagnosis{
		ChunkSize: x.Size, Tokens: len(q.Tokens), Algorithm: s.prompts.Algorithm(),
		Holders: append([]holding{}, x.holders...), Reasons: x.Reasons, Engines: x.engineMatches(),
	})
}

// Diagnosis is the answer.
type Diagnosis struct {
	ChunkSize int             `json:"chunk_size"`
	Tokens    int             `json:"num_tokens"`
	Algorithm string          `json:"hash_algorithm"`
	Holders   []holding       `json:"holders"`
	Reasons   replica.Reasons `json:"reasons"`
	// Engines lists the usable prefixes of the engines whose KV events the replica reads, longest first.
	Engines []EngineMatch `json:"engines,omitempty"`
}

// explainer collects the reasons for what a lookup finds.
type explainer struct {
	replica.Reasons
	prompts.Search
	s           *Server
	q           wire.Lookup
	instance    string            // "" for any
	isRequested func(engine) bool // reports whether the request selects an engine
	models      []model
	found       []holding // the beginning of the prompt, for all models
	holders     []holding // those of them that answer the question
	// shortfalls lists the servers that hold more of the prompt than their multi-node engine can load.
	shortfalls []directory.Shortfall
	engines    map[engineRank]EngineMatch // the longest usable prefix of each engine in question
	hasEngines bool                       // the replica reads the KV events of an engine that may run the model
}

// explain looks for one certain reason, and else lists all that are possible.
func (x *explainer) explain() {
	x.find()
	if x.unknownInstance() || x.heldByEngine() || x.short() || x.noServers() {
		return
	}
	held := x.held()
	if x.incompleteEngine(held) || held {
		return
	}
	if !x.otherModel() && !x.gone() && !x.parts() && !x.otherHash() {
		x.unreported()
		lost, preexisting := x.incompleteTiers()
		x.eventsLost(lost)
		x.notStored()
		x.fromBefore(preexisting) // true of every L2 that cannot be listed, so it says little about this prompt
	}
}

// about reports whether the question is about an MP server.
func (x *explainer) about(id string) bool { return x.instance == "" || x.instance == id }

func (x *explainer) short() bool {
	if x.Width == 0 {
		x.Add("short_prompt", "No action needed: MP servers store only complete chunks.",
			"the prompt has %d tokens, fewer than the chunk size of %d", len(x.q.Tokens), x.Size)
	}
	return x.Width == 0
}

func (x *explainer) unknownInstance() bool {
	_, registered := x.s.opts.Directory.Server(x.instance)
	if x.instance == "" || registered || len(x.engines) > 0 || x.Width == 0 {
		return false
	}
	x.Add("unknown_instance",
		"Check the ID with kvctrld instances. A server's ID is its --instance-id, which is random by default.",
		"no MP server %q is registered", x.instance)
	return true
}

func (x *explainer) noServers() bool {
	switch {
	case len(x.models) > 0 || len(x.s.opts.Directory.State().Servers) > 0:
		return false
	case x.hasEngines:
		x.notInEngines()
	default:
		x.Add("no_servers", "Start the MP servers with --coordinator-url URL --coordinator-event-reporting, where "+
			"URL points to this port.", "no MP server is registered, and nothing is stored")
	}
	return true
}

// find matches the prompt for every stored model, and for the engines' own caches.
func (x *explainer) find() {
	x.match(x.q.Space(), x.q.World, true)
	for _, m := range x.models {
		isRequested := x.isRequested(m.engine)
		x.match(m.space(), m.World, isRequested)
		if isRequested {
			x.shortfalls = append(x.shortfalls, x.Shortfalls...)
		}
		first := len(x.found)
		for i := range x.Servers {
			if server := &x.Servers[i]; server.Served > 0 {
				x.found = append(x.found, holding{Instance: server.ID, engine: m.engine, Tokens: server.Served * x.Size,
					isRequested: isRequested, registered: server.Registered,
					needsGPU: server.Served > server.Usable})
			}
		}
		for _, pool := range x.Pools {
			x.found = append(x.found, holding{Backend: pool.Backend, engine: m.engine, Tokens: pool.Chunks * x.Size,
				isRequested: isRequested, registered: true})
		}
		slices.SortFunc(x.found[first:], func(a, b holding) int {
			return cmp.Or(b.Tokens-a.Tokens, cmp.Compare(a.Instance, b.Instance), cmp.Compare(a.Backend, b.Backend))
		})
	}
}

// held: a lookup finds something.
func (x *explainer) held() bool {
	elsewhere := func(h holding) bool { return !x.about(h.Instance) }
	x.holders = slices.DeleteFunc(slices.Clone(x.found), func(h holding) bool {
		return !h.isRequested || !h.registered
	})
	if len(x.holders) == 0 {
		return false
	}
	here := slices.ContainsFunc(x.holders, func(h holding) bool { return !elsewhere(h) })
	if here {
		x.holders = slices.DeleteFunc(x.holders, elsewhere)
	}
	h := slices.MaxFunc(x.holders, func(a, b holding) int { return a.Tokens - b.Tokens })
	holder := h.who()
	if h.needsGPU {
		holder += ", together with the GPU cache of an engine,"
	}
	switch whole := len(x.q.Tokens) - len(x.q.Tokens)%x.Size; {
	case !here:
		x.Add("held_elsewhere", "Route this prompt to the server that has it. If it is in a shared pool that this "+
			"server mounts, load it with kvctrld prefetch.",
			"%s has the first %d tokens, but MP server %q has none", holder, h.Tokens, x.instance)
	case h.Tokens == whole:
		x.Add("held", "No action needed: a lookup with this model, tenant and world size finds the prompt.",
			"%s has the whole prompt (%s)", holder, h.of())
	default:
		x.Add("held_partly", "No action needed if no engine has served the rest of the prompt yet. Otherwise the "+
			"rest was evicted: increase the servers' capacity (--l1-size-gb, --l2-adapter), or raise "+
			"the tenant's quota.",
			"%s has the first %d of %d tokens (%s)", holder, h.Tokens, len(x.q.Tokens), h.of())
	}
	if h.needsGPU {
		x.Add("continues_gpu", "Route the prompt to an engine that has its start in GPU memory. Any other engine "+
			"computes the missing chunks and stores them again.",
			"%s lacks the first chunks, so only an engine that has them in GPU memory can load the rest", h.who())
	}
	for _, id := range []string{x.instance, h.Instance} {
		if mark := x.s.opts.Directory.Mark(id); mark.Drain {
			_, how, then := drainOf(mark)
			advice := then + ", or return it to service: kvctrld drain " + id + " --stop."
			x.Add("draining", strings.ToUpper(advice[:1])+advice[1:],
				"MP server %q %s: it is not used as a copy target, and ranks last among equal matches", id, how)
			break
		}
	}
	return true
}

// incompleteEngine adds a reason if a multi-node engine cannot load all that one of its servers holds. If a lookup
// finds the prompt somewhere (held), only the engines of the server in question matter.
func (x *explainer) incompleteEngine(held bool) bool {
	i := slices.IndexFunc(x.shortfalls, func(s directory.Shortfall) bool {
		return x.about(s.Server) || x.about(s.Limiter)
	})
	if i < 0 && (held || len(x.shortfalls) == 0) {
		return false
	}
	s := x.shortfalls[max(i, 0)]
	if _, registered := x.s.opts.Directory.Server(s.Limiter); !registered {
		x.Add("server_gone", "Check that the server is running and can reach this port, and that the pod map "+
			"(--kv-events-map) has its current instance ID.",
			"MP server %q has its part of the first %d tokens, but its multi-node engine also needs MP server %q, "+
				"which is not registered", s.Server, s.Chunks*x.Size, s.Limiter)
		return true
	}
	x.Add("ranks_missing", "A multi-node engine can load only the prefix that all of its MP servers hold. The "+
		"missing parts were evicted, or their events were lost. Lookups will find them after the engine stores "+
		"them again.",
		"MP server %q has its part of the first %d tokens, but MP server %q of the same multi-node engine has %d",
		s.Server, s.Chunks*x.Size, s.Limiter, s.LimiterChunks*x.Size)
	return true
}

func (e engine) of() string {
	text := fmt.Sprintf("model %q, %d ranks", e.Model, e.World)
	if e.World == 1 {
		text = fmt.Sprintf("model %q, 1 rank", e.Model)
	}
	if e.Salt != "" {
		text += fmt.Sprintf(", tenant %q", e.Salt)
	}
	for name, value := range e.Tags.All() {
		text += fmt.Sprintf(", %s %q", name, value)
	}
	return text
}

// otherModel: the prompt is stored under another name.
func (x *explainer) otherModel() bool {
	i := slices.IndexFunc(x.found, func(h holding) bool { return !h.isRequested })
	if i < 0 {
		return false
	}
	h := x.found[i]
	code, advice := "other_model", fmt.Sprintf(
		"Look the prompt up with model_name %q, cache_salt %q and world_size %d: all three must match the engine.",
		h.Model, h.Salt, h.World)
	if !x.q.Tags.Selects(h.Tags) {
		code, advice = "other_tags", fmt.Sprintf("Look the prompt up with \"tags\": %s. Each set of tags has its "+
			"own chunks. Only revision and kv_dtype match any value if a lookup leaves them out.",
			wire.AppendTags(nil, h.Tags))
	}
	x.Add(code, advice, "%s has the first %d tokens, but for %s", h.who(), h.Tokens, h.of())
	return true
}

// gone: who has the prompt is not registered.
func (x *explainer) gone() bool {
	i := slices.IndexFunc(x.found, func(h holding) bool { return !h.registered && x.about(h.Instance) })
	if i >= 0 {
		x.Add("server_gone", "If the server is running, check that it can reach this port: "+
			"it registers again with its next heartbeat. If it is permanently gone, remove it with kvctrld forget.",
			"%s has the first %d tokens, but is no longer registered", x.found[i].who(), x.found[i].Tokens)
	}
	return i >= 0
}

// partial is what somebody has of a chunk, in parts: one for each rank and kind of layers of which engines store any.
type partial struct {
	who     string
	has, of int
	layers  bool // all ranks for some kind of layers
}

// first looks a chunk up, and returns who has most of a model's parts of it.
func (x *explainer) first(e engine, hash []byte) (most partial) {
	table := x.s.opts.Directory.Chunks()
	var found chunks.Found
	for _, parts := range table.EnginesIn(e.space()) {
		if parts[0].Width != len(hash) || int(parts[0].Ranks>>24) != e.World {
			continue
		}
		held, all := map[string]int{}, 0
		for _, p := range parts {
			all += bits.OnesCount16(p.All)
			table.Lookup(p.Family, hash, &found)
			of := map[string]uint16{} // in either tier
			for _, one := range found.Chunks[0].Copies {
				of[one.Instance] |= one.Ranks & p.All
			}
			for instance, ranks := range of {
				held[instance] += bits.OnesCount16(ranks)
			}
		}
		whole := [][]chunks.Whole{nil}
		table.Wholes(parts, hash, whole)
		for _, instance := range slices.Sorted(maps.Keys(held)) {
			if held[instance] > most.has {
				most = partial{instance, held[instance], all, len(whole[0]) > 0}
			}
		}
	}
	return most
}

// mostSearched is how many chunks are looked up, from the first on.
const mostSearched = 65

// parts: some chunk is there, but nothing can be loaded, because the first one is not or lacks parts.
func (x *explainer) parts() bool {
	for i := range min(len(x.Hashes)/x.Width, mostSearched) {
		for _, m := range x.models {
			switch p := x.first(m.engine, x.Hashes[i*x.Width:][:x.Width]); {
			case p.has == 0:
				continue
			case i > 0:
				x.Add("hole", x.holeAdvice(),
					"MP server %q has chunk %d of the prompt, but not the chunks before it", p.who, i+1)
			case p.layers:
				x.Add("layers_missing", "No action needed: sliding-window and recurrent (Mamba) layers are stored "+
					"only at some positions of a prompt, usually its end. Prompts that share a longer "+
					"prefix are found.",
					"MP server %q has the first chunk, but no position in this prompt from which all layers of model "+
						"%q can resume",
					p.who, m.Model)
			default:
				x.Add("ranks_missing", "An engine can load a chunk only if the parts of all ranks are cached. The "+
					"missing parts were evicted, or their events were lost. Lookups will find the chunk after an "+
					"engine stores it again.",
					"MP server %q has %d of the %d parts of the first chunk", p.who, p.has, p.of)
			}
			return true
		}
	}
	return false
}

// Other ways to hash, with the seeds that people set.
var (
	otherAlgorithms = []string{tokens.Blake3, "builtin", "sha256@seed=0", "sha256_cbor@seed=0", "xxhash@seed=0",
		"xxhash_cbor@seed=0", "builtin@seed=0"}
	otherSizes = []int{16, 32, 64, 128, 256, 512, 1024, 2048}
)

// otherHash: the first chunk is there under another hash or chunk size.
func (x *explainer) otherHash() bool {
	for _, algorithm := range otherAlgorithms {
		for _, size := range append([]int{x.Size}, otherSizes...) {
			if size > len(x.q.Tokens) {
				continue
			}
			h, err := tokens.New(algorithm, size)
			if err != nil {
				continue // not one that servers could have
			}
			hash := h.Hashes(nil, x.q.Tokens[:size])
			for _, m := range x.models {
				who := x.first(m.engine, hash).who
				switch {
				case who == "":
					continue
				case size != x.Size:
					x.Add("other_chunk_size", fmt.Sprintf("Restart this MP server with --chunk-size %d. "+
						"Servers before LMCache 0.5.7 do not check their chunk size against the fleet's.", x.Size),
						"MP server %q stored the prompt with chunk size %d, but the fleet's chunk size is %d", who,
						size, x.Size)
				default:
					x.Add("other_hash", fmt.Sprintf("All MP servers and replicas need the same --hash-algorithm (and "+
						"PYTHONHASHSEED, except with blake3). Restart those that do not use %s.",
						x.s.prompts.Algorithm()),
						"MP server %q hashed the prompt with %s, but this replica uses %s",
						who, algorithm, x.s.prompts.Algorithm())
				}
				return true
			}
		}
	}
	for _, m := range x.models {
		if x.isRequested(m.engine) && !slices.Contains(m.widths, x.Width) {
			x.Add("other_hash", "All MP servers and replicas need the same --hash-algorithm, and with vLLM's "+
				"algorithms the same PYTHONHASHSEED.",
				"the chunks of model %q have hashes of %d bytes, but %s produces %d bytes",
				m.Model, m.widths[0], x.s.prompts.Algorithm(), x.Width)
			return true
		}
	}
	return false
}

// unreported: some servers tell nothing of what they store.
func (x *explainer) unreported() {
	var silent []string
	for _, r := range x.s.opts.Directory.State().Servers {
		if x.s.opts.Directory.Incarnation(r.ID) < 0 && x.about(r.ID) {
			silent = append(silent, fmt.Sprintf("MP server %q", r.ID))
		}
	}
	if len(silent) > 0 {
		x.Add("no_events", "Unless the servers have just started, restart them with --coordinator-event-reporting "+
			"(or LMCACHE_COORDINATOR_EVENT_REPORTING=1). Event reporting is off by default, and kvctrl cannot index "+
			"a server's cache without it.",
			"%s registered, but never reported a stored chunk", replica.List(silent))
	}
}

// lost: not everything is known of some caches.
// incompleteTiers names the cache tiers that lost events, and those that may hold chunks from before their server
// started.
func (x *explainer) incompleteTiers() (lost, preexisting []string) {
	names := map[bool][]string{} // whether anything is certainly lost
	for _, p := range incompletes(x.s.opts.Directory) {
		var name string
		switch {
		case p.Instance == nil:
			name = fmt.Sprintf("the shared pool %s", *p.Backend)
		case x.about(*p.Instance):
			name = fmt.Sprintf("%s of MP server %q", p.Tier, *p.Instance)
		default:
			continue
		}
		certain := p.lost()
		names[certain] = append(names[certain], name)
	}
	return names[true], names[false]
}

func (x *explainer) eventsLost(lost []string) {
	if len(lost) > 0 {
		x.Add("events_lost", "kvctrld status lists the incomplete indexes and how each is repaired. "+
			"To prevent event loss, run kvctrld relay next to each MP server.",
			"events were lost, so the index of %s may be incomplete", replica.List(lost))
	}
}

func (x *explainer) fromBefore(before []string) {
	if len(before) > 0 {
		x.Add("from_before", "Backends that can be listed (s3) are indexed soon after a server starts. "+
			"On other backends, a chunk is indexed when an engine stores it again.",
			"MP servers do not report chunks that were already in L2 at startup: %s may have the prompt",
			replica.List(before))
	}
}

func (x *explainer) notStored() {
	x.Add("not_stored", "If an engine has served this prompt, compare its token IDs with these, including the chat "+
		"template and special tokens. Events can take a second or two to arrive.",
		"no MP server has reported the first chunk of the prompt: it was never stored, or has been evicted")
}
