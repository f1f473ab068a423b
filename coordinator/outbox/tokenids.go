package outbox

import (
	"hash/maphash"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/l2/l2type"
	"github.com/kvctrl/kvctrl/internal/syncutil/clustertime"
)

// minGenerationAge is the minimum time between two rotations of the directory's token ID generations, below format
// level 4. Token IDs that overflow the current generation before then are dropped, because they would only displace
// token IDs that no client has had time to use.
const minGenerationAge = 5 * time.Second

// TokenIDFilter returns a function that reports whether to decode a chunk's token IDs from a request body. It returns
// nil if no token IDs should be decoded at present. Token IDs are optional and much larger than their cache events, so
// the outbox sheds them first when the queue grows.
func (o *Outbox) TokenIDFilter() func(hash []byte) bool {
	if o.opts.TokenMemory <= 0 || !o.hasRoomForTokenIDs() {
		return nil
	}
	needed := func(hash []byte) bool { return !o.directory.InCurrentGeneration(hash) }
	if o.directory.KnowsLevel4() {
		needed = o.directory.Prefixes().Needs
	}
	// An MP server reports a chunk once per tier. A collision of the random 64-bit sums is negligible.
	seen := map[uint64]bool{}
	seed := maphash.MakeSeed()
	return func(hash []byte) bool {
		sum := maphash.Bytes(seed, hash)
		if seen[sum] || !needed(hash) {
			return false
		}
		seen[sum] = true
		return true
	}
}

// hasRoomForTokenIDs reports whether the queue has capacity for more token IDs. Below format level 4, the directory's
// current generation must have capacity too.
func (o *Outbox) hasRoomForTokenIDs() bool {
	queued := o.Stats().Bytes
	if o.directory.KnowsLevel4() {
		return queued <= o.opts.MaxBytes/2
	}
	_, bytes := o.directory.CurrentGeneration()
	return queued <= o.opts.MaxBytes/8 && (!o.tooEarlyToRotate() || bytes+queued < o.opts.TokenMemory/2)
}

// tooEarlyToRotate reports whether the current generation of token IDs is younger than minGenerationAge.
func (o *Outbox) tooEarlyToRotate() bool {
	generation, _ := o.directory.CurrentGeneration()
	o.mu.Lock()
	defer o.mu.Unlock()
	if generation != o.generation {
		o.generation = generation
		o.generationStart = time.Now()
	}
	return time.Since(o.generationStart) < minGenerationAge
}

// encode returns the log entry that contains the parts and their source positions.
func (o *Outbox) encode(parts []*part) []byte {
	batches := make([]directory.Batch, len(parts))
	nextOffsets := map[string]int64{}
	for i, p := range parts {
		batches[i] = p.Batch
		batches[i].Volatile = p.Tier == chunks.L2 && l2type.Of(p.Backend).Restart == l2type.Volatile
		for _, read := range p.positions {
			nextOffsets[read.Source] = read.Next
		}
	}
	var read []directory.Position
	for source, next := range nextOffsets {
		read = append(read, directory.Position{Source: source, Next: next})
	}
	memory := o.opts.TokenMemory
	if o.tooEarlyToRotate() {
		memory = 0
	}
	clock := clustertime.Of(o.opts.Log)
	now := clock.NotBeforeWall(clock.Now()) // Lease renewals and idle times count from it.
	return coordinator.EncodeReportsAt(o.opts.Directory, now, memory, batches, read...)
}
