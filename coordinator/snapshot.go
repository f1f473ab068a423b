package coordinator

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"iter"
	"runtime/debug"
	"slices"
	"sync"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// The plane's part of a snapshot is a series of blocks: a kind, a length and that many bytes.
const (
	blockFleet    = 1 // all but what follows; one
	blockRefused  = 2 // counts of batches that changed nothing; one
	blockPins     = 3
	blockOld      = 4 // contents of the older generation
	blockYoung    = 5 // and of the younger
	blockPlaced   = 6 // a page of the table of placements; at least one
	blockKindsEnd = 7
	blockTags     = 0x80 // added to the kind if keys or families in the block have tags
)

// optionalSection is a part of the state that format level 4 added. Its blocks follow the placements, are encoded as
// version3, and are covered by the digest. An empty part has no blocks, so a state without any of these parts has the
// snapshot and the digest of level 3.
type optionalSection struct {
	kind byte
	// blocks yields one function for each block of the section. The function writes the block.
	blocks func(w *directory.Whole) iter.Seq[func(*codec.Fields)]
	// read adds the contents of one block to w.
	read func(f *codec.Fields, w *directory.Whole)
}

// optionalSections lists the optional sections in ascending order of their kinds.
var optionalSections = []optionalSection{
	jobsSection,
	pinSection,
	ticketSection,
	restoredSection,
	prefixStoreSection,
}

// captured is a state that is written to a snapshot.
type captured struct {
	*directory.Captured
	// prefixes yields the content of the prefix store as it is when the snapshot is written.
	prefixes iter.Seq[[]byte]
}

// Capture is part of fsm.Plane.
func (p Plane) Capture() fsm.PlaneState {
	c := p.Directory.Capture()
	if c == nil {
		return nil
	}
	return captured{c, p.Directory.Prefixes().Export()}
}

// Digest is part of fsm.PlaneState.
func (s captured) Digest() registry.Digest { return digest(s.Whole(), s.Captured.Digest()) }

