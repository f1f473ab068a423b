package verify

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/httpapi"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// This file has the index check, which also finds the instance behind a URL and its chunk size.

const (
	// largeChunkSize is the largest chunk size that a diagnosis tries without being told to.
	largeChunkSize = 2048
	cpuCache       = "LocalCPUBackend"
)

// holder is an instance that has a prefix of a prompt.
type holder struct {
	instance   string // "" for a shared pool
	isMPServer bool
	tokens     int
	chunkSize  int
	inMemory   bool // it is an in-process engine whose CPU cache has all full chunks
}

// search is the result of looking a prompt up.
type search struct {
	holders []holder
	// chunkSize is the cluster's best guess if there is no holder, and 0 if it has none.
	chunkSize int
	// The range of the chunk sizes that lookups of in-process engines try.
	minTried, maxTried int
}

func (s search) isInMemory() bool {
	return slices.ContainsFunc(s.holders, func(h holder) bool { return h.inMemory })
}

// lookUp returns the holders that a lookup finds. If it is unknown which mode the engine uses, both planes are asked.
func (v *verifier) lookUp(e *engine, tokens []int64) (search, error) {
	var s search
	var enginesErr error
	if !e.usesMPServer {
		diagnosis, err := v.Cluster.DiagnoseEngines(tokens, "")
		s = searchOfEngines(diagnosis)
		if len(s.holders) > 0 || e.ownID != "" {
			return s, err
		}
		enginesErr = err
	}
	diagnosis, err := v.Cluster.DiagnoseServers(tokens)
	for _, h := range diagnosis.Holders {
		s.holders = append(s.holders, holder{instance: h.Instance, isMPServer: true, tokens: h.Tokens,
			chunkSize: diagnosis.ChunkSize})
	}
	if e.usesMPServer || len(s.holders) > 0 {
		s.chunkSize = diagnosis.ChunkSize
		return s, err
	}
	return s, enginesErr
}

// searchOfEngines returns the holders and the chunk sizes in a diagnosis of the in-process engines.
func searchOfEngines(diagnosis httpapi.Diagnosis) (s search) {
	for _, p := range diagnosis.Profiles {
		if p.Tried {
			s.minTried = min(cmp.Or(s.minTried, p.ChunkSize), p.ChunkSize)
			s.maxTried = max(s.maxTried, p.ChunkSize)
		}
		// With save_unfull_chunk, a prompt that fills no chunk is found under every size.
		if len(p.Instances) == 0 || p.FullChunks == 0 {
			continue
		}
		s.chunkSize = p.ChunkSize
		if !p.Tried {
			continue // A lookup would not find these instances.
		}
		for _, hit := range p.Instances {
			inMemory := slices.ContainsFunc(diagnosis.Holders, func(h promptkeys.Holder) bool {
				return h.Instance == hit.Instance && h.Location == cpuCache && h.Prefix >= p.FullChunks
			})
			s.holders = append(s.holders,
				holder{instance: hit.Instance, tokens: hit.Tokens, chunkSize: p.ChunkSize, inMemory: inMemory})
		}
	}
	return s
}

// await looks a prompt up until an instance holds at least minTokens of it, or the deadline has passed. The search
// lists only such instances. It also waits for a cluster that is unavailable, as during a failover.
func (v *verifier) await(ctx context.Context, e *engine, tokens []int64, minTokens int,
	deadline time.Time) (search, *finding) {
	for {
		s, err := v.lookUp(e, tokens)
		s.holders = slices.DeleteFunc(s.holders, func(h holder) bool { return h.tokens < minTokens })
		isMissing := err == nil && len(s.holders) == 0
		isPending := isMissing || asClusterError(err).Status == http.StatusServiceUnavailable
		if isPending && time.Now().Before(deadline) && backoff.Sleep(ctx, v.IndexWait/pollsPerWait) {
			continue
		}
		if err != nil {
			return s, explainQuery(err)
		}
		return s, nil
	}
}

