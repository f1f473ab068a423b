package mpfsm

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"runtime/debug"
	"slices"
	"sync"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// A block header is one byte for the kind and a varint for the length.
const (
	minBlockHeaderBytes = 2
	maxBlockHeaderBytes = 1 + binary.MaxVarintLen64
)

// Loader implements fsm.Plane.
func (p Plane) Loader() fsm.PlaneLoader { return &loader{target: p.Directory} }

// loader decodes the plane's snapshot section from parts that can end anywhere within a block.
type loader struct {
	target     *directory.Directory
	partCount  int
	incomplete []byte // start of a block whose end has not arrived yet
	lastKind   byte   // kind of the last decoded block; 0 before the first block

	whole  directory.FullState // the decoded state without the placements
	table  *chunks.Loader      // the decoded placements; nil before the first page
	page   chunks.Page         // the page that is being decoded
	insert pageInsert
}

// pageInsert is the background insertion of one page into the table, which overlaps with decoding the next page.
// Access page and err only after running.Wait.
type pageInsert struct {
	running sync.WaitGroup
	page    chunks.Page
	err     error
}

// Add implements fsm.PlaneLoader. It decodes all complete blocks and buffers the remainder.
func (l *loader) Add(part []byte) error {
	l.partCount++
	data := part
	if len(l.incomplete) > 0 {
		l.incomplete = append(l.incomplete, part...)
		data = l.incomplete
	}
	for len(data) >= minBlockHeaderBytes {
		reader := codec.Reader{Data: data}
		kind := reader.Byte()
		size := reader.Uint()
		if reader.Err != nil && len(data) >= maxBlockHeaderBytes {
			return reader.Err
		}
		if reader.Err != nil || uint64(reader.Left()) < size {
			break // The header or the body continues in the next part.
		}
		if err := l.decodeBlock(kind, reader.Bytes(int(size))); err != nil {
			return fmt.Errorf("block of kind %d: %w", kind, err)
		}
		data = data[reader.Off:]
	}
	l.incomplete = append(l.incomplete[:0], data...)
	return nil
}

// decodeBlock adds one block to the state. body is valid only during the call.
func (l *loader) decodeBlock(kind byte, body []byte) error {
	f := &codec.Fields{In: &codec.Reader{Data: body}, Version: version1}
	if kind&blockTags != 0 {
		f.Version = version2
		kind &^= blockTags
		if kind != blockPins && kind != blockPlacements {
			return errors.New("this kind of block cannot have tags")
		}
	}
	if kind == blockPlacements|blockLongStamps && f.Version == version1 {
		kind = blockPlacements
		f.Version = version5
	}
	optionalIndex := slices.IndexFunc(optionalSections, func(s optionalSection) bool { return s.kind == kind })
	if kind == blockPrefixes && l.whole.PrefixStoreOnly {
		l.lastKind = max(l.lastKind, kind) // A snapshot that was completed from its companion has these blocks last.
		return l.target.Prefixes().Import(body)
	}
	isKnown := kind < blockKindsEnd || optionalIndex >= 0
	if !isKnown || !l.isInOrder(kind) {
		return fmt.Errorf("unexpected after a block of kind %d", l.lastKind)
	}
	l.lastKind = kind
	if kind != blockPlacements {
		f.In.Data = bytes.Clone(body) // The decoded values point into the data.
	}
	switch kind {
	case blockFleet:
		fleetFields(f, &l.whole)
	case blockUnappliedCounts:
		unappliedCountsFields(f, &l.whole.Stats)
	case blockPins:
		keyPinsFields(f, &l.whole.Pins)
	case blockPreviousTokens:
		contentsFields(f, &l.whole.Old)
	case blockCurrentTokens:
		contentsFields(f, &l.whole.Young)
	case blockPlacements:
		if l.table == nil {
			l.table = chunks.NewLoader(l.target.TableOptions())
		}
		l.page = chunks.Page{Rows: l.page.Rows[:0], Held: l.page.Held[:0], Accesses: l.page.Accesses[:0]}
		placementPageFields(f, &l.page)
		if f.In.Err == nil && f.In.Left() == 0 {
			return l.startInsert()
		}
	default:
		f.Version = version3
		optionalSections[optionalIndex].read(f, &l.whole)
	}
	f.In.End()
	return f.In.Err
}

// isInOrder reports whether a block of this kind may come next. A section starts with one blockFleet and one
// blockUnappliedCounts. The remaining blocks are sorted by kind.
func (l *loader) isInOrder(kind byte) bool {
	if l.lastKind < blockUnappliedCounts {
		return kind == l.lastKind+1
	}
	return kind >= max(l.lastKind, blockPins)
}

// startInsert waits for the insertion of the previous page, and starts inserting l.page in the background. The two
// pages swap their buffers.
func (l *loader) startInsert() error {
	insert := &l.insert
	insert.running.Wait()
	if insert.err != nil {
		return insert.err
	}
	hashes := l.page.Hashes // They point into the block, so they must be copied.
	l.page, insert.page = insert.page, l.page
	insert.page.Hashes = append(l.page.Hashes[:0], hashes...)
	insert.running.Go(func() {
		defer func() {
			if p := recover(); p != nil {
				insert.err = fmt.Errorf("bug: panic while restoring: %v\n%s", p, debug.Stack())
			}
		}()
		insert.err = l.table.Load(&insert.page)
	})
	return nil
}

// Finish implements fsm.PlaneLoader. It returns the digest of the decoded state, and a function that installs the
// state. A snapshot without the plane's section installs the empty state.
func (l *loader) Finish() (registry.Digest, func(), error) {
	if l.partCount == 0 {
		return registry.Digest{}, l.target.Reset, nil
	}
	if len(l.incomplete) > 0 || l.table == nil {
		return registry.Digest{}, nil, fmt.Errorf("the section is truncated after a block of kind %d", l.lastKind)
	}
	l.insert.running.Wait()
	if l.insert.err != nil {
		return registry.Digest{}, nil, l.insert.err
	}
	table := l.table.Table()
	install, err := l.target.Load(&l.whole, table)
	if err != nil {
		return registry.Digest{}, nil, err
	}
	return digest(&l.whole, table.Digest()), install, nil
}

// FormerDigest implements fsm.PlaneLoader.
func (l *loader) FormerDigest() registry.Digest { return digest(&l.whole, l.table.Unicode15Digest()) }
