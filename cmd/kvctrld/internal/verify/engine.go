package verify

import (
	"context"
	"crypto/rand"
	"net/http"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/verify/distance"
)

// This file sends prompts to an engine, and learns from the responses what kind of engine it is.

// Tenant is the cache_salt under which the prompts are stored. The engine plugin gives the same scope to every salt
// that consists of Tenant, a dot and any text, whereas vLLM keeps those salts apart.
const Tenant = "kvctrl-verify"

const defaultLogprobs = 20 // vLLM's default for --max-logprobs

// engine is the state of the checks of one engine. Only one goroutine at a time uses it.
type engine struct {
	server
	model      model
	start      []int64 // the tokens with which every prompt begins
	vocabulary tokenRange
	logprobs   int // the number of likeliest tokens that a request asks for

	// From the responses.
	hasResponded bool
	usesMPServer bool
	process      string // identifies an engine with the plugin
	ownID        string // the instance ID of an in-process engine with the plugin
	readsPeers   bool   // the plugin reads from peers
	noStores     string // the setting that keeps the engine from caching what it computes
	isSeveral    bool   // the URL has turned out to lead to several engines

	// From the index.
	holder       holder
	hasCPUCache  bool
	ranks        int // the number of its workers; set when it is paired
	chunkSize    int
	prefixTokens int // the length of a prompt without its ending: a whole number of chunks

	trial  *trial // the prompts that it has stored most recently
	checks []Check
	// incompatible is the source whose chunks it has refused in the move check, if any.
	incompatible *engine
}

// hasPlugin reports whether the engine has version 0.13 or later of the plugin, which reports on each request.
func (e *engine) hasPlugin() bool { return e.process != "" }

// request is a prompt, and the way in which the caches must treat it.
type request struct {
	tokens []int64
	salt   string
	stores bool // LMCache may store the prompt
	local  int  // the tokens at the beginning that vLLM's own cache should serve
	// isPrivate keeps LMCache from serving the prompt even if the engine ignores salts, as an unmodified one does.
	isPrivate bool
}

// storing returns the first request for a prompt, which the engine computes and stores.
func storing(tokens []int64) request { return request{tokens: tokens, salt: Tenant, stores: true} }

// loading returns a request that only LMCache can serve, because vLLM has never seen its salt.
func loading(tokens []int64) request {
	return request{tokens: tokens, salt: Tenant + "." + rand.Text()}
}

// continuing returns a request that shares its first tokens with an earlier one, which has left them in vLLM's own
// cache. LMCache has to serve the rest.
func continuing(earlier request, tokens []int64, shared int) request {
	return request{tokens: tokens, salt: earlier.salt, local: shared}
}

// unshared returns the first request for a prompt that begins like a stored one, under a tenant that stores nothing.
// The salt is constant, because an MP server keeps metrics for each one that it has seen.
func unshared(tokens []int64) request { return request{tokens: tokens, salt: Tenant + "-reference"} }

// bypassing returns a request that LMCache neither serves nor stores. vLLM's own cache serves a repetition of it.
func bypassing(tokens []int64) request {
	return request{tokens: tokens, salt: Tenant + "-" + rand.Text(), isPrivate: true}
}

// completion is the result of a request.
type completion struct {
	output  distance.Output
	elapsed time.Duration
	loaded  *int // the tokens that LMCache has served, if the engine reports them
	cached  int  // the tokens that any cache has served, if vLLM runs with --enable-prompt-tokens-details
}

type completionResponse struct {
	Choices []struct {
		Logprobs struct {
			Top []distance.Output `json:"top_logprobs"`
		}
	}
	Usage struct {
		Details struct {
			Cached int `json:"cached_tokens"`
		} `json:"prompt_tokens_details"`
	}
	Connector struct {
		MP *struct {
			Loaded int `json:"num_lmcache_extra_cached_tokens"`
		} `json:"cached_token_stats"`
		Plugin struct {
			Process    string `json:"process"`
			Instance   string `json:"instance_id"`
			Loaded     *int   `json:"loaded_tokens"`
			ReadsPeers bool   `json:"reads_peers"`
			NoStores   string `json:"no_stores"`
		} `json:"kvctrl_verify"`
	} `json:"kv_transfer_params"`
}

