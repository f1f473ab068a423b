package routing

import (
	"fmt"
	"math"
	"math/rand/v2"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/trace"
)

// Policy is a way to choose a server. The values appear in JSON output, so they must not change.
type Policy string

const (
	// Observed chooses the server that logged the request.
	Observed Policy = "observed"
	// RoundRobin chooses the next server.
	RoundRobin Policy = "round_robin"
	// SessionAffinity chooses by a hash of the conversation, and ignores load. It keeps no state.
	SessionAffinity Policy = "session_affinity"
	// RouterHistory chooses by load and by the prefixes that this router replica has sent to each server. It is tuned
	// to the fleet: it knows the size of the caches, and forgets prefixes as they do.
	RouterHistory Policy = "router_history"
	// KVCtrl chooses like RouterHistory, but knows what the servers hold.
	KVCtrl Policy = "kvctrl"
	// KVAware knows as much as KVCtrl, but scores like vllm-router. Only Run supports it.
	KVAware Policy = "kvctrl_vllm_router"
	// CacheAware is the policy of vllm-router that uses its own history. Only Run supports it.
	CacheAware Policy = "vllm_router_history"
	// Unlimited sends everything to one server whose cache has no limit. No policy can do better.
	Unlimited Policy = "unlimited"
)

// workWeight makes a server less attractive for every token that it has computed. Without it, an idle fleet would send
// every prompt to the first server that has the system prompt, and leave the other caches empty. The weight is small,
// so that a conversation stays on its server.
const workWeight = 0.05

// Router is all replicas of a router. They share their estimate of the load, so RouterHistory and KVCtrl differ only in
// what they know about the caches, and the number of replicas does not affect KVCtrl. A restart clears the estimate
// and the histories.
//
// Concurrency: one goroutine at a time.
type Router struct {
	// Unavailable, if set, excludes servers from RouterHistory and KVCtrl, unless all are excluded.
	Unavailable func(server int) bool

	scenario    Scenario
	pools       []*pool // by model
	random      *rand.Rand
	histories   []*caches // by replica
	remembered  []int32
	vllmRouter  *vllmRouter
	nextRestart time.Duration
	load        []load   // by server
	addresses   []uint64 // by server; a rollout changes them
}

// pool is the servers that can serve a model.
type pool struct {
	servers []int
	turns   []int // by replica: the position of RoundRobin
}

// load is the router's estimate of a server's work.
type load struct {
	idleAt         float64 // in seconds of trace time
	computedTokens int64
}

// NewRouter returns a router for the requests of a trace.
func NewRouter(t *trace.Trace, s Scenario) *Router {
	s.Routers = max(s.Routers, 1)
	r := &Router{
		scenario: s, pools: newPools(t, s), random: rand.New(rand.NewPCG(1, 2)), load: make([]load, s.Servers),
		remembered: make([]int32, s.Servers), nextRestart: s.RouterRestartInterval,
	}
	if s.Policy == RouterHistory || s.Policy == CacheAware {
		remembered := s.Cache
		if s.Policy == CacheAware {
			remembered = treeSize
		} else if s.hasLocalL2() && s.L2Capacity > s.Cache.Capacity {
			remembered = s.l2Size()
		}
		for range s.Routers {
			r.histories = append(r.histories, newCaches(t, s.Servers, remembered))
		}
	}
	if s.Policy == KVAware || s.Policy == CacheAware {
		r.vllmRouter = newVLLMRouter(s)
	}
	for server := range s.Servers {
		r.addresses = append(r.addresses, uint64(server))
	}
	return r
}

