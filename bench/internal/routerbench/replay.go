package main

import (
	"container/heap"
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
	"github.com/kvctrl/kvctrl/internal/sim/routing"
)

const (
	// runTimeout is in real time. It only ends a run in which a program hangs.
	runTimeout = 30 * time.Minute
	// thinkTime is the shortest time from the first token of a conversation's turn to its next turn.
	thinkTime = time.Second
)

// routers are the replicas of a router.
type routers interface {
	// addPod returns a new address for an engine, which the routers do not use until replace is called.
	addPod(e *engine) (*pod, error)
	// start starts the replicas with the first pods.
	start(ctx context.Context, pods []*pod) error
	replace(ctx context.Context, old, fresh *pod) error
	// awaitEvents waits until the replicas have begun to read the KV events that were written to their sockets.
	awaitEvents(ctx context.Context) error
	// route waits until a replica has processed all its input, and then sends it a request.
	route(ctx context.Context, replica int, c *call) (*pod, response, error)
}

// response is an engine's response to a request. Its methods return when the router has relayed that part.
type response interface {
	sendFirstToken() error
	end() error
}

// simulation is one run. Only its goroutine advances the virtual time.
type simulation struct {
	experiment
	workload *workload
	routers  routers
	feed     feed
	hasher   *tokens.Hasher
	random   *rand.Rand

	now     time.Duration
	agenda  agenda
	engines []*engine
	open    [][]*call // by replica: the calls whose end it has not seen
	// turns has the requests of each conversation that are due. The first has been sent, and the others wait for it.
	turns map[int][]request
	// unannounced has the time of the oldest change of each chunk that the routers have not been told.
	unannounced map[string]time.Duration
	result      *routing.Result
}

// replay starts the programs of an experiment, and sends them a workload.
func replay(ctx context.Context, paths programs, e experiment, w *workload) (outcome, error) {
	ctx, cancel := context.WithTimeout(ctx, runTimeout)
	defer cancel()
	env, err := newEnvironment(ctx, paths)
	if err != nil {
		return outcome{}, err
	}
	defer env.close()
	var r routers = &vllmRouters{env: env, experiment: e}
	if e.picker != nil {
		r = &pickers{env: env, experiment: e}
	}
	var f feed = noFeed{}
	switch e.events {
	case fromEngines:
		f = &engineFeed{outbound: e.picker != nil}
	case fromKVCtrl:
		f = &kvctrlFeed{env: env, outbound: e.picker != nil}
	}
	result, err := simulate(env.ctx, e, w, r, f)
	if err != nil {
		return outcome{}, errors.Join(err, context.Cause(env.ctx))
	}
	if l, ok := r.(*pickers); ok {
		err = l.check()
	}
	result.LoadAverage = loadAverage()
	return result, err
}

func simulate(ctx context.Context, e experiment, w *workload, r routers, f feed) (outcome, error) {
	hasher, err := tokens.New(tokens.Blake3, chunkSize)
	if err != nil {
		return outcome{}, err
	}
	s := &simulation{
		experiment: e, workload: w, routers: r, feed: f, hasher: hasher, random: rand.New(rand.NewPCG(w.seed, 0)),
		open: make([][]*call, e.routers), turns: map[int][]request{}, unannounced: map[string]time.Duration{},
		result: routing.NewResult(servers),
	}
	if err := s.start(ctx); err != nil {
		return outcome{}, err
	}
	measured := 0
	for _, request := range w.requests {
		s.at(request.arrival, func() error { return s.arrive(ctx, request) })
		if request.arrival >= warmUp {
			measured++
		}
	}
	if measured == 0 {
		return outcome{}, errors.New("the workload has no request after the warm-up; is the trace too short?")
	}
	for s.agenda.Len() > 0 {
		next := heap.Pop(&s.agenda).(step)
		s.now = next.at
		if err := next.do(); err != nil {
			return outcome{}, err
		}
	}
	return outcome{
		Rate: float64(measured) / (duration - warmUp).Seconds(), HitRate: s.result.HitRate(),
		WaitP90: s.result.Wait(90).Seconds(),
	}, nil
}

// start creates the engines, starts the routers and their feed, and schedules the rollout.
func (s *simulation) start(ctx context.Context) (err error) {
	var pods []*pod
	for i := range servers {
		e := &engine{index: i, chunkTokens: s.traffic.chunkTokens()}
		e.cache = s.newCache(e, 1)
		if e.pod, err = s.routers.addPod(e); err != nil {
			return err
		}
		s.engines = append(s.engines, e)
		pods = append(pods, e.pod)
		if s.rollout {
			s.at(warmUp+(duration-warmUp)*time.Duration(i)/servers, func() error { return s.replace(ctx, e) })
		}
	}
	if err := s.routers.start(ctx, pods); err != nil {
		return err
	}
	return s.feed.start(ctx, s.engines)
}

