package publish

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/routers"
	"github.com/kvctrl/kvctrl/routers/podmap"
)

// randomFleet generates random pod maps and chunk placements.
type randomFleet struct {
	*rand.Rand
	ports  []string
	m      *podmap.Map
	copies map[string][]routers.Copy // by prompt, each of one chunk
}

var serverIDs = []string{"s0", "s1", "s2"}

// nextMap assigns pods to servers, and gives some pods a port.
func (g *randomFleet) nextMap() *podmap.Map {
	g.m = mapOf(map[string][]string{"s0": nil, "s1": nil, "s2": nil})
	ports := g.Perm(len(g.ports))
	for i := range 4 {
		name := serverIDs[g.IntN(len(serverIDs))]
		s, pod := g.m.Servers[name], podmap.Pod{Address: fmt.Sprintf("p%d:80", i)}
		if len(ports) > 0 && g.IntN(2) == 0 {
			pod.Events, ports = g.ports[ports[0]], ports[1:]
		}
		s.Tiers = []routers.Tiers{0, routers.CPU, routers.Disk}[g.IntN(3)]
		if g.IntN(5) > 0 {
			s.Pods = append(s.Pods, pod)
		}
		g.m.Servers[name] = s
	}
	return g.m
}

// nextUpdate gives one prompt new copies.
func (g *randomFleet) nextUpdate() routers.Chunk {
	prompt := fmt.Sprintf("prompt%d-", g.IntN(8))
	g.copies[prompt] = nil
	for _, s := range serverIDs {
		if tiers := routers.Tiers(g.IntN(4)) * routers.CPU; tiers != 0 {
			g.copies[prompt] = append(g.copies[prompt], on(s, tiers))
		}
	}
	return chunk(prompt, 0, g.copies[prompt]...)
}

// want returns the expected index of the router on a port, or of the outbound router if port is "".
func (g *randomFleet) want(port string) chunksByTopic {
	want := chunksByTopic{}
	for prompt, copies := range g.copies {
		for _, c := range copies {
			s := g.m.Servers[c.Server]
			if s.Tiers != 0 {
				c.Tiers &= s.Tiers
			}
			for _, p := range s.Pods {
				name := topic(p.Address)
				if port != "" {
					name = ""
				}
				if c.Tiers != 0 && (port == "" || port == p.Events) {
					want[name] = append(want[name], chunk(prompt, 0, c))
				}
			}
		}
	}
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
				outbound.await(g.want(""))
				for i, r := range inbound {
					r.await(g.want(g.ports[i]))
				}
			}
		})
	}
}
