// Package verify implements kvctrld verify. It checks that running vLLM servers store prompts where kvctrl finds them,
// and that they give the same output after a cache hit, a move or a read from a peer. It uses only their ordinary API,
// and deletes nothing. DESIGN.md explains the method.
package verify

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"
)

const (
	// maxParallel is the number of engines that are checked at once.
	maxParallel = 4
	// maxRanks limits the data-parallel ranks of one server.
	maxRanks = 1024
	// defaultIndexWait is generous: an in-process engine reports a chunk at once, and an MP server within a second.
	defaultIndexWait = 15 * time.Second
	pollsPerWait     = 60
)

// Options configure Run.
type Options struct {
	URLs    []string // the base URLs of the vLLM servers
	APIKey  string   // vLLM's API key, or ""
	Cluster Cluster
	NoMove  bool // skip the move check
	// Timeout limits each request to an engine. 0 means no limit.
	Timeout time.Duration
	// IndexWait is how long a stored prompt may take to appear in the index. The default is 15 s.
	IndexWait time.Duration
	// Progress describes each step as it begins. It is called from several goroutines at once.
	Progress func(step string)
}

type verifier struct{ Options }

// Run checks the engines, and reports on them in the order of the URLs. It sends one request at a time to each engine.
// It fails only if ctx ends. The report then has the checks that had finished, and no unfinished engine has passed.
func Run(ctx context.Context, opts Options) (Report, error) {
	v := &verifier{opts}
	v.IndexWait = cmp.Or(v.IndexWait, defaultIndexWait)

	byURL := make([][]*engine, len(v.URLs))
	inParallel(v.URLs, func(i int, url string) {
		if ctx.Err() == nil {
			v.Progress(fmt.Sprintf("connecting to %s (%d of %d)", url, i+1, len(v.URLs)))
		}
		byURL[i] = v.discover(ctx, url)
	})
	engines := slices.Concat(byURL...)
	inParallel(engines, func(i int, e *engine) {
		if e.nextCheck() == indexCheck && ctx.Err() == nil {
			v.Progress(fmt.Sprintf("checking %s (%d of %d)", e.report().Name(), i+1, len(engines)))
			v.checkEngine(ctx, e)
		}
	})
	failDuplicateIDs(engines)
	v.checkMoves(ctx, engines)
	v.checkPeers(ctx, engines)

	var report Report
	for _, e := range engines {
		if name := e.nextCheck(); name != "" {
			e.checks = append(e.checks, doubt("the command was interrupted").advise("Run it again.").check(name))
		}
		report.Engines = append(report.Engines, e.report())
	}
	return report, context.Cause(ctx)
}

// discover returns the engines behind a URL: one for each data-parallel rank. If the server cannot be used, the only
// engine has a check that says so.
func (v *verifier) discover(ctx context.Context, url string) []*engine {
	e := engine{http: newHTTPClient(v.Timeout), url: url, apiKey: v.APIKey,
		vocabulary: usualVocabulary, logprobs: defaultLogprobs}
	var f *finding
	e.model, f = e.baseModel(ctx)
	if f != nil {
		e.record(ctx, f.check(serverCheck))
		return []*engine{&e}
	}
	e.start = e.startOfPrompt(ctx, e.model)
	ranks := min(e.readCounters(ctx).ranks, maxRanks)
	if ranks < 2 {
		return []*engine{&e}
	}
	var engines []*engine
	for rank := range ranks {
		one := e
		one.rank = &rank
		engines = append(engines, &one)
	}
	return engines
}

// checkEngine makes the checks that need no other engine. The hit check is useful even if the index check has failed.
func (v *verifier) checkEngine(ctx context.Context, e *engine) {
	missing, f := v.scout(ctx, e)
	if f == nil && missing != nil && e.noStores != "" {
		e.record(ctx, missing.check(indexCheck))
		for next := e.nextCheck(); next != "" && next != moveCheck; next = e.nextCheck() {
			e.skipCheck("it needs prompts that the engine has cached")
		}
		return
	}
	if f == nil {
		e.trial, f = e.newTrial(ctx, e.prefixTokens)
	}
	if f != nil {
		e.record(ctx, f.check(serverCheck))
		return
	}
	if missing == nil {
		missing = v.awaitTrial(ctx, e, e.trial)
	}
	e.record(ctx, e.indexResult(missing))
	for _, check := range []func(context.Context, *engine) Check{v.checkHit, v.checkPartialHits, v.checkWholeHits} {
		if !e.isSeveral {
			e.record(ctx, check(ctx, e))
		}
	}
	if f := e.checkIsSingle(); f != nil { // The results belong to no engine in particular.
		e.checks = []Check{f.check(serverCheck)}
	}
}

// failDuplicateIDs fails the index check of in-process engines that have the same instance ID.
func failDuplicateIDs(engines []*engine) {
	identified := slices.DeleteFunc(slices.Clone(engines), func(e *engine) bool {
		return e.ownID == "" || e.resultOf(indexCheck) == ""
	})
	for _, e := range identified {
		i := slices.IndexFunc(identified, func(o *engine) bool { return o.ownID == e.ownID && o.process != e.process })
		if i >= 0 {
			e.checks[0] = failure("%s has the same instance ID, %q", identified[i].report().Name(), e.ownID).
				advise("Give each engine its own lmcache_instance_id.").check(indexCheck)
		}
	}
}

// record adds the result of a check, unless ctx has ended, which may have cut the check short.
func (e *engine) record(ctx context.Context, check Check) {
	if ctx.Err() == nil {
		e.checks = append(e.checks, check)
	}
}

// skipCheck skips the engine's next check.
func (e *engine) skipCheck(reason string) {
	e.checks = append(e.checks, skip("%s", reason).check(e.nextCheck()))
}

// hasPassedOwnChecks reports whether the engine has passed the checks that need no other engine.
func (e *engine) hasPassedOwnChecks() bool {
	return worstOf(e.checks[:slices.Index(checkOrder, moveCheck)]) == Passed
}

// resultOf returns the result of one check, or "" if the engine has not had it.
func (e *engine) resultOf(name string) Result {
	for _, check := range e.checks {
		if check.Name == name {
			return check.Result
		}
	}
	return ""
}

// nextCheck returns the name of the first check that the engine still needs, or "" if it is finished.
func (e *engine) nextCheck() string {
	if e.resultOf(serverCheck) != "" || len(e.checks) == len(checkOrder) {
		return ""
	}
	return checkOrder[len(e.checks)]
}

func (e *engine) report() EngineReport {
	r := EngineReport{URL: e.url, Rank: e.rank, Model: e.model.Name, Result: worstOf(e.checks), Checks: e.checks}
	if !e.isSeveral {
		r.Instance = cmp.Or(e.holder.instance, e.ownID)
	}
	return r
}

// inParallel calls f for every item, for maxParallel of them at a time, and waits for all calls.
func inParallel[T any](items []T, f func(int, T)) {
	var group errgroup.Group
	group.SetLimit(maxParallel)
	for i, item := range items {
		group.Go(func() error {
			f(i, item)
			return nil
		})
	}
	_ = group.Wait()
}
