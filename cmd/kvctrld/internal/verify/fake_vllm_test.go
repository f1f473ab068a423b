package verify

import (
	"encoding/json"
	"fmt"
	"hash/maphash"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
)

const blockTokens = 16

// block is what vLLM hashes.
type block struct {
	parent uint64
	salt   string
	tokens [blockTokens]int64
}

// fakeEngine imitates vLLM with LMCache. Its zero value is a healthy in-process engine with the current plugin.
type fakeEngine struct {
	// Settings.
	id         string // the instance ID
	name       string // the model's name in the API
	model      string // the model's path
	apiKey     string
	profile    string // the hash profile; the index cannot compute "unknown"
	chunkSize  int
	maxTokens  int // --max-model-len
	maxTop     int // --max-logprobs; negative for none
	vocabulary int64

	mp            bool // it uses an MP server
	noP2P         bool
	noPrefixCache bool // vLLM's own cache is off
	unmodified    bool // it has no plugin
	oldPlugin     bool // its plugin does not report on requests
	noMetrics     bool
	details       bool // --enable-prompt-tokens-details
	diskOnly      bool // it has no CPU cache
	unregistered  bool
	silent        bool // it sends no cache events
	dropsSalt     bool // as a proxy in front of it may
	readsPeers    bool
	isConsumer    bool // its kv_role is kv_consumer
	// A hybrid model has a recurrent state only at the end of a stored prompt. Without separateGroups, its MP server
	// serves an empty one elsewhere.
	hybrid, separateGroups bool
	minRetrieve            int // LMCache's min_retrieve_tokens
	recomputed             int // the tokens at the end of a hit in vLLM's own cache that it computes again

	missesWholeHits bool // it does not load a prompt that ends with a chunk

	// Faults.
	damagesWholeHits bool
	damage           func(load int) float64 // how wrong the nth load is, from 0 to 1
	damagesCopies    bool
	damagesReads     bool
	cannotRead       bool // as with a blocked port
	hasRemoteStore   bool // it holds the prompts of all engines
	// partDamage returns how wrong the load of some tokens is.
	partDamage    func(start, end int) float64
	noise         float64 // of every request but those that store
	kernelNoise   float64 // of every request that hits either cache
	constant      bool    // the output does not depend on the prompt
	busy          bool    // other requests miss LMCache all the time
	loadStatus    int     // the response to a load
	storesNothing bool
	onRequest     func(count int) // is called before it responds to a completion

	peers         []*fakeEngine
	inFlight      atomic.Int32
	wasOverlapped atomic.Bool

	mu              sync.Mutex
	seed            maphash.Seed
	own             map[uint64]bool    // vLLM's cache
	stored          map[string]float64 // LMCache's prefixes, and how wrong each is
	hasState        map[string]bool    // the prefixes at which a stored prompt has ended
	queries, hits   int
	loads, requests int
	peerReads       int
}

func prefixKey(scope string, tokens []int64) string { return scope + asText(tokens) }

func asText(tokens []int64) string {
	text := make([]rune, len(tokens))
	for i, token := range tokens {
		text[i] = rune(token)
	}
	return string(text)
}

// scope returns what LMCache's keys contain besides the tokens.
func (e *fakeEngine) scope(salt string, tag any) string {
	if !e.unmodified && !e.oldPlugin && strings.HasPrefix(salt, Tenant+".") {
		salt = Tenant
	}
	switch {
	case e.mp:
		tag = nil
	case e.unmodified:
		salt = Tenant
	}
	return fmt.Sprint(salt, tag)
}

// held returns the length of the longest stored prefix, and how wrong it is. e.mu must be held.
func (e *fakeEngine) held(scope string, tokens []int64) (length int, damage float64) {
	for length+e.chunkSize <= len(tokens) {
		d, ok := e.stored[prefixKey(scope, tokens[:length+e.chunkSize])]
		if !ok {
			break
		}
		length, damage = length+e.chunkSize, d
	}
	for e.hybrid && length > 0 && !e.hasState[prefixKey(scope, tokens[:length])] {
		if !e.separateGroups {
			return length, 1
		}
		length -= e.chunkSize
	}
	return length, damage
}

// store stores all full chunks. e.mu must be held.
func (e *fakeEngine) store(scope string, tokens []int64, damage float64) {
	for end := e.chunkSize; end <= len(tokens); end += e.chunkSize {
		e.stored[prefixKey(scope, tokens[:end])] = damage
	}
	e.hasState[prefixKey(scope, tokens[:len(tokens)/blockTokens*blockTokens])] = true
}

