package publish

import (
	"testing"

	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
)

// The test router counts stores as llm-d does, so a block that is announced twice never matches.
func TestMultiNode_PublishesBlockOnceWhileAllServersHoldIt(t *testing.T) {
	t.Parallel()
	const cpu, disk = routers.CPU, routers.Disk
	indexed := func(servers map[string][]string) *podmap.Map {
		m := mapOf(servers)
		return m.WithServers(m.Servers)
	}
	spanning := indexed(map[string][]string{"s1": {"both:80", "own:80"}, "s2": {"both:80"}})
	a0, a1 := chunk("a", 0, on("s1", cpu), on("s2", cpu)), chunk("a", 1, on("s1", cpu))
	source, podMap := newFakeSource(), newFakeMap(spanning)
	source.update(a0, a1)
	r, address := bindRouter(t, "")
	startLeader(t, Options{Source: source, Map: podMap, Connect: []string{address}})
	r.await(chunksByTopic{topic("both:80"): {a0}, topic("own:80"): {a0, a1}})

	source.update(chunk("a", 1, on("s1", cpu), on("s2", disk))) // The slower tier counts.
	r.await(chunksByTopic{topic("both:80"): {a0, chunk("a", 1, on("", disk))}, topic("own:80"): {a0, a1}})

	source.update(chunk("a", 0, on("s1", cpu))) // The second server evicts the start of the prompt.
	r.await(chunksByTopic{topic("own:80"): {a0, a1}})

	podMap.set(indexed(map[string][]string{"s1": {"both:80", "own:80"}}))
	r.await(chunksByTopic{topic("both:80"): {a0, a1}, topic("own:80"): {a0, a1}})

	podMap.set(spanning)
	r.await(chunksByTopic{topic("own:80"): {a0, a1}})
}

func TestMultiNode_ServesOneEventPort(t *testing.T) {
	t.Parallel()
	m := mapOf(map[string][]string{"s1": {"p:80"}, "s2": {"p:80"}})
	for _, server := range m.Servers {
		server.Pods[0].Events, server.Pods[0].Topic = "tcp://127.0.0.1:0", "kv"
	}
	source := newFakeSource()
	a0 := chunk("a", 0, on("s1", routers.CPU), on("s2", routers.CPU|routers.Disk))
	source.update(chunk("b", 0, on("s1", routers.CPU)), chunk("c", 0, on("s2", routers.CPU)), a0)
	o := Options{Source: source, Map: newFakeMap(m.WithServers(m.Servers))}
	nextPorts := watchPorts(&o)
	startLeader(t, o)
	address, _ := nextPorts()
	connectRouter(t, address).await(chunksByTopic{"kv": {a0}})
}