// digest covers all but the counts of batches that changed nothing, and the tokens, which
// follow from the hashes.
func digest(w *directory.Whole, placements chunks.Digest) (d registry.Digest) {
	h := sha256.New()
	f := codec.Fields{}
	fleet(&f, w)
	h.Write(f.Out)
	for some := range slices.Chunk(w.Pins, perBlock) {
		f = codec.Fields{Out: f.Out[:0], Version: pinsVersion(some)}
		if f.Version >= version2 {
			f.Out = append(f.Out, blockTags)
		}
		pinned(&f, &some)
		h.Write(f.Out)
	}
	for _, all := range [][]directory.Content{w.Old, w.Young} {
		b := codec.AppendUint(f.Out[:0], uint64(len(all)))
		for _, c := range all {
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

// perBlock is how many pins or contents are in a block.
const perBlock = 1000

// Parts is part of fsm.PlaneState.
func (s captured) Parts() iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		var memory []byte
		ended := false
		block := func(kind byte, version int, write func(f *codec.Fields)) {
			if ended {
				return
			}
			f := codec.Fields{Out: memory[:0], Version: version}
			write(&f)
			if version == version2 {
				kind |= blockTags
			}
			memory = f.Out
			ended = !yield(codec.AppendUint([]byte{kind}, uint64(len(memory)))) || !yield(memory)
		}
		w := s.Whole()
		block(blockFleet, version, func(f *codec.Fields) { fleet(f, w) })
		block(blockRefused, version, func(f *codec.Fields) { refused(f, &w.Counts) })
		for some := range slices.Chunk(w.Pins, perBlock) {
			block(blockPins, pinsVersion(some), func(f *codec.Fields) { pinned(f, &some) })
		}
		for i, all := range [][]directory.Content{w.Old, w.Young} {
			for some := range slices.Chunk(all, perBlock) {
				block(blockOld+byte(i), version, func(f *codec.Fields) { contents(f, &some) })
			}
		}
		for p := range s.Pages() {
			block(blockPlaced, pageVersion(p), func(f *codec.Fields) { placements(f, p) })
			if ended {
				return
			}
		}
		for _, section := range optionalSections {
			for write := range section.blocks(w) {
				block(section.kind, version3, write)
			}
			if section.kind != blockPrefixStore || !w.PrefixStoreOnly || ended {
				continue
			}
			for records := range s.prefixes {
				if !yield(codec.AppendUint([]byte{blockPrefixes}, uint64(len(records)))) || !yield(records) {
					return
				}
			}
		}
	}
}

func pinsVersion(all []directory.Pin) int {
	if slices.ContainsFunc(all, func(p directory.Pin) bool { return p.Tags != "" || p.Until != 0 }) {
		return version2
	}
	return version
}

func pageVersion(p *chunks.Page) int {
	if p.Since != 0 {
		return version2
	}
	return versionOf(directory.Batch{Families: p.Families})
}

// Loader is part of fsm.Plane.
func (p Plane) Loader() fsm.PlaneLoader { return &loader{into: p.Directory, last: 0} }

type loader struct {
	into    *directory.Directory
	rest    []byte // of a block that is not complete
	last    byte   // the kind of the last block
	parts   int
	whole   directory.Whole
	table   *chunks.Loader
	page    chunks.Page
	placing placing
}

// placing puts a page into the table while the next one is read.
type placing struct {
	busy sync.WaitGroup
	page chunks.Page
	err  error
}

// place takes the page that was read, and leaves the memory of the one before for the next.
func (l *loader) place() error {
	x, hashes := &l.placing, l.page.Hashes // which are a part of the block
	if x.busy.Wait(); x.err != nil {
		return x.err
	}
	l.page, x.page = x.page, l.page
	x.page.Hashes = append(l.page.Hashes[:0], hashes...)
	x.busy.Go(func() {
		defer func() {
			if p := recover(); p != nil {
				x.err = fmt.Errorf("bug: panic while restoring: %v\n%s", p, debug.Stack())
			}
		}()
		x.err = l.table.Load(&x.page)
	})
	return nil
}

// Add is part of fsm.PlaneLoader.
func (l *loader) Add(part []byte) error {
	l.parts++
	data := part
	if len(l.rest) > 0 {
		l.rest = append(l.rest, part...)
		data = l.rest
	}
	for {
		c := codec.Reader{Data: data}
		if len(data) < 2 {
			break
		}
		kind, size := c.Byte(), c.Uint()
		if c.Err != nil && len(data) >= 11 {
			return c.Err
		}
		if c.Err != nil || uint64(c.Left()) < size {
			break
		}
		if err := l.block(kind, c.Bytes(int(size))); err != nil {
			return fmt.Errorf("block of kind %d: %w", kind, err)
		}
		data = data[c.Off:]
	}
	l.rest = append(l.rest[:0], data...)
	return nil
}

func (l *loader) block(kind byte, b []byte) error {
	f := &codec.Fields{In: &codec.Reader{Data: b}, Version: version}
	if kind&blockTags != 0 {
		f.Version = version2
	}
	kind &^= blockTags
	optional := slices.IndexFunc(optionalSections, func(s optionalSection) bool { return s.kind == kind })
	switch {
	case f.Version == version2 && kind != blockPins && kind != blockPlaced:
		return fmt.Errorf("it cannot have tags")
	case l.last < blockRefused && kind != l.last+1, l.last >= blockRefused && kind < max(l.last, blockPins),
		kind >= blockKindsEnd && optional < 0 && (kind != blockPrefixes || !l.whole.PrefixStoreOnly):
		return fmt.Errorf("after one of kind %d", l.last)
	}
	if l.last = kind; kind == blockPrefixes {
		return l.into.Prefixes().Import(b)
	}
	if kind != blockPlaced {
		f.In.Data = bytes.Clone(b) // what is read from it is kept
	}
	switch kind {
	case blockFleet:
		fleet(f, &l.whole)
	case blockRefused:
		refused(f, &l.whole.Counts)
	case blockPins:
		pinned(f, &l.whole.Pins)
	case blockOld:
		contents(f, &l.whole.Old)
	case blockYoung:
		contents(f, &l.whole.Young)
	case blockPlaced:
		if l.table == nil {
			l.table = chunks.NewLoader(l.into.TableOptions())
		}
		p := &l.page
		*p = chunks.Page{Rows: p.Rows[:0], Held: p.Held[:0], Accesses: p.Accesses[:0]}
		if placements(f, p); f.In.Err == nil && f.In.Left() == 0 {
			return l.place()
		}
	default:
		f.Version = version3
		optionalSections[optional].read(f, &l.whole)
	}
	f.In.End()
	return f.In.Err
}

// Finish is part of fsm.PlaneLoader.
func (l *loader) Finish() (registry.Digest, func(), error) {
	if l.parts == 0 {
		return registry.Digest{}, l.into.Reset, nil
	}
	if len(l.rest) > 0 || l.table == nil {
		return registry.Digest{}, nil, fmt.Errorf("it ends after a block of kind %d", l.last)
	}
	if l.placing.busy.Wait(); l.placing.err != nil {
		return registry.Digest{}, nil, l.placing.err
	}
	table := l.table.Table()
	install, err := l.into.Load(&l.whole, table)
	if err != nil {
		return registry.Digest{}, nil, err
	}
	return digest(&l.whole, table.Digest()), install, nil
}