// useOwnCache returns the length of the prefix that vLLM's cache serves, and adds the prompt. e.mu must be held.
func (e *fakeEngine) useOwnCache(salt string, tokens []int64) (length int) {
	var key uint64 // Block hashes are chained.
	for end := blockTokens; end < len(tokens) && !e.noPrefixCache; end += blockTokens {
		key = maphash.Comparable(e.seed, block{key, salt, [blockTokens]int64(tokens[end-blockTokens:])})
		if e.own[key] {
			length = end
		}
		e.own[key] = true
	}
	return max(length-e.recomputed, 0)
}

// fetch copies a longer prefix from a peer or the remote store. e.mu must be held, and is released meanwhile.
func (e *fakeEngine) fetch(scope string, tokens []int64) {
	for _, peer := range e.peers {
		e.mu.Unlock()
		peer.mu.Lock()
		length, damage := peer.held(scope, tokens)
		peer.mu.Unlock()
		e.mu.Lock()
		if own, _ := e.held(scope, tokens); length <= own || peer.model != e.model {
			continue
		}
		switch {
		case e.readsPeers && !e.cannotRead:
			e.peerReads++
			if e.damagesReads {
				damage = 1
			}
			e.store(scope, tokens[:length], damage)
		case e.hasRemoteStore:
			e.store(scope, tokens[:length], damage)
		}
	}
}

func (e *fakeEngine) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if e.inFlight.Add(1) > 1 {
		e.wasOverlapped.Store(true)
	}
	defer e.inFlight.Add(-1)
	e.mu.Lock()
	defer e.mu.Unlock()
	switch {
	case strings.HasPrefix(r.URL.Path, "/v1") && e.apiKey != "" && r.Header.Get("Authorization") != "Bearer "+e.apiKey:
		http.Error(w, `{"error": "Unauthorized"}`, http.StatusUnauthorized)
	case r.URL.Path == "/v1/models":
		fmt.Fprintf(w, `{"data": [{"id": "sql", "parent": "base"}, {"id": %q, "root": %q, "max_model_len": %d}]}`,
			e.name, e.model, e.maxTokens)
	case r.URL.Path == "/tokenize":
		fmt.Fprint(w, `{"tokens": [2]}`)
	case r.URL.Path == "/metrics" && !e.noMetrics:
		if e.busy {
			e.queries += 5000
			e.hits += 1000
		}
		fmt.Fprintf(w, "# TYPE vllm:external_prefix_cache_hits_total counter\n"+
			"vllm:external_prefix_cache_queries_total{engine=\"0\",model_name=\"a} b\"} %e\n"+
			"vllm:external_prefix_cache_hits_total{engine=\"0\",model_name=\"a} b\"} %d.0\n",
			float64(e.queries), e.hits)
		if e.readsPeers {
			fmt.Fprintf(w, "vllm:kvctrl_peer_reads_total{engine=\"0\",result=\"hit\"} %d.0\n"+
				"vllm:kvctrl_peer_reads_total{engine=\"0\",result=\"miss\"} %d.0\n", e.peerReads, e.requests)
		}
	case r.URL.Path == completionsPath:
		e.complete(w, r)
	default:
		http.Error(w, `{"detail": "Not Found"}`, http.StatusNotFound)
	}
}

// fakeRequest is the body of a completion request.
type fakeRequest struct {
	Model      string
	Prompt     []int64
	Logprobs   int
	Salt       string         `json:"cache_salt"`
	Parameters map[string]any `json:"kv_transfer_params"`
}

// refuse sends one of vLLM's error responses.
func refuse(w http.ResponseWriter, status int, message string) {
	http.Error(w, fmt.Sprintf(`{"error": {"message": %q}}`, message), status)
}

// decode reads a completion request. If it is invalid, decode returns vLLM's message for that.
func (e *fakeEngine) decode(r *http.Request) (request fakeRequest, problem string) {
	const startToken = 2 // as /tokenize returns it
	switch err := json.NewDecoder(r.Body).Decode(&request); {
	case err != nil, request.Model != e.name, request.Prompt[0] != startToken, len(request.Prompt) >= e.maxTokens:
		return request, "invalid request"
	case slices.Max(request.Prompt) >= e.vocabulary:
		return request, "Token id 4999 is out of vocabulary"
	case request.Logprobs > e.maxTop:
		const tooMany = "Requested sample logprobs of 20, which is greater than max allowed: "
		return request, fmt.Sprint(tooMany, max(e.maxTop, 0))
	}
	return request, ""
}

