package mpfsm

import (
	"crypto/sha256"
	"iter"
	"slices"
	"sync"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/prefixstore"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// The plane's snapshot section is a series of blocks. Each block has a kind, a length and a body. Blocks are sorted by
// kind. These are the kinds up to format level 3; optionalSections lists the later ones.
const (
	blockFleet           = 1 // servers, event streams, quotas and repair state; exactly one block
	blockUnappliedCounts = 2 // counts of batches that were not applied; exactly one block
	blockPins            = 3 // pins and leases of individual keys
	blockPreviousTokens  = 4 // token IDs of the previous generation
	blockCurrentTokens   = 5 // token IDs of the current generation
	blockPlacements      = 6 // one page of the placement table; at least one block
	blockKindsEnd        = 7 // the first kind of an optional section

	blockTags = 0x80 // flag in the kind byte: the body is encoded as version2, which can hold tags
	// blockLongStamps is a flag in the kind byte of placements: the body is encoded as version5.
	blockLongStamps = 0x40
)

// optionalSection is a part of the state that format level 4 added. Its blocks follow the placements, are encoded as
// version3, and are covered by the digest. An empty part has no blocks, so a state without any of these parts has the
// snapshot and the digest of level 3.
type optionalSection struct {
	kind byte
	// blocks yields one function for each block of the section. The function writes the block.
	blocks func(w *directory.FullState) iter.Seq[func(*codec.Fields)]
	// read adds the contents of one block to w.
	read func(f *codec.Fields, w *directory.FullState)
}

// optionalSections lists the optional sections in ascending order of their kinds.
var optionalSections = []optionalSection{
	jobsSection,
	pinSection,
	ticketSection,
	restoredSection,
	prefixStoreSection,
	erasureSection,
	disksSection,
	scannedSection,
	layoutSection,
	vanishedSection,
	volatileSection,
	storeIDSection,
}

// captured is a point-in-time view of the state, from which a snapshot or a digest is made.
type captured struct {
	*directory.Captured
	// fullState calls Captured.FullState once.
	fullState func() *directory.FullState
	// prefixes contributes its content as it is when the snapshot is written. It is nil if a companion file has the
	// content.
	prefixes *prefixstore.Store
	// longStamps is true if the cluster has reached format level 5.
	longStamps bool
}

// Capture implements fsm.Plane. It returns nil if the state is empty.
func (p Plane) Capture() fsm.PlaneState {
	c := p.Directory.Capture()
	if c == nil {
		return nil
	}
	longStamps := p.Directory.Level == nil || p.Directory.Level() >= registry.Level5
	return &captured{Captured: c, fullState: sync.OnceValue(c.FullState), prefixes: p.Directory.Prefixes(),
		longStamps: longStamps}
}

// Digest implements fsm.PlaneState.
func (s *captured) Digest() registry.Digest { return digest(s.fullState(), s.Captured.Digest()) }

// digest hashes the replicated state. It omits the counts of batches that were not applied, which duplicates
// change, and the token IDs, which the chunk hashes determine.
func digest(w *directory.FullState, placements chunks.Digest) (d registry.Digest) {
	h := sha256.New()
	f := codec.Fields{}
	fleetFields(&f, w)
	h.Write(f.Out)
	for block := range slices.Chunk(w.Pins, perBlock) {
		f = codec.Fields{Out: f.Out[:0], Version: pinsVersion(block)}
		if f.Version >= version2 {
			f.Out = append(f.Out, blockTags)
		}
		keyPinsFields(&f, &block)
		h.Write(f.Out)
	}
	for _, generation := range [][]directory.ChunkTokens{w.Old, w.Young} {
		b := codec.AppendUint(f.Out[:0], uint64(len(generation)))
		for _, c := range generation {
			b = codec.AppendInt(append(b, c.Hash...), c.Offset)
		}
		h.Write(b)
	}
	h.Write(placements[:])
	for _, section := range optionalSections {
		for write := range section.blocks(w) {
			f = codec.Fields{Out: append(f.Out[:0], section.kind), Version: version3}
			write(&f)
			h.Write(f.Out)
		}
	}
	copy(d[:], h.Sum(nil))
	return d
}

// perBlock is the maximum number of pins, or of chunks with token IDs, in one block.
const perBlock = 1000

// Parts implements fsm.PlaneState. It yields the header and the body of each block. A yielded slice is valid only
// until the next one is yielded.
func (s *captured) Parts() iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		var buffer []byte
		stopped := false
		emit := func(kind byte, version int, write func(f *codec.Fields)) {
			if stopped {
				return
			}
			f := codec.Fields{Out: buffer[:0], Version: version}
			write(&f)
			switch {
			case version == version2:
				kind |= blockTags
			case version == version5 && kind == blockPlacements:
				kind |= blockLongStamps
			}
			buffer = f.Out
			stopped = !yield(codec.AppendUint([]byte{kind}, uint64(len(buffer)))) || !yield(buffer)
		}
		w := s.fullState()
		emit(blockFleet, version1, func(f *codec.Fields) { fleetFields(f, w) })
		emit(blockUnappliedCounts, version1, func(f *codec.Fields) { unappliedCountsFields(f, &w.Stats) })
		for items := range slices.Chunk(w.Pins, perBlock) {
			emit(blockPins, pinsVersion(items), func(f *codec.Fields) { keyPinsFields(f, &items) })
		}
		for i, generation := range [][]directory.ChunkTokens{w.Old, w.Young} {
			for items := range slices.Chunk(generation, perBlock) {
				emit(blockPreviousTokens+byte(i), version1, func(f *codec.Fields) { contentsFields(f, &items) })
			}
		}
		for p := range s.Pages() {
			emit(blockPlacements, s.pageVersion(p), func(f *codec.Fields) { placementPageFields(f, p) })
			if stopped {
				return
			}
		}
		for _, section := range optionalSections {
			for write := range section.blocks(w) {
				emit(section.kind, version3, write)
			}
			if section.kind != blockPrefixStore || !w.PrefixStoreOnly || s.prefixes == nil || stopped {
				continue
			}
			for records := range s.prefixes.Export() {
				if !yield(codec.AppendUint([]byte{blockPrefixes}, uint64(len(records)))) || !yield(records) {
					return
				}
			}
		}
	}
}

// pinsVersion returns the oldest block version that can encode the pins.
func pinsVersion(all []directory.Pin) int {
	if slices.ContainsFunc(all, func(p directory.Pin) bool { return p.Tags != "" || p.Until != 0 }) {
		return version2
	}
	return version1
}

// pageVersion returns the oldest block version that can encode a page of placements.
func (s captured) pageVersion(p *chunks.Page) int {
	if p.Latest != 0 && s.longStamps {
		return version5
	}
	if p.Since != 0 {
		return version2
	}
	return oldestVersionFor(directory.Batch{Families: p.Families})
}
