package routing

import (
	"math"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/trace"
)

// decodeTime is how long a request is assumed to stay open after its first token.
const decodeTime = 5 * time.Second

// The settings of cache_aware that did best in routerbench.
const (
	balanceAbsThreshold = 8
	balanceRelThreshold = 1.5
	cacheThreshold      = 0.1
)

// treeSize is how much cache_aware remembers for each server by default: 2^26 characters, of which a token takes 8.
var treeSize = CacheSize{Capacity: 1 << 23, Watermark: 1}

// vllmRouter models two policies of vllm-router 0.1.17. Each replica counts only the requests that it has sent itself.
type vllmRouter struct {
	open [][]backlog // by replica and server
	last *backlog    // that received the latest request
}

// backlog is the requests that one replica has open on one server.
type backlog struct {
	prefilling, decoding []openRequest // in the order of their first tokens
	tokens               int64         // of those that are prefilling
}

type openRequest struct {
	firstToken time.Duration
	tokens     int32 // that the router expected to be uncached
}

func newVLLMRouter(s Scenario) *vllmRouter {
	k := &vllmRouter{open: make([][]backlog, s.Routers)}
	for replica := range k.open {
		k.open[replica] = make([]backlog, s.Servers)
	}
	return k
}

// kvAware multiplies each server's prefill work by its open requests, with full credit for L1 and L2. It returns the
// cheapest server, or a random one of several. The caller must call started next.
func (k *vllmRouter) kvAware(request *trace.Request, servers []int, cached []int32, random *rand.Rand) (best int) {
	open := k.open[random.IntN(len(k.open))]
	bestCost := math.Inf(1)
	ties := 0
	for _, server := range servers {
		b := &open[server]
		b.advance(request.Arrival)
		work := b.tokens + int64(max(request.Length-cached[server], 1))
		cost := float64(work) * float64(b.requests()+1)
		if cost < bestCost {
			bestCost = cost
			ties = 0
		}
		if cost == bestCost {
			ties++
			if random.IntN(ties) == 0 {
				best = server
			}
		}
	}
	k.last = &open[best]
	return best
}

// cacheAware returns the least busy of the servers to which a replica has sent the longest prefix of a prompt. If that
// prefix is short or the load is uneven, it considers all servers. The caller must call started next.
func (k *vllmRouter) cacheAware(request *trace.Request, replica int, servers []int, sent []int32) int {
	open := k.open[replica]
	least := math.MaxInt
	most := 0
	var longest int32
	for _, server := range servers {
		open[server].advance(request.Arrival)
		least = min(least, open[server].requests())
		most = max(most, open[server].requests())
		longest = max(longest, sent[server])
	}
	isUneven := most-least > balanceAbsThreshold && float64(most) > balanceRelThreshold*float64(least)
	if isUneven || float64(longest) <= cacheThreshold*float64(request.Length) {
		longest = 0
	}
	best := -1
	for _, server := range servers {
		if sent[server] >= longest && (best < 0 || open[server].requests() < open[best].requests()) {
			best = server
		}
	}
	k.last = &open[best]
	return best
}

// started records when the request that was just routed will have its first token.
func (k *vllmRouter) started(r openRequest) {
	b := k.last
	at := len(k.last.prefilling)
	for at > 0 && b.prefilling[at-1].firstToken > r.firstToken {
		at--
	}
	b.prefilling = slices.Insert(b.prefilling, at, r)
	b.tokens += int64(r.tokens)
}

func (b *backlog) requests() int { return len(b.prefilling) + len(b.decoding) }

func (b *backlog) advance(now time.Duration) {
	for len(b.prefilling) > 0 && b.prefilling[0].firstToken <= now {
		b.tokens -= int64(b.prefilling[0].tokens)
		b.decoding = append(b.decoding, b.prefilling[0])
		b.prefilling = b.prefilling[1:]
	}
	for len(b.decoding) > 0 && b.decoding[0].firstToken+decodeTime <= now {
		b.decoding = b.decoding[1:]
	}
}