// complete serves a completion request. e.mu must be held.
func (e *fakeEngine) complete(w http.ResponseWriter, r *http.Request) {
	request, problem := e.decode(r)
	if problem != "" {
		refuse(w, http.StatusBadRequest, problem)
		return
	}
	e.requests++
	if e.onRequest != nil {
		e.onRequest(e.requests)
	}
	if e.dropsSalt {
		request.Salt = ""
	}
	tokens := request.Prompt
	scope := e.scope(request.Salt, request.Parameters["lmcache.tag.kvctrl"])
	e.fetch(scope, tokens)

	local := e.useOwnCache(request.Salt, tokens)
	loaded := 0  // the tokens that LMCache serves
	wrong := 0.0 // how wrong the output is
	if length, damage := e.held(scope, tokens); length-local > e.minRetrieve &&
		(length < len(tokens) || !e.missesWholeHits) {
		if e.loadStatus != 0 {
			refuse(w, e.loadStatus, "no luck")
			return
		}
		loaded = length - local
		wrong += damage
		if e.partDamage != nil {
			wrong += e.partDamage(local, length)
		}
		if e.damagesWholeHits && length == len(tokens) {
			wrong++
		}
		e.loads++
		if e.damage != nil {
			wrong += e.damage(e.loads)
		}
	}
	if local+loaded > 0 {
		wrong += e.kernelNoise
	}
	e.queries += len(tokens) - local
	e.hits += loaded
	if e.skipsStore(request) {
		wrong += e.noise
	} else if !e.storesNothing && !e.isConsumer {
		e.store(scope, tokens, 0)
	}

	usage := map[string]any{}
	if e.details {
		usage["prompt_tokens_details"] = map[string]any{"cached_tokens": local + loaded}
	}
	top := []any{e.output(tokens, wrong, request.Logprobs)}
	_ = json.NewEncoder(w).Encode(map[string]any{
		"kv_transfer_params": e.connectorReport(request.Salt, loaded),
		"usage":              usage,
		"choices":            []any{map[string]any{"logprobs": map[string]any{"top_logprobs": top}}},
	})
}

// skipsStore reports whether a request tells the engine's connector to store nothing.
func (e *fakeEngine) skipsStore(request fakeRequest) bool {
	if e.mp {
		return request.Parameters["lmcache.max_offload_tokens"] == 0.0
	}
	return request.Parameters["lmcache.skip_save"] == true
}

// connectorReport returns the kv_transfer_params of a response.
func (e *fakeEngine) connectorReport(salt string, loaded int) map[string]any {
	parameters := map[string]any{}
	pluginReport := map[string]any{"process": fmt.Sprintf("%p", e)}
	if e.mp {
		parameters["cached_token_stats"] = map[string]any{"num_lmcache_extra_cached_tokens": loaded}
	} else {
		pluginReport["instance_id"] = e.id
		pluginReport["loaded_tokens"] = loaded
		if e.readsPeers {
			pluginReport["reads_peers"] = true
		}
	}
	if e.isConsumer {
		pluginReport["no_stores"] = "kv_role kv_consumer"
	}
	hasCurrentPlugin := !e.unmodified && !e.oldPlugin
	if hasCurrentPlugin && e.scope(salt, nil) == e.scope(Tenant, nil) {
		parameters["kvctrl_verify"] = pluginReport
	}
	return parameters
}

// output imitates a model that looks back: all log probabilities rise by 1 if the prompt's ending occurs earlier in it.
// The distance is therefore as large as the request is wrong.
func (e *fakeEngine) output(tokens []int64, wrong float64, count int) map[string]float64 {
	prefix, ending := tokens[:len(tokens)-endingTokens], tokens[len(tokens)-endingTokens:]
	if !e.constant && strings.Contains(asText(prefix), asText(ending)) {
		wrong++
	}
	output := map[string]float64{}
	for i := range count {
		output[fmt.Sprint("token_id:", i)] = -5*float64(i+1) + wrong
	}
	return output
}

// serve starts a server for a handler, and returns its URL.
func serve(t *testing.T, handler http.Handler) string {
	server := httptest.NewServer(handler)
	t.Cleanup(server.Close)
	return server.URL
}
