package publish

import (
	"math/bits"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/kvevents"
	"github.com/kvctrl/kvctrl/internal/routers/publish/tree"
)

const (
	// maxBatchTokens is the approximate number of token IDs in a full batch, which encodes to 200 to 330 kB.
	maxBatchTokens = 1 << 16
	// maxMessageEvents is vllm-router's limit. It drops a longer message, and so all descendants of its chunks.
	maxMessageEvents = 4096
	// maxCachedBatches and maxCachedTokens bound the batch cache. The cache can be small because streams that
	// share a batch request it at about the same time.
	maxCachedBatches = 64
	maxCachedTokens  = 8 * maxBatchTokens
)

// batchKey identifies the events that a stream needs next.
type batchKey struct {
	group *podGroup
	from  uint64 // position in the group's view
	mode  streamMode
}

// batch holds the events of a pod group between two positions. All streams with the same batchKey share it.
type batch struct {
	batchKey
	next       uint64 // the position after this batch
	reachedEnd bool   // next was the end of the view when the batch was read
	numTokens  int
	refs       atomic.Int32 // the cache and the sessions that use the batch; see release

	encodeOnce    sync.Once
	items         []tree.Item // released by encode
	messages      []message
	numUnreadable int // chunks that were omitted because their token IDs could not be loaded
}

// message is one encoded KV event batch. All of its events belong to one model.
type message struct {
	model string // the model name in requests
	// scoped is set for chunks with a cache salt or a LoRA adapter. A router that ignores those fields would
	// attribute such chunks to the base model or to other tenants.
	scoped    bool
	numEvents int
	payload   []byte
}

// batchCache holds recently read batches, so that a batch is loaded and encoded once for all pods and routers.
//
// Concurrency: guarded by Publisher.mu.
type batchCache struct {
	batches   []*batch // oldest first
	numTokens int
}

// get returns the batch for a key, and reads it from the view if it is not cached. The caller must release the batch.
func (c *batchCache) get(key batchKey) *batch {
	view := key.group.view
	for _, b := range c.batches {
		// A cached batch may store chunks that were removed since. It is valid only while the view still has
		// all later changes, which the stream sends next.
		if b.batchKey == key && b.next >= view.TruncatedAt() {
			b.refs.Add(1)
			return b
		}
	}
	b := &batch{batchKey: key}
	b.refs.Add(1)
	b.items, b.next = view.Read(key.from, key.mode != modeDelta, maxBatchTokens, nil)
	b.reachedEnd = b.next == view.End()
	if b.next == key.from {
		return b // caching an empty batch would hide later changes
	}
	for i := range b.items {
		if b.items[i].Stored != 0 {
			b.numTokens += b.items[i].Blocks * key.group.blockSize
		}
	}
	b.refs.Add(1)
	c.batches = append(c.batches, b)
	c.numTokens += b.numTokens
	for len(c.batches) > maxCachedBatches || c.numTokens > maxCachedTokens {
		c.numTokens -= c.batches[0].numTokens
		c.batches[0].release()
		c.batches = slices.Delete(c.batches, 0, 1)
	}
	return b
}

// payloadPools holds unused payload buffers. The capacity of those in pool i is at least 1<<i bytes.
var payloadPools [bits.UintSize]sync.Pool

// newPayload returns an empty buffer with a capacity of at least size bytes.
func newPayload(size int) []byte {
	class := bits.Len(uint(size))
	if pooled, ok := payloadPools[class].Get().(*[]byte); ok {
		return (*pooled)[:0]
	}
	return make([]byte, 0, 1<<class)
}

// release drops a reference to the batch. After the last one, other batches reuse the memory of the payloads.
func (b *batch) release() {
	if b.refs.Add(-1) > 0 {
		return
	}
	for i := range b.messages {
		payload := b.messages[i].payload
		payloadPools[bits.Len(uint(cap(payload)))-1].Put(&payload)
	}
	b.messages = nil
}

// encode loads the token IDs and fills b.messages. Only the first call has an effect. It may read from disk,
// so the caller must not hold Publisher.mu.
func (b *batch) encode(load tree.TokenLoader) {
	b.encodeOnce.Do(func() {
		if b.mode != modeRetract {
			b.loadTokens(load)
		}
		for remaining := b.items; len(remaining) > 0; {
			var items []tree.Item
			items, remaining = splitByModel(remaining)
			_, adapter := routers.SplitLoRATag(items[0].Model)
			for _, model := range b.group.requestModels(items[0].Model) {
				b.encodeMessage(items, model, adapter != "")
			}
		}
		b.items = nil
	})
}

// loadTokens fills in the token IDs of the stored items. If they cannot be loaded, the item's store event is
// omitted, and so are those of its descendants in the batch.
func (b *batch) loadTokens(load tree.TokenLoader) {
	omitted := map[routers.ChunkID]bool{}
	for i := range b.items {
		item := &b.items[i]
		if item.Stored == 0 || item.Tokens.Len() > 0 || len(b.group.requestModels(item.Model)) == 0 {
			continue
		}
		id := routers.ChunkID{Model: item.Model, Salt: item.Salt, Hash: item.Hash}
		if !omitted[routers.ChunkID{Model: item.Model, Salt: item.Salt, Hash: item.Parent}] {
			item.Tokens, _ = load(id)
		}
		if item.Tokens.Len() != item.Blocks*b.group.blockSize {
			item.Stored = 0
			omitted[id] = true
		}
	}
	b.numUnreadable = len(omitted)
}

// splitByModel separates the items that can share a message with the first item from the others. It
// preserves their order and reuses the slice.
func splitByModel(items []tree.Item) (same, others []tree.Item) {
	model := items[0].Model
	salted := items[0].Salt != ""
	same = items[:0]
	for _, item := range items {
		if item.Model == model && (item.Salt != "") == salted {
			same = append(same, item)
		} else {
			others = append(others, item)
		}
	}
	return same, others
}

// encodeMessage appends the messages for items of one model that are all salted or all unsalted. It renames the
// items to model, which is their name in requests.
func (b *batch) encodeMessage(items []tree.Item, model string, isAdapter bool) {
	for i := range items {
		items[i].Model = model
		// llm-d has one table of block hashes for all models, and vLLM's hashes do not cover the model.
		// Outbound connections therefore always use derived block hashes.
		if b.group.bestTierOnly {
			items[i].Names = nil
			items[i].ParentNames = nil
		}
	}
	builder := eventBuilderPool.Get().(*eventBuilder)
	defer eventBuilderPool.Put(builder)
	var events []kvevents.Event
	if b.mode == modeRetract {
		events = builder.retractionEvents(items)
	} else {
		events = builder.updateEvents(items, b.group.blockSize)
	}
	timestamp := float64(time.Now().UnixMicro()) / 1e6
	for events := range slices.Chunk(events, maxMessageEvents) {
		b.messages = append(b.messages, message{
			model: model, scoped: items[0].Salt != "" || isAdapter, numEvents: len(events),
			payload: kvevents.AppendBatch(newPayload(estimateSize(events)), timestamp, events, b.group.form),
		})
	}
}

// estimateSize returns roughly how many bytes the encoded events take.
func estimateSize(events []kvevents.Event) (size int) {
	const bytesPerEvent, bytesPerHash, bytesPerToken = 128, 9, 5
	for i := range events {
		size += bytesPerEvent + bytesPerHash*len(events[i].Hashes) + bytesPerToken*len(events[i].Tokens)
	}
	return size
}
