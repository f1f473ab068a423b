package api

import (
	"cmp"
	"fmt"
	"net/http"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/prompts"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// This file has the handler of POST /directory/diagnose, which explains why a lookup finds or misses a prompt.

// bodyDiagnose is the body of POST /directory/diagnose. Only the token IDs are required.
var bodyDiagnose = rest.Schema{
	requiredField(wire.FieldTokens, wire.FieldTokens.Doc),
	withDoc(wire.FieldModel, "Model name. Default: any model."),
	fieldAnyWorldSize,
	withDoc(wire.FieldSalt, "Tenant (cache salt). Default: any tenant."),
	wire.FieldTags,
	{Name: "instance_id", Kind: rest.KindString, MaxBytes: fsm.MaxName,
		Doc: "Explain why this MP server does not have the prompt."},
}

// diagnoseFeature returns the routes with which operators investigate cache misses: the list of stored models and the
// diagnosis of a prompt.
func (s *Server) diagnoseFeature() feature {
	explain := postReadRoute("/directory/diagnose", nil, bodyDiagnose, "Diagnosis",
		"Explain the result of a lookup, with likely causes of a cache miss")
	explain.Fields = s.handleDiagnose
	return feature{routes: []replica.Route{
		s.readRoute("/directory/models", s.handleListModels, "Models",
			"List the stored combinations of model_name, cache_salt, tags and world_size",
			"model_name", "cache_salt:models", "offset", "limit:list"),
		explain,
	}}
}

// Diagnosis is the response of POST /directory/diagnose.
type Diagnosis struct {
	// ChunkSize is the chunk size, in tokens, with which the replica hashed the prompt.
	ChunkSize int `json:"chunk_size"`
	// Tokens is the length of the prompt.
	Tokens int `json:"num_tokens"`
	// Algorithm is the hash algorithm with which the replica hashed the prompt.
	Algorithm string `json:"hash_algorithm"`
	// Holders lists the MP servers and shared pools in which a lookup finds a prefix of the prompt.
	Holders []prefixHolder `json:"holders"`
	// Reasons explains the hit or the miss, with advice for the operator.
	Reasons replica.Reasons `json:"reasons"`
	// Engines lists the usable prefixes of the engines whose KV events the replica reads, longest first.
	Engines []EngineMatch `json:"engines,omitempty"`
}

// prefixHolder is an MP server or a shared pool that holds a prefix of the diagnosed prompt under one cacheIdentity.
type prefixHolder struct {
	Instance string `json:"instance_id"` // the MP server's ID, or "" for a shared pool
	Backend  string `json:"backend"`     // the shared pool's name, or "" for an MP server
	cacheIdentity
	Tokens int `json:"tokens"` // the length of the prefix

	isRequested bool // the request selects this cacheIdentity
	registered  bool // the holder is a registered MP server or a shared pool
	superseded  bool // the request would select it, but the engines run another variant
	needsGPU    bool // the prefix starts in the GPU memory of one of the server's engines
}

// holderName names the MP server or the shared pool for a message.
func (h prefixHolder) holderName() string {
	if h.Instance == "" {
		return "the shared pool " + h.Backend
	}
	return fmt.Sprintf("MP server %q", h.Instance)
}

// handleDiagnose handles POST /directory/diagnose. It searches for a prompt under every stored model, and responds with
// the prompt's holders and the likely causes of a miss.
func (s *Server) handleDiagnose(w http.ResponseWriter, r *http.Request, body rest.Values) error {
	prompt := promptFromBody(body)
	if err := validatePrompt(&prompt); err != nil {
		return err
	}
	if err := s.WaitForConsistency(w, r, rest.QueryOf(r)); err != nil {
		return err
	}
	var search prompts.Search
	if err := s.prompts.Hash(prompt.Tokens, &search); err != nil {
		return err
	}
	stored := s.lookupNamespace(&prompt, &search)
	prompt.Model = stored.Model
	prompt.Tags = stored.Tags
	d := diagnoser{
		Search:   search,
		server:   s,
		request:  prompt,
		instance: body["instance_id"].Str,
		models:   s.storedModels(nil),
		engines:  map[engineRank]EngineMatch{},
		isRequested: func(identity cacheIdentity) bool {
			return prompt.Tags.Selects(identity.Tags) &&
				(!body["model_name"].Present || identity.Model == prompt.Model) &&
				(!body["cache_salt"].Present || identity.Salt == prompt.Salt) &&
				(!body["world_size"].Present || identity.World == prompt.World)
		},
	}
	omitted := d.limitModels()
	d.explain()
	d.explainOmittedModels(omitted)
	return s.WriteJSON(w, http.StatusOK, Diagnosis{
		ChunkSize: d.Size,
		Tokens:    len(prompt.Tokens),
		Algorithm: s.prompts.Algorithm(),
		Holders:   append([]prefixHolder{}, d.holders...),
		Reasons:   d.Reasons,
		Engines:   d.engineMatches(),
	})
}

// diagnoser holds the state of one diagnosis. Each explain method tests for one cause of a hit or a miss, and adds to
// Reasons if that cause applies. A true result means that the method has found the cause.
type diagnoser struct {
	replica.Reasons // the explanations found so far
	prompts.Search  // the prompt's chunk hashes, and the results of the last matchPrompt

	// The input.
	server      *Server
	request     wire.Lookup
	instance    string                   // the MP server or engine that the request names, or "" for all
	isRequested func(cacheIdentity) bool // reports whether the request's model, tenant, tags and world size match
	models      []storedModel            // the stored models to search

	// The results of the search.
	allHolders []prefixHolder // the holders of a prefix under any stored model
	holders    []prefixHolder // the subset of allHolders that the response lists
	// shortfalls lists the servers that hold more of the prompt than their multi-node engine can load.
	shortfalls []directory.Shortfall
	engines    map[engineRank]EngineMatch // the longest usable prefix of each engine that is in scope
	hasEngines bool                       // the replica reads the KV events of an engine that may run the model
}

// explain searches for the prompt and fills in Reasons. It stops at the first cause that is certain. If no cause is
// certain, it lists all possible causes.
func (d *diagnoser) explain() {
	d.findHolders()
	if d.explainUnknownInstance() || d.explainHeldByEngine() || d.explainShortPrompt() || d.explainNoServers() {
		return
	}
	isHit := d.explainHit()
	hasShortfall := d.explainMultiNodeShortfall(isHit)
	if isHit || hasShortfall {
		return
	}
	if d.explainOtherModel() || d.explainUnregisteredHolder() || d.explainUnusableChunks() || d.explainOtherHash() {
		return
	}
	d.explainServersWithoutEvents()
	lost, preexisting := d.incompleteTiers()
	d.explainLostEvents(lost)
	d.explainNotStored()
	d.explainPreexistingChunks(preexisting) // This comes last, because it applies to every L2 that cannot be listed.
}

// inScope reports whether the diagnosis covers the MP server or engine with the given ID. If the request names no
// instance, the diagnosis covers all of them.
func (d *diagnoser) inScope(id string) bool { return d.instance == "" || d.instance == id }

// isSuperseded reports whether the engines of the fleet, or those of a server, run the model of an identity only with
// other suffixes. server may be "". The result is false if the request names a suffix.
func (d *diagnoser) isSuperseded(server string, identity cacheIdentity) bool {
	engines := d.server.opts.Directory.Attached()
	suffix := identity.Tags.Suffix()
	return d.request.Tags.Suffix() == "" &&
		(engines.IsObsolete(identity.Model, suffix) || engines.IsSuperseded(server, identity.Model, suffix))
}

// findHolders matches the prompt against every stored model and against the engines' own caches. It fills in
// allHolders, shortfalls and engines.
func (d *diagnoser) findHolders() {
	d.matchPrompt(d.request.Namespace(), d.request.World, true)
	for _, model := range d.models {
		isRequested := d.isRequested(model.cacheIdentity)
		isObsolete := isRequested && d.isSuperseded("", model.cacheIdentity)
		d.matchPrompt(model.namespace(), model.World, isRequested && !isObsolete)
		if isRequested {
			d.shortfalls = append(d.shortfalls, d.Shortfalls...)
		}
		first := len(d.allHolders)
		for i := range d.Servers {
			server := &d.Servers[i]
			if server.Served > 0 {
				superseded := isRequested && d.isSuperseded(server.ID, model.cacheIdentity)
				d.allHolders = append(d.allHolders, prefixHolder{
					Instance:      server.ID,
					cacheIdentity: model.cacheIdentity,
					Tokens:        server.Served * d.Size,
					isRequested:   isRequested && !superseded,
					superseded:    superseded,
					registered:    server.Registered,
					needsGPU:      server.Served > server.Usable,
				})
			}
		}
		for _, pool := range d.Pools {
			d.allHolders = append(d.allHolders, prefixHolder{
				Backend:       topology.Type(pool.Backend),
				cacheIdentity: model.cacheIdentity,
				Tokens:        pool.Chunks * d.Size,
				isRequested:   isRequested && !isObsolete,
				superseded:    isObsolete,
				registered:    true,
			})
		}
		slices.SortFunc(d.allHolders[first:], func(a, b prefixHolder) int {
			return cmp.Or(b.Tokens-a.Tokens, cmp.Compare(a.Instance, b.Instance), cmp.Compare(a.Backend, b.Backend))
		})
	}
}
