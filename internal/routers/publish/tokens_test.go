package publish

import (
	"fmt"
	"testing"

	"github.com/kvctrl/kvctrl/internal/routers"
)

func TestTokenIDs_LoadedOnlyForConnectedRouters(t *testing.T) {
	t.Parallel()
	source := newFakeSource()
	a0, a1 := chunk("a", 0, on("s1", routers.CPU)), chunk("a", 1, on("s1", routers.CPU))
	source.update(a0, a1)
	o := Options{Source: source, Map: newFakeMap(mapWithPort(""))}
	nextPorts := watchPorts(&o)
	p := startLeader(t, o)
	address, _ := nextPorts()
	awaitPublished(t, p, 2)
	source.mu.Lock()
	if source.numLoads != 0 {
		t.Errorf("got %d loads of token IDs without a router, want 0", source.numLoads)
	}
	source.mu.Unlock()
	connectRouter(t, address).await(chunksByTopic{"": {a0, a1}})
}

func TestTokenIDs_UnreadableChunkIsOmittedWithItsDescendants(t *testing.T) {
	t.Parallel()
	source := newFakeSource()
	cpu := on("s1", routers.CPU)
	a0, a1, a2, b0 := chunk("a", 0, cpu), chunk("a", 1, cpu), chunk("a", 2, cpu), chunk("b", 0, cpu)
	source.update(a0, a1, a2)
	delete(source.tokens, a1.ChunkID)
	r, address := bindRouter(t, "")
	p := startLeader(t, Options{Source: source, Map: newFakeMap(mapOf(map[string][]string{"s1": {"p1:80"}})),
		Connect: []string{address}})
	r.await(chunksByTopic{topic("p1:80"): {a0}})
	source.update(b0)
	r.await(chunksByTopic{topic("p1:80"): {a0, b0}})
	if got := p.Status().Unreadable; got != 2 {
		t.Errorf("got %d unreadable chunks, want 2", got)
	}

	source.update(a1) // restores the token IDs
	p.expire()
	p.Resync("p1:80")
	r.await(chunksByTopic{topic("p1:80"): {a0, a1, a2, b0}})
}

func TestBatchCache_StaysBoundedDuringFullResync(t *testing.T) {
	t.Parallel()
	const chunkSize = 4096
	source := newFakeSource()
	text := routers.PackedTokens{Packed: make([]byte, chunkSize), Width: 1}
	var chunks []routers.Chunk
	for i := range 3 * maxCachedTokens / chunkSize {
		c := chunk(fmt.Sprint("prompt", i, "-"), 0, on("s1", routers.CPU))
		c.Tokens = text
		chunks = append(chunks, c)
	}
	source.update(chunks...)
	r, address := bindRouter(t, "")
	m := mapOf(map[string][]string{"s1": {"p1:80"}})
	m.BlockSize, r.blockSize = chunkSize, chunkSize
	p := startLeader(t, Options{Source: source, Map: newFakeMap(m), Connect: []string{address}})
	r.await(chunksByTopic{topic("p1:80"): chunks})
	p.mu.Lock()
	defer p.mu.Unlock()
	if got := p.batches.numTokens; got == 0 || got > maxCachedTokens {
		t.Errorf("got %d cached tokens, want 1 to %d", got, maxCachedTokens)
	}
}
