package lmckpt

import (
	"cmp"
	"context"
	"encoding/binary"
	"encoding/hex"
	"iter"
	"math"
	"slices"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// Options are what a warm start needs. Log, Directory and Logger are required.
type Options struct {
	Log       Log
	Directory *directory.Directory
	Paths
	// Files are those at Paths if they were read before; nil to read them if they are needed.
	Files *Files
	// Deprecated: Level is not needed: the log itself says what it does not take yet.
	Level func() int
	// New: this replica's data directory was empty when it started. Then a few events may be
	// in the log already.
	New bool
	// ChunkSize is that of the files, if the checkpoint does not tell it; 0 if it is unknown.
	ChunkSize int64
	// TokenMemory is how many bytes of token ids the state may keep.
	TokenMemory int64
	Logger      hclog.Logger
}

// Log is the replicated log; *cluster.Node implements it.
type Log interface {
	cluster.Submitter
	Read(ctx context.Context, r cluster.Read) (cluster.Freshness, error)
}

const (
	stepSize = 256 << 10 // bytes of an entry: the state is locked while one is applied
	// fewBatches is up to where the log of a new replica is that of a new cluster.
	fewBatches = 1000
	mostPinned = 100 // times that a key can come out of the files pinned
)

// Start brings the files into the log of an empty cluster, once. Any replica that has them may
// do so, several at the same time, too: each step is applied once. One that was killed goes on
// where it was when it starts again, or leaves that to another.
//
// It returns when that is done, or nothing is to be done, or ctx has ended. The error is that of
// Read.
func Start(ctx context.Context, o Options) error {
	if o.Files == nil && !o.There() {
		return nil
	}
	for range backoff.Between(ctx, 10*time.Millisecond, time.Second) {
		if _, err := o.Log.Read(ctx, cluster.Read{Consistency: cluster.Linearizable}); err == nil {
			break
		}
	}
	if ctx.Err() != nil {
		return nil
	}
	log := o.Logger.With("checkpoint", o.Checkpoint, "metadata", o.Metadata)
	at, begun := o.Directory.WarmPosition()
	switch {
	case at.Next == directory.WarmDone:
		return nil
	case !begun && !o.empty():
		log.Info("LMCache checkpoint import skipped: the cluster already has state")
		return nil
	}
	began := time.Now()
	if o.Files == nil {
		var err error
		if o.Files, err = Read(o.Paths); err != nil {
			return err
		}
	}
	s := &start{
		Options: o, checkpoint: o.Files.checkpoint, log: log,
		source: directory.WarmSource + hex.EncodeToString(o.Files.sum[:8]),
		once:   binary.LittleEndian.Uint64(o.Files.sum[8:]),
	}
	if begun && at.Source != s.source {
		log.Warn("LMCache checkpoint import is incomplete: quotas, pins and chunks may be missing",
			"hint", "the import was started with different files or by another release, and cannot be resumed")
		return nil
	}
	s.run(ctx)
	pinnedKeys, _ := o.Directory.PinUsage()
	switch c, m := s.checkpoint, o.Files.metadata; {
	case s.err == nil && !s.other:
		log.Info("LMCache checkpoint imported", "keys", c.Keys(), "skipped", c.Skipped,
			"servers", len(c.Streams), "quotas", len(m.Quotas), "pins", pinnedKeys,
			"chunk_size", o.Directory.ChunkSize(), "took", time.Since(began).Round(time.Millisecond))
	case s.err == nil:
		log.Warn("LMCache checkpoint import skipped: another replica is importing a different checkpoint")
	case ctx.Err() == nil:
		log.Error("LMCache checkpoint import is incomplete: a Raft log entry was rejected", "error", s.err)
	}
	return nil
}

// empty reports whether the cluster knows nothing of what the files can have, or only what MP
// servers have sent since this replica began. Whoever has set a quota or a pin uses it.
func (o *Options) empty() bool {
	d := o.Directory
	pins, _ := d.Pins("", "", 0, 0)
	return (len(d.Streams()) == 0 || o.New && d.Counts().Applied < fewBatches) && !d.HasQuotas() && pins == 0
}

type start struct {
	Options
	checkpoint *Checkpoint
	log        hclog.Logger
	source     string // names the content of both files
	once       uint64 // the number of the last change of pins
	made       int64  // steps so far
	skipPins   bool   // the pins were hashed with another chunk size than the cluster has
	other      bool   // other files were first
	err        error  // why there is nothing more to be done
}

// run commits all entries. The first step claims the cluster for these files. Then come the pins, which a restart
// repeats without harm.
func (s *start) run(ctx context.Context) {
	s.bind(ctx)
	m := s.Files.metadata
	s.step(ctx, directory.Warm{DefaultQuota: m.DefaultQuota + 1})
	if s.position() <= s.made && !s.skipPins {
		s.pins(ctx, m.Pins)
	}
	quotaSize := func(q *directory.Quota) int { return 16 + len(q.Salt) }
	for some := range pack(slices.Values(m.Quotas), stepSize, quotaSize) {
		s.step(ctx, directory.Warm{Quotas: some})
	}
	for some := range pack(slices.Values(s.checkpoint.Streams), stepSize, coordinator.CursorSize) {
		s.step(ctx, directory.Warm{Cursors: some})
	}
	for some := range Steps(s.checkpoint.Batches(s.TokenMemory/2), stepSize) {
		if s.step(ctx, directory.Warm{Batches: some}); s.ended() {
			return
		}
	}
	s.step(ctx, directory.Warm{Last: true})
}

func (s *start) ended() bool { return s.err != nil || s.other }

// position returns which step is next, as far as this replica knows.
func (s *start) position() int64 {
	at, _ := s.Directory.WarmPosition()
	return at.Next
}

// step commits the next step, unless it was applied before.
func (s *start) step(ctx context.Context, w directory.Warm) {
	w.Source, w.Step = s.source, s.made
	if s.made++; s.position() > w.Step {
		return
	}
	for i := range w.Batches { // after they are cut into steps, which has to be the same at all replicas
		s.Directory.Prepare(&w.Batches[i])
	}
	s.other = commit(ctx, s, coordinator.EncodeWarm(w), coordinator.DecodeWarm) < 0 || s.other
}

// bind makes the chunk size of the files the cluster's. If the cluster has another size, the checkpoint and the pins
// are not imported, because their hashes would match no chunk.
func (s *start) bind(ctx context.Context) {
	size := cmp.Or(s.checkpoint.ChunkSize(), s.ChunkSize)
	if size == 0 {
		return
	}
	bound := commit(ctx, s, coordinator.EncodeBindChunkSize(size), coordinator.DecodeBound)
	if !s.ended() && bound != size && s.checkpoint.Keys() > 0 {
		s.log.Warn("LMCache checkpoint not imported: its chunk size differs from the cluster's",
			"chunk_size", size, "cluster_chunk_size", bound)
		s.checkpoint = &Checkpoint{}
	}
	if pins := len(s.Files.metadata.Pins); !s.ended() && bound != size && pins > 0 {
		s.log.Warn("LMCache pins not imported: their chunk size differs from the cluster's; pin the prompts again",
			"pinned_keys", pins, "chunk_size", size, "cluster_chunk_size", bound)
		s.skipPins = true
	}
}

// pins commits the pins, each as often as it was set.
func (s *start) pins(ctx context.Context, all []directory.Pin) {
	var keys []chunks.Key
	for _, p := range all {
		if f, _ := p.Family(); s.Directory.Takes(&f, 1) {
			keys = append(keys, slices.Repeat([]chunks.Key{p.Key}, int(min(p.Count, mostPinned)))...)
		}
	}
	size := func(k *chunks.Key) int { return 128 + len(k.Model) + len(k.Salt) + len(k.Tags) }
	for some := range pack(slices.Values(keys), stepSize, size) {
		s.once++ // the same numbers after a restart
		commit(ctx, s, coordinator.EncodePins(s.once, some, 1), func(result any) (_ bool, err error) {
			err, _ = result.(error)
			return false, err
		})
	}
}

// commit brings an entry into the log, unless there is nothing more to be done, and returns its result.
func commit[T any](ctx context.Context, s *start, entry []byte, decode func(result any) (T, error)) (v T) {
	if s.ended() {
		return v
	}
	applied, err := cluster.Commit(ctx, func(ctx context.Context) (cluster.Applied, error) {
		return s.Log.Submit(ctx, entry)
	})
	if err == nil {
		v, err = decode(applied.Result)
	}
	s.err = err
	return v
}

// together is how many keys come in the same batches.
const together = 8192

// Batches yields the keys as batches that store them, and count their accesses. Their order is
// the same each time. The contents of chunks come with them as long as they take at most tokens
// bytes, those needed last first.
func (c *Checkpoint) Batches(tokens int64) iter.Seq[directory.Batch] {
	known := c.newest(tokens)
	return func(yield func(directory.Batch) bool) {
		for some := range slices.Chunk(c.keys, together) {
			for _, b := range batches(some, known) {
				if !yield(b) {
					return
				}
			}
		}
	}
}

// newest returns the contents that fit into so many bytes, by hash.
func (c *Checkpoint) newest(tokens int64) map[string]directory.Content {
	kept := make(map[string]directory.Content)
	for _, k := range slices.Backward(c.keys) {
		one, ok := c.contents[string(k.Hash)]
		if _, again := kept[string(k.Hash)]; !ok || again {
			continue
		}
		if tokens -= int64(len(one.Packed)); tokens < 0 {
			break
		}
		kept[string(k.Hash)] = one
	}
	return kept
}

// batches returns one for each holder of keys, and one for their accesses. It takes the contents out of known.
func batches(keys []key, known map[string]directory.Content) (all []directory.Batch) {
	type told struct {
		keys     []chunks.Key
		values   []int64 // sizes, or numbers of accesses
		contents []directory.Content
	}
	var order []chunks.Holder
	stored, accesses := map[chunks.Holder]*told{}, told{}
	for _, k := range keys {
		for _, p := range k.placements {
			t := stored[p.Holder]
			if t == nil {
				t = &told{}
				stored[p.Holder], order = t, append(order, p.Holder)
			}
			t.keys, t.values = append(t.keys, k.Key), append(t.values, max(p.Size, 0))
			if one, ok := known[string(k.Hash)]; ok {
				t.contents = append(t.contents, one)
				delete(known, string(k.Hash))
			}
		}
		if k.accesses > 0 {
			accesses.keys, accesses.values = append(accesses.keys, k.Key), append(accesses.values, k.accesses)
		}
	}
	for _, h := range order {
		b := directory.Batch{Type: directory.Store, Holder: h, Contents: stored[h].contents}
		b.Families, b.Runs = coordinator.Runs(stored[h].keys, stored[h].values)
		all = append(all, b)
	}
	if len(accesses.keys) == 0 {
		return all
	}
	// Accesses in L1 leave the age as it is.
	b := directory.Batch{Type: directory.Access, Holder: chunks.Holder{Tier: chunks.L1}}
	b.Families, b.Runs = coordinator.Runs(accesses.keys, accesses.values)
	for i := range b.Runs {
		b.Runs[i].Times = uint32(min(b.Runs[i].Size, math.MaxUint32))
	}
	return append(all, b)
}

// Steps packs batches into lists of at most about size bytes in an entry.
func Steps(batches iter.Seq[directory.Batch], size int) iter.Seq[[]directory.Batch] {
	parts := func(yield func(directory.Batch) bool) {
		for whole := range batches {
			for _, b := range coordinator.SplitBatch(whole, size) {
				if b.Part, b.More = 0, false; !yield(b) {
					return
				}
			}
		}
	}
	return pack(parts, size, coordinator.EventsSize)
}

// pack makes lists of at most so many bytes.
func pack[T any](all iter.Seq[T], most int, size func(*T) int) iter.Seq[[]T] {
	return func(yield func([]T) bool) {
		var some []T
		left := most
		for one := range all {
			n := size(&one)
			if n > left && len(some) > 0 {
				if !yield(some) {
					return
				}
				some, left = nil, most
			}
			some, left = append(some, one), left-n
		}
		if len(some) > 0 {
			yield(some)
		}
	}
}
