package publish

import (
	"encoding/binary"
	"encoding/hex"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/kvevents"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
	"github.com/kvctrl/kvctrl/internal/routers/publish/tree"
)

// blocksFrom returns one block of 16 consecutive token IDs for each given first ID.
func blocksFrom(firstIDs ...int) routers.PackedTokens {
	var packed []byte
	for _, first := range firstIDs {
		for i := range 16 {
			packed = binary.LittleEndian.AppendUint16(packed, uint16(first+i))
		}
	}
	return routers.PackedTokens{Packed: packed, Width: 2}
}

// The expected hashes come from vLLM 0.21, which hashes (parent, tokens, None) with pickle and SHA-256. The test
// reports a chunk before its parent, and also checks the hashes in removals.
func TestEngineBlockHasher_MatchesVLLM(t *testing.T) {
	for hash, want := range map[string][]uint64{
		"sha256@seed=0": {0x6ec84ae048faaaa6, 0x8c71cecd769ffbbc, 0x45e8c8dadd640144},
		"sha256":        {0x2d45fcb51d434798, 0x435fe329df9b8302, 0xad2fc86c1128adf0},
	} {
		m, err := podmap.Parse([]byte("vllm_hash: " + hash))
		if err != nil {
			t.Fatal(err)
		}
		source := newFakeSource()
		tr := tree.NewLazy(m.BlockSize, engineBlockHasher(m), source.TokenIDs)
		v := tree.NewMultiNodeView([]string{"s"}, routers.CPU, false)
		tr.Open(v)

		// The prompt has three blocks: two in its first chunk, and one in its second.
		copies := []routers.Copy{{Server: "s", Tiers: routers.CPU}}
		first := routers.Chunk{
			Model: "m", Hash: "1", Tokens: blocksFrom(0, 16000), Copies: copies,
		}
		second := routers.Chunk{
			Model: "m", Hash: "2", Parent: "1", Tokens: blocksFrom(32000), Copies: copies,
		}
		source.update(first, second)
		// The tree must load the second chunk's token IDs from the source.
		second.Tokens = routers.PackedTokens{}
		second.NumTokens = 16
		tr.Update([]routers.Chunk{second, first})

		const maxTokens = 1000
		items, position := v.Read(0, true, maxTokens, nil)
		var got []uint64
		for _, e := range new(eventBuilder).updateEvents(items, m.BlockSize) {
			if e.Kind != kvevents.Stored {
				continue
			}
			isSecondChunk := len(got) > 0
			lastOfFirstChunk := want[1]
			if e.HasParent != isSecondChunk || (isSecondChunk && e.Parent != lastOfFirstChunk) {
				t.Errorf("%s: got parent %x for blocks %x, want the preceding block", hash, e.Parent, e.Hashes)
			}
			got = append(got, e.Hashes...)
		}
		if !slices.Equal(got, want) {
			t.Errorf("%s: got blocks %x, want %x", hash, got, want)
		}

		// Removing the first chunk removes all three blocks.
		first.Copies = nil
		tr.Update([]routers.Chunk{first})
		items, _ = v.Read(position, false, maxTokens, nil)
		got = nil
		for _, e := range new(eventBuilder).updateEvents(items, m.BlockSize) {
			got = append(got, e.Hashes...)
		}
		slices.Sort(got)
		slices.Sort(want)
		if !slices.Equal(got, want) {
			t.Errorf("%s: got removals %x, want %x", hash, got, want)
		}
	}
}

// The expected hashes are vLLM's sha256_cbor of the tokens 0 to 255 in blocks of 128, with PYTHONHASHSEED=0.
func TestDigests_ReachOnlyInboundRouters(t *testing.T) {
	const (
		firstHash  = "41b04e727e2efe6a5e35a707a47e3e11872b3215e1056d068d9bde11d7e22ce7"
		secondHash = "ad8f0385e9091ed10027f18191a8d1e7935ed4a2bf1768f047380def604d3987"
	)
	parsed, err := podmap.Parse([]byte("{form: digests, vllm_hash: sha256_cbor@seed=0, block_size: 128}"))
	if err != nil {
		t.Fatal(err)
	}
	m := mapWithPort("")
	m.Form, m.EngineHash, m.BlockSize = parsed.Form, parsed.EngineHash, parsed.BlockSize
	tokens := make([]byte, 256)
	for i := range tokens {
		tokens[i] = byte(i)
	}
	first, second := chunk("a", 0, on("s1", routers.CPU)), chunk("a", 1, on("s1", routers.CPU))
	first.Tokens.Packed, second.Tokens.Packed = tokens[:128], tokens[128:]
	salted := first
	salted.Salt = "alice"
	source := newFakeSource()
	source.update(first, second, salted)

	llmd, endpoint := bindRouter(t, "")
	llmd.blockSize = m.BlockSize
	o := Options{Source: source, Map: newFakeMap(m), Connect: []string{endpoint}}
	nextPorts := watchPorts(&o)
	awaitPublished(t, startLeader(t, o), 6) // three chunks, for each kind of connection
	all := []routers.Chunk{first, second, salted}
	llmd.await(chunksByTopic{topic("p1:80"): all, topic("p2:80"): all})

	port, _ := nextPorts()
	router := connectRouter(t, port)
	// next returns the events of the next message, after the proof of the hash function.
	next := func() ([]kvevents.Event, string) {
		frames, err := router.socket.RecvMessageBytes(0)
		var b kvevents.Batch
		if err != nil || b.Read(frames[2]) != nil || b.Lost > 0 || len(b.Events) < 3 {
			t.Fatalf("got frames %q and error %v, want a proof and other events", frames, err)
		}
		if stored, removed := b.Events[0], b.Events[1]; stored.Kind != kvevents.Stored || stored.HasParent ||
			removed.Kind != kvevents.Removed || stored.Medium != "GPU" || removed.Medium != "GPU" ||
			len(stored.Hashes) != 1 || !slices.Equal(stored.Hashes, removed.Hashes) {
			t.Errorf("got %+v and %+v, want the store and the removal of one GPU block", stored, removed)
		}
		return b.Events[2:], hex.EncodeToString(frames[2])
	}
	field := func(name, value string) string { return hex.EncodeToString([]byte(name)) + value }
	events, payload := next()
	stores := slices.DeleteFunc(events, func(e kvevents.Event) bool { return e.Kind != kvevents.Stored })
	if len(stores) != 2 || stores[1].Attention != "full_attention" {
		t.Errorf("got stores %+v, want the two unsalted chunks, with full attention", stores)
	}
	for _, want := range []string{field("block_hashes", "91c420"+firstHash), field("block_hashes", "91c420"+secondHash),
		field("parent_block_hash", "c420"+firstHash), field("BlockStored\xa9group_idx", "00")} {
		if !strings.Contains(payload, want) {
			t.Errorf("got the message %s, want %s in it", payload, want)
		}
	}

	second.Copies = nil
	source.update(second)
	_, payload = next()
	if want := field("BlockRemoved\xa9group_idx\x00\xacblock_hashes", "91c420"+secondHash); !strings.Contains(payload, want) {
		t.Errorf("got the message %s, want %s in it", payload, want)
	}
}