func (s *simulation) newCache(e *engine, incarnation int64) *mpmodel.Server {
	if s.events == noEvents {
		return newCache(e.index, incarnation, s.experiment, nil)
	}
	return newCache(e.index, incarnation, s.experiment, func(change mpmodel.Change) {
		if _, known := s.unannounced[change.Hash]; !known {
			s.unannounced[change.Hash] = s.now
		}
		s.feed.changed(e, change)
	})
}

// replace restarts an engine and its MP server, which takes no virtual time.
func (s *simulation) replace(ctx context.Context, e *engine) error {
	if err := s.announce(ctx); err != nil {
		return err
	}
	if !s.stableAddresses {
		fresh, err := s.routers.addPod(e)
		if err != nil {
			return err
		}
		if err := s.routers.replace(ctx, e.pod, fresh); err != nil {
			return err
		}
		e.pod = fresh
	}
	old := e.cache
	e.cache = s.newCache(e, old.Config().Incarnation+1)
	e.cache.InheritL2(old)
	return s.feed.replaced(ctx, e)
}

func (s *simulation) arrive(ctx context.Context, r request) error {
	s.turns[r.conversation] = append(s.turns[r.conversation], r)
	if len(s.turns[r.conversation]) > 1 {
		return nil
	}
	return s.send(ctx, r)
}

// send routes a request through a random replica.
func (s *simulation) send(ctx context.Context, r request) error {
	c := &call{request: r, tokens: s.workload.prompt(r), sentAt: s.now}
	c.prompt = mpmodel.NewPrompt(s.hasher, modelEngine, "", c.tokens)
	// Delivering events takes real time, so it is put off until a request depends on them.
	if slices.ContainsFunc(c.prompt.Chunks, s.isOverdue) {
		if err := s.announce(ctx); err != nil {
			return err
		}
	}
	replica := s.random.IntN(len(s.open))
	if err := s.relayResponses(replica); err != nil {
		return err
	}
	target, response, err := s.routers.route(ctx, replica, c)
	if err != nil {
		return err
	}
	c.response = response
	s.open[replica] = append(s.open[replica], c)

	e := target.engine
	loadedAt := e.admit(c, s.now)
	s.feed.served(e, c.prompt)
	s.at(loadedAt, func() error {
		e.queue = append(e.queue, c)
		if len(e.queue) == 1 {
			s.prefill(ctx, e)
		}
		return nil
	})
	return nil
}

func (s *simulation) isOverdue(chunk mpmodel.Chunk) bool {
	changedAt, ok := s.unannounced[chunk.Hash]
	return ok && s.now-changedAt >= eventLag
}

func (s *simulation) announce(ctx context.Context) error {
	clear(s.unannounced)
	if err := s.feed.deliver(ctx); err != nil {
		return err
	}
	return s.routers.awaitEvents(ctx)
}

// relayResponses sends a replica the first tokens and the ends of responses that are due.
func (s *simulation) relayResponses(replica int) (err error) {
	s.open[replica] = slices.DeleteFunc(s.open[replica], func(c *call) bool {
		switch {
		case err != nil || c.firstTokenAt == 0:
		case c.firstTokenAt+decodeTime <= s.now:
			err = c.response.end()
			return true
		case !c.relayedToken:
			c.relayedToken = true
			err = c.response.sendFirstToken()
		}
		return false
	})
	return err
}

// prefill begins the first call in an engine's queue.
func (s *simulation) prefill(ctx context.Context, e *engine) {
	c := e.queue[0]
	s.at(s.now+e.beginPrefill(s.now), func() error {
		e.endPrefill()
		s.feed.served(e, c.prompt)
		c.firstTokenAt = s.now
		if c.arrival >= warmUp {
			s.result.Add(e.index, int(c.Length), c.hitTokens, s.now-c.sentAt)
		}
		if len(e.queue) > 0 {
			s.prefill(ctx, e)
		}
		s.at(s.now+thinkTime, func() error { return s.nextTurn(ctx, c.conversation) })
		return nil
	})
}

// nextTurn sends the request of a conversation that has been waiting for the previous one, if any.
func (s *simulation) nextTurn(ctx context.Context, conversation int) error {
	waiting := s.turns[conversation][1:]
	s.turns[conversation] = waiting
	if len(waiting) == 0 {
		return nil
	}
	return s.send(ctx, waiting[0])
}

func (s *simulation) at(when time.Duration, do func() error) { heap.Push(&s.agenda, step{when, do}) }

type step struct {
	at time.Duration
	do func() error
}

// agenda is a heap of steps, with the earliest on top.
type agenda []step

func (a agenda) Len() int           { return len(a) }
func (a agenda) Less(i, j int) bool { return a[i].at < a[j].at }
func (a agenda) Swap(i, j int)      { a[i], a[j] = a[j], a[i] }
func (a *agenda) Push(s any)        { *a = append(*a, s.(step)) }

func (a *agenda) Pop() any {
	last := (*a)[len(*a)-1]
	*a = (*a)[:len(*a)-1]
	return last
}
