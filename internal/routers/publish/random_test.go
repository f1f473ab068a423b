package publish

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// randomFleet generates random pod maps and chunk placements.
type randomFleet struct {
	*rand.Rand
	ports  []string // the addresses of the inbound routers
	m      *podmap.Map
	copies map[string][]routers.Copy // by prompt, each of one chunk
}

var serverIDs = []string{"s0", "s1", "s2"}

// The tiers that the pod map may allow for a server, where 0 allows all, and the tiers in which a server may hold a
// chunk, where 0 means that it has no copy.
var (
	allowedTierChoices = []routers.Tiers{0, routers.CPU, routers.Disk}
	heldTierChoices    = []routers.Tiers{0, routers.CPU, routers.Disk, routers.CPU | routers.Disk}
)

// nextMap assigns up to four pods to random servers. About half of the pods get a port, while ports are left.
func (g *randomFleet) nextMap() *podmap.Map {
	g.m = mapOf(map[string][]string{"s0": nil, "s1": nil, "s2": nil})
	unusedPorts := g.Perm(len(g.ports)) // indexes in g.ports
	for i := range 4 {
		id := serverIDs[g.IntN(len(serverIDs))]
		pod := podmap.Pod{Address: fmt.Sprintf("p%d:80", i)}
		if len(unusedPorts) > 0 && g.IntN(2) == 0 {
			pod.Events = g.ports[unusedPorts[0]]
			unusedPorts = unusedPorts[1:]
		}
		server := g.m.Servers[id]
		server.Tiers = allowedTierChoices[g.IntN(len(allowedTierChoices))]
		if g.IntN(5) > 0 { // One pod in five is left out of the map.
			server.Pods = append(server.Pods, pod)
		}
		g.m.Servers[id] = server
	}
	return g.m
}

// nextUpdate gives one prompt new copies.
func (g *randomFleet) nextUpdate() routers.Chunk {
	prompt := fmt.Sprintf("prompt%d-", g.IntN(8))
	g.copies[prompt] = nil
	for _, s := range serverIDs {
		if tiers := heldTierChoices[g.IntN(len(heldTierChoices))]; tiers != 0 {
			g.copies[prompt] = append(g.copies[prompt], on(s, tiers))
		}
	}
	return chunk(prompt, 0, g.copies[prompt]...)
}

// forEachPublished calls visit for each pod and each chunk that the pod can load. The chunk has one copy, which is on
// the pod's server and in the tiers that the pod map allows.
func (g *randomFleet) forEachPublished(visit func(podmap.Pod, routers.Chunk)) {
	for prompt, copies := range g.copies {
		for _, c := range copies {
			server := g.m.Servers[c.Server]
			if server.Tiers != 0 {
				c.Tiers &= server.Tiers
			}
			if c.Tiers == 0 {
				continue
			}
			for _, pod := range server.Pods {
				visit(pod, chunk(prompt, 0, c))
			}
		}
	}
}

// wantOutbound returns the expected index of the outbound router, which has one topic for each pod.
func (g *randomFleet) wantOutbound() chunksByTopic {
	want := chunksByTopic{}
	g.forEachPublished(func(pod podmap.Pod, c routers.Chunk) {
		name := topic(pod.Address)
		want[name] = append(want[name], c)
	})
	return want
}

// wantInbound returns the expected index of the router that connects to a pod's port. Its topic is empty.
func (g *randomFleet) wantInbound(port string) chunksByTopic {
	want := chunksByTopic{}
	g.forEachPublished(func(pod podmap.Pod, c routers.Chunk) {
		if pod.Events == port {
			want[""] = append(want[""], c)
		}
	})
	return want
}

// freeAddress returns an address that no other socket takes while it is closed.
func freeAddress(t *testing.T) string {
	return fmt.Sprint("tcp://127.0.0.1:", testutil.FreePorts(t, 1))
}

func TestPublisher_RoutersConvergeAfterRandomChangesAndDisconnects(t *testing.T) {
	for seed := range uint64(4) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			g := &randomFleet{Rand: rand.New(rand.NewPCG(seed, 1)), copies: map[string][]routers.Copy{}}
			var inbound []*fakeRouter
			for range 2 {
				address := freeAddress(t)
				g.ports = append(g.ports, address)
				inbound = append(inbound, connectRouter(t, address))
			}
			source, m := newFakeSource(), newFakeMap(g.nextMap())
			outbound, address := bindRouter(t, freeAddress(t))
			startLeader(t, Options{Source: source, Map: m, Connect: []string{address}})
			for range 10 {
				for range g.IntN(12) {
					switch g.IntN(8) {
					case 0, 1:
						m.set(g.nextMap())
					case 2: // the router reconnects and keeps its index
						known := outbound.index
						outbound.close()
						outbound, _ = bindRouter(t, address)
						outbound.index = known
					case 3:
						time.Sleep(time.Duration(g.IntN(50)) * time.Millisecond)
					default:
						source.update(g.nextUpdate())
					}
				}
				outbound.await(g.wantOutbound())
				for i, r := range inbound {
					r.await(g.wantInbound(g.ports[i]))
				}
			}
		})
	}
}