// scout sends the first prompt, which shows the engine's limits and its chunk size, and warms it up. It returns the
// finding of the index check if the index lacks the prompt, and a fatal one if no check can be made.
func (v *verifier) scout(ctx context.Context, e *engine) (missing, fatal *finding) {
	var tokens []int64
	for {
		tokens = e.randomTokens(e.fit(minPrefixTokens) + endingTokens)
		_, err := e.complete(ctx, storing(tokens))
		if err == nil {
			break
		}
		if !e.adaptTo(err) {
			return nil, e.explain(completionsPath, err)
		}
		if e.logprobs == 0 {
			return nil, doubt("the engine returns no log probabilities").
				advise("Restart the engine without --max-logprobs 0.")
		}
	}
	s, missing := v.await(ctx, e, tokens, 1, time.Now().Add(v.IndexWait/3))
	if missing == nil && len(s.holders) == 0 {
		// The engine's chunks may be longer than the prompt. The longer one still finds a late event for the first.
		length := e.fit(max(largeChunkSize, s.chunkSize, s.maxTried))
		length -= length % max(s.chunkSize, 1) // A hybrid model may have a state only at the prompt's last block.
		length += endingTokens
		if length > len(tokens) {
			tokens = append(tokens, e.randomTokens(length)[len(tokens):]...)
			if _, f := e.compute(ctx, storing(tokens)); f != nil {
				return nil, f
			}
		}
		s, missing = v.await(ctx, e, tokens, 1, time.Now().Add(v.IndexWait))
	}
	if len(s.holders) > 0 {
		e.holder = s.holders[0]
	} else if missing == nil {
		missing = v.explainMiss(e, tokens)
	}
	return missing, e.choosePrefix(cmp.Or(e.holder.chunkSize, s.chunkSize, s.minTried, defaultChunkSize))
}

// awaitTrial waits until a lookup finds all prompts of a trial, and checks that one instance has them all.
func (v *verifier) awaitTrial(ctx context.Context, e *engine, t *trial) *finding {
	deadline := time.Now().Add(v.IndexWait)
	var common []holder
	for i, p := range t.prompts {
		s, f := v.await(ctx, e, p.tokens, e.prefixTokens, deadline)
		if f != nil {
			return f
		}
		if len(s.holders) == 0 {
			return v.explainMiss(e, p.tokens)
		}
		if i == 0 {
			common = slices.Clone(s.holders)
		}
		e.hasCPUCache = e.hasCPUCache || s.isInMemory()
		common = slices.DeleteFunc(common, func(c holder) bool {
			return !slices.ContainsFunc(s.holders, func(h holder) bool { return h.instance == c.instance })
		})
		if len(common) == 0 && !e.hasPlugin() { // The plugin's reports are better evidence.
			e.isSeveral = true
			return e.checkIsSingle()
		}
	}
	if len(common) > 0 {
		e.holder = common[0]
	}
	return nil
}

// storePrompts is like newTrial, but returns when the prompts have been stored, as far as the index can tell.
func (v *verifier) storePrompts(ctx context.Context, e *engine, length int) (*trial, *finding) {
	t, f := e.newTrial(ctx, length)
	if f == nil && e.holder != (holder{}) {
		_ = v.awaitTrial(ctx, e, t) // The loads show whether anything is missing.
		f = e.checkIsSingle()
	}
	return t, f
}

// storeTrial replaces the engine's trial with new prompts.
func (v *verifier) storeTrial(ctx context.Context, e *engine) (*trial, *finding) {
	t, f := v.storePrompts(ctx, e, e.prefixTokens)
	if f == nil {
		e.trial = t
	}
	return t, f
}

// trialFor returns the prompts for one round of a check. The first round uses those that the engine has already stored.
func (v *verifier) trialFor(ctx context.Context, e *engine, round int) (*trial, *finding) {
	if round == 0 {
		return e.trial, nil
	}
	return v.storeTrial(ctx, e)
}

// indexResult returns the result of the index check, which has passed if missing is nil.
func (e *engine) indexResult(missing *finding) Check {
	if missing != nil {
		return missing.check(indexCheck)
	}
	place := e.holder.instance
	switch {
	case place == "":
		place = "a shared pool"
	case e.holder.isMPServer:
		place = "the MP server " + place
	}
	return Check{Name: indexCheck, Result: Passed, Detail: fmt.Sprintf("lookups find the prompts on %s", place)}
}