// newPools returns the pool of each model. If the scenario is the fleet that wrote the logs, a server serves the models
// that it logged. Otherwise, and if it logged nothing, it serves all.
func newPools(t *trace.Trace, s Scenario) []*pool {
	logged := make([]map[int32]bool, s.Servers)
	if len(t.Models) > 1 && s.Servers == len(t.Servers) {
		for _, request := range t.Requests {
			if logged[request.Server] == nil {
				logged[request.Server] = map[int32]bool{}
			}
			logged[request.Server][request.Model] = true
		}
	}
	pools := make([]*pool, len(t.Models))
	distinct := map[string]*pool{}
	for model := range pools {
		var servers []int
		for server, models := range logged {
			if models == nil || models[int32(model)] {
				servers = append(servers, server)
			}
		}
		key := fmt.Sprint(servers)
		if distinct[key] == nil {
			distinct[key] = &pool{servers: servers, turns: make([]int, s.Routers)}
		}
		pools[model] = distinct[key]
	}
	return pools
}

// Route returns the server for the next request, whose prompt consists of path. For KVCtrl, cached has the length of
// the prefix that each server holds.
func (r *Router) Route(request *trace.Request, path []trace.Segment, cached []int32) int {
	r.restartIfDue(request.Arrival)
	pool := r.pools[request.Model]
	switch r.scenario.Policy {
	case Observed:
		return int(request.Server)
	case RoundRobin:
		turn := &pool.turns[r.random.IntN(r.scenario.Routers)]
		*turn++
		return pool.servers[(*turn-1)%len(pool.servers)]
	case SessionAffinity:
		return r.hash(request.Session, pool.servers)
	case RouterHistory, CacheAware:
		replica := r.random.IntN(r.scenario.Routers)
		server := 0
		r.histories[replica].match(path, r.remembered)
		if r.scenario.Policy == CacheAware {
			server = r.vllmRouter.cacheAware(request, replica, pool.servers, r.remembered)
		} else {
			server = r.cheapest(request, pool.servers, r.remembered)
		}
		r.histories[replica].serve(int32(server), request.Model, path, false)
		return server
	case KVCtrl:
		return r.cheapest(request, pool.servers, cached)
	case KVAware:
		return r.vllmRouter.kvAware(request, pool.servers, cached, r.random)
	}
	return 0
}

// hash returns the server of a conversation. Only a rollout needs a consistent hash of the addresses, which is slower.
func (r *Router) hash(session int32, servers []int) (best int) {
	var hash rand.PCG
	if !r.scenario.Rollout {
		hash.Seed(uint64(session), 0)
		return servers[hash.Uint64()%uint64(len(servers))]
	}
	var highest uint64
	for _, server := range servers {
		hash.Seed(uint64(session), r.addresses[server])
		if score := hash.Uint64(); score >= highest {
			best, highest = server, score
		}
	}
	return best
}

// replace gives a server a new address, under which the router has sent it nothing.
func (r *Router) replace(server int) {
	r.addresses[server] += MaxServers
	for _, history := range r.histories {
		history.empty(server)
	}
}

func (r *Router) restartIfDue(now time.Duration) {
	if interval := r.scenario.RouterRestartInterval; interval > 0 && now >= r.nextRestart {
		r.nextRestart = now.Truncate(interval) + interval
		clear(r.load)
		for _, history := range r.histories {
			history.clear()
		}
	}
}

// cheapest returns the server that would finish a request first, and adds the request to its load.
func (r *Router) cheapest(request *trace.Request, servers []int, cached []int32) int {
	now := request.Arrival.Seconds()
	speed := r.scenario.PrefillSpeed
	best, bestCost := servers[0], math.Inf(1)
	for _, server := range servers {
		load := &r.load[server]
		cost := workWeight*float64(load.computedTokens) - float64(cached[server])
		if load.idleAt > now {
			cost += (load.idleAt - now) * speed
		}
		if cost < bestCost && (r.Unavailable == nil || !r.Unavailable(server)) {
			best, bestCost = server, cost
		}
	}
	load := &r.load[best]
	uncached := request.Length - cached[best]
	load.idleAt = max(load.idleAt, now) + float64(uncached)/speed
	load.computedTokens += int64(uncached)
	return best
}