// complete asks for one token. Errors: see send and call.
func (e *engine) complete(ctx context.Context, r request) (completion, error) {
	// Each of LMCache's connectors ignores the parameters of the other.
	parameters := map[string]any{"cached_token_stats": true}
	if !r.stores {
		parameters["lmcache.skip_save"] = true
		parameters["lmcache.max_offload_tokens"] = 0
	}
	if r.isPrivate {
		parameters["lmcache.tag.kvctrl"] = r.salt
	}
	var response completionResponse
	start := time.Now()
	err := e.call(ctx, completionsPath, map[string]any{
		"model": e.model.Name, "prompt": r.tokens, "cache_salt": r.salt, "kv_transfer_params": parameters,
		"max_tokens": 1, "temperature": 0, "logprobs": e.logprobs, "return_tokens_as_token_ids": true,
	}, &response)
	if err != nil {
		return completion{}, err
	}
	if len(response.Choices) == 0 || len(response.Choices[0].Logprobs.Top) == 0 ||
		len(response.Choices[0].Logprobs.Top[0]) == 0 {
		return completion{}, errNotVLLM
	}
	plugin := response.Connector.Plugin
	result := completion{output: response.Choices[0].Logprobs.Top[0], elapsed: time.Since(start),
		loaded: plugin.Loaded, cached: response.Usage.Details.Cached}
	if mp := response.Connector.MP; mp != nil {
		e.usesMPServer = true
		result.loaded = &mp.Loaded
	}
	if r.salt == Tenant || strings.HasPrefix(r.salt, Tenant+".") { // The plugin reports only on these.
		if e.hasResponded && e.process != plugin.Process {
			e.isSeveral = true
		}
		e.hasResponded = true
		e.process = plugin.Process
		e.ownID = plugin.Instance
		e.readsPeers = plugin.ReadsPeers
		e.noStores = plugin.NoStores
	}
	return result, nil
}

// compute sends a request that is not meant to load anything.
func (e *engine) compute(ctx context.Context, r request) (completion, *finding) {
	result, err := e.complete(ctx, r)
	if err != nil {
		return result, e.explain(completionsPath, err)
	}
	return result, e.checkIsSingle()
}

// load sends a request for stored chunks, and finds out whether LMCache has served them. damaged is the advice if the
// engine's error shows that they are damaged.
func (e *engine) load(ctx context.Context, r request, damaged string) (completion, distance.Load, *finding) {
	needsCounters := !e.hasPlugin() && !e.usesMPServer
	var before counters
	if needsCounters {
		before = e.readCounters(ctx)
	}
	result, err := e.complete(ctx, r)
	// The same request has just succeeded without the cache.
	const failed = "a request for a cached prompt failed: %v"
	switch refusal := asStatusError(err); {
	case strings.Contains(refusal.message, "Out of range float"): // vLLM cannot encode the NaN of a wrong cache.
		return result, 0, failure(failed, err).advise(damaged)
	case refusal.status == http.StatusInternalServerError:
		return result, 0, failure(failed, err).
			advise("See the engine's log for the cause, such as a failed load, and run verify again. " +
				"If the error persists, take the engine out of service.")
	}
	if err != nil {
		return result, 0, e.explain(completionsPath, err)
	}
	loaded := bounds{atLeast: 0, atMost: len(r.tokens)}
	switch {
	case result.loaded != nil:
		loaded = bounds{atLeast: *result.loaded, atMost: *result.loaded}
	case needsCounters:
		after := e.readCounters(ctx)
		loaded = loadedBetween(before, after, len(r.tokens))
		// If a proxy has removed the salt, cached counts the hits of vLLM's own cache.
		if before.ranks > 0 && after.hits-before.hits >= float64(result.cached) {
			loaded.atLeast = max(loaded.atLeast, result.cached)
		}
	}
	return result, r.classify(loaded), e.checkIsSingle()
}

// classify decides whether LMCache has served the request as intended. Some engines compute the last block of a hit
// again, so the numbers need not be exact.
func (r request) classify(loaded bounds) distance.Load {
	switch intended := len(r.tokens) - endingTokens - r.local; {
	case r.local > 0 && loaded.atLeast > intended+r.local/2: // vLLM's own cache is off, or has lost its part.
		return distance.NotLoaded
	case loaded.atLeast > intended/2:
		return distance.Loaded
	case loaded.atMost <= intended/2:
		return distance.NotLoaded
	}
	return distance.MaybeLoaded
}

func (e *engine) checkIsSingle() *finding {
	if !e.isSeveral {
		return nil
	}
	return doubt("the requests have reached several engines, or the engine has restarted").
		advise("Pass the URL of each vLLM server, not that of a router or a load balancer. A server with " +
			"data-parallel ranks needs its /metrics, which list them.")
}

var logprobsLimit = regexp.MustCompile(`logprobs.* max allowed: (\d+)`)

// adaptTo lowers the demands of later requests if err names a limit of the engine, and reports whether it has.
func (e *engine) adaptTo(err error) bool {
	message := asStatusError(err).message
	if match := logprobsLimit.FindStringSubmatch(message); match != nil {
		limit, _ := strconv.Atoi(match[1])
		isLower := limit < e.logprobs
		e.logprobs = limit
		return isLower
	}
	if strings.Contains(message, "out of vocabulary") && e.vocabulary != smallVocabulary {
		e.vocabulary = smallVocabulary
		return true
	}
	return false
}
