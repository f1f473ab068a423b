package mpfsm

import (
	"iter"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// blockPinObjects is the kind of the snapshot blocks that hold a directory.PinState.
const blockPinObjects = 8

// pinBlock is the first byte of a block, and says which part of the state follows. Scopes precede their uses.
type pinBlock uint8

const (
	pinBlockHistory pinBlock = 1 + iota
	pinBlockUpload
	pinBlockScopes
	pinBlockObjects
	pinBlockChunks
	pinBlockLevel5 // has no content, and comes first if it exists
)

const (
	// pinBlockBytes is the amount of hashes and token IDs after which a block of objects ends.
	pinBlockBytes = 256 << 10
	// maxPinCount bounds the count of a chunk in a snapshot, so that the sum over all objects cannot overflow.
	maxPinCount = 1 << 40
)

var pinSection = optionalSection{kind: blockPinObjects, blocks: pinBlocks, read: readPinBlock}

func pinBlocks(w *directory.FullState) iter.Seq[func(*codec.Fields)] {
	s := &w.PinObjects
	c := &pinCodec{level5: s.Level5, positions: make(map[*directory.PinScope]uint64, len(s.Scopes))}
	for i, scope := range s.Scopes {
		c.positions[scope] = uint64(i)
	}
	var blocks []func(*codec.Fields)
	add := func(kind pinBlock, part directory.PinState) {
		blocks = append(blocks, func(f *codec.Fields) { c.block(f, kind, &part) })
	}
	if s.Level5 {
		add(pinBlockLevel5, directory.PinState{})
	}
	if s.Revision > 0 {
		add(pinBlockHistory, directory.PinState{Revision: s.Revision, History: s.History})
	}
	for uploads := range slices.Chunk(s.Uploads, 1) {
		add(pinBlockUpload, directory.PinState{Uploads: uploads})
	}
	for scopes := range slices.Chunk(s.Scopes, perBlock) {
		add(pinBlockScopes, directory.PinState{Scopes: scopes})
	}
	var first, size int
	for i, o := range s.Objects {
		size += len(o.Hashes)
		if o.Source != nil {
			size += len(o.Source.Tokens)
		}
		if size >= pinBlockBytes || i+1-first == perBlock || i+1 == len(s.Objects) {
			add(pinBlockObjects, directory.PinState{Objects: s.Objects[first : i+1]})
			first = i + 1
			size = 0
		}
	}
	for pinned := range slices.Chunk(s.Chunks, perBlock) {
		add(pinBlockChunks, directory.PinState{Chunks: pinned})
	}
	return slices.Values(blocks)
}

func readPinBlock(f *codec.Fields, w *directory.FullState) {
	c := pinCodec{level5: w.PinObjects.Level5, scopes: w.PinObjects.Scopes}
	c.block(f, 0, &w.PinObjects)
}

// pinCodec writes and reads the blocks. Objects and chunks refer to a scope by its position, so that the model, salt
// and tags are stored once.
type pinCodec struct {
	level5    bool                           // leases have weights
	positions map[*directory.PinScope]uint64 // for writing
	scopes    []*directory.PinScope          // for reading
}

// block writes one part of s, or reads a block of any kind and adds it to s.
func (c *pinCodec) block(f *codec.Fields, kind pinBlock, s *directory.PinState) {
	smallEnum(f, "part of the pin state", pinBlockLevel5, &kind)
	switch kind {
	case pinBlockLevel5:
		s.Level5 = true
	case pinBlockHistory:
		f.Uint(&s.Revision)
		codec.List(f, "pin records", 17, &s.History, func(r *directory.PinRecord) {
			f.Array16(&r.Key)
			pinStatus(f, &r.Status)
		})
	case pinBlockUpload:
		codec.List(f, "uploads", 11, &s.Uploads, func(u *directory.PinUpload) { uploadFields(f, u) })
	case pinBlockScopes:
		codec.List(f, "scopes", 4, &s.Scopes, func(scope **directory.PinScope) {
			if f.In != nil {
				*scope = new(directory.PinScope)
			}
			pinScope(f, *scope)
		})
	case pinBlockObjects:
		codec.List(f, "pin objects", 24, &s.Objects, func(o *directory.PinObject) { c.object(f, o) })
	case pinBlockChunks:
		codec.List(f, "pinned chunks", 3, &s.Chunks, func(chunk *directory.PinnedChunk) {
			c.scope(f, &chunk.Scope)
			f.String("hash", chunks.MaxHash, &chunk.Hash)
			f.Count("leased bytes", &chunk.LeasedBytes)
		})
	}
}

func (c *pinCodec) scope(f *codec.Fields, scope **directory.PinScope) {
	if f.In == nil {
		f.Out = codec.AppendUint(f.Out, c.positions[*scope])
		return
	}
	if i := f.In.Index("scope", len(c.scopes)); f.In.Err == nil {
		*scope = c.scopes[i]
	}
}

func (c *pinCodec) object(f *codec.Fields, o *directory.PinObject) {
	f.String("pin ID", directory.MaxPinID, &o.ID)
	smallEnum(f, "pin kind", directory.PinNamed, &o.Kind)
	c.scope(f, &o.Scope)
	f.Array16((*[16]byte)(&o.Prompt))
	f.Uint(&o.Created, &o.Updated)
	pinTTL(f, &o.Until, &o.Renew)
	f.Small("bytes in a hash", chunks.MaxHash, &o.Width)
	f.Bytes("hashes", directory.MaxPinBytes, &o.Hashes)
	requireHashes(f, int64(len(o.Hashes)), o.Width)
	if o.Kind == directory.PinCounted {
		codec.List(f, "pin counts", 1, &o.Counts, func(count *int64) {
			f.Count("pin count", count)
			f.Require(*count <= maxPinCount, "pin count %d", *count)
		})
		f.Require(len(o.Counts)*o.Width == len(o.Hashes) && o.Until == 0, "invalid counted pin %q", o.ID)
	}
	if c.level5 && o.Until != 0 {
		codec.List(f, "weights", 2, &o.Weights, func(run *directory.WeightRun) { f.Int(&run.Chunks, &run.Bytes) })
	}

	hasSource, hasTime := o.Source != nil, o.CreatedAt != 0
	f.Flags(&hasSource, &o.ExactTags, &hasTime)
	f.Require(!o.ExactTags || o.Kind == directory.PinCounted, "pin %q has exact tags but is not counted", o.ID)
	if hasTime {
		pinTime(f, &o.CreatedAt)
	}
	if !hasSource {
		return
	}
	if f.In != nil {
		o.Source = new(directory.PinSource)
	}
	f.Int(&o.Source.ChunkSize)
	f.Require(o.Source.ChunkSize > 0, "chunk size %d", o.Source.ChunkSize)
	f.Name("hash algorithm", &o.Source.Algorithm)
	f.Bytes("token IDs", directory.MaxPinBytes, &o.Source.Tokens)
}
