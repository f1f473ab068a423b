package routing

import (
	"math"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/trace"
)

// decodeTime is how long KVAware assumes that a request stays open after its first token.
const decodeTime = 5 * time.Second

// kvAware is the scoring of vllm-router 0.1.17, with full credit for L1 and L2. Each replica multiplies a server's
// prefill work by its open requests, and counts only what it has sent itself.
type kvAware struct {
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

func newKVAware(s Scenario) *kvAware {
	k := &kvAware{open: make([][]backlog, s.Routers)}
	for replica := range k.open {
		k.open[replica] = make([]backlog, s.Servers)
	}
	return k
}

// choose returns the cheapest server, or a random one of several. The caller must call started next.
func (k *kvAware) choose(request *trace.Request, servers []int, cached []int32, random *rand.Rand) (best int) {
	open := k.open[random.IntN(len(k.open))]
	bestCost, ties := math.Inf(1), 0
	for _, server := range servers {
		b := &open[server]
		b.advance(request.Arrival)
		work := b.tokens + int64(max(request.Length-cached[server], 1))
		cost := float64(work) * float64(len(b.prefilling)+len(b.decoding)+1)
		if cost < bestCost {
			bestCost, ties = cost, 0
		}
		if cost == bestCost {
			if ties++; random.IntN(ties) == 0 {
				best = server
			}
		}
	}
	k.last = &open[best]
	return best
}

// started records when the request that was just routed will have its first token.
func (k *kvAware) started(r openRequest) {
	b, at := k.last, len(k.last.prefilling)
	for at > 0 && b.prefilling[at-1].firstToken > r.firstToken {
		at--
	}
	b.prefilling, b.tokens = slices.Insert(b.prefilling, at, r), b.tokens+int64(r.tokens)
}

func (b *backlog) advance(now time.Duration) {
	for len(b.prefilling) > 0 && b.prefilling[0].firstToken <= now {
		b.tokens -= int64(b.prefilling[0].tokens)
		b.decoding, b.prefilling = append(b.decoding, b.prefilling[0]), b.prefilling[1:]
	}
	for len(b.decoding) > 0 && b.decoding[0].firstToken+decodeTime <= now {
		b.decoding = b.decoding[1:]
	}
}
