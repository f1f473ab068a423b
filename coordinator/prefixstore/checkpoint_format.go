package prefixstore

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"math"
	"os"
	"path/filepath"
	"slices"

	"github.com/kvctrl/kvctrl/fsm/companion"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// A checkpoint file is a series of frames with entries, a frame with the summary, and the offset of that frame.
// fsm/FORMATS.md specifies the encoding.

const (
	// BlockKind is the kind of the snapshot blocks that hold records.
	BlockKind = 12

	checkpointMagic = "KVCTRLPI"
	frameHeaderSize = 8 // the length and the CRC-32C of the payload
	trailerSize     = 8 // the offset of the summary's frame
	// maxFrameSize limits the memory that a damaged length can claim. A frame ends once its entries stand for
	// recordBlockBytes, and no entry is much larger than a segment.
	maxFrameSize = 4 * segmentSize
	// maxSlots limits the slot numbers in a checkpoint. It corresponds to a file of 16 TiB.
	maxSlots = 1 << 24
)

// The bits in the first byte of an entry, besides flagParentKnown.
const (
	widthMask            = 0x07
	flagInline           = 0x10 // The entry holds the token IDs, because their segment was not written yet.
	flagLocalOnly        = 0x20 // See node.localOnly.
	flagParentIsPrevious = 0x40 // The parent is the chunk of the frame's previous entry.
)

// entry describes one chunk in a checkpoint. Chunk.Packed is nil if the token IDs are in the file.
type entry struct {
	Chunk
	localOnly bool
	// at locates token IDs in the file. Its field segment holds the slot.
	at location
}

// packedSize returns the size of the entry's token IDs.
func (e *entry) packedSize() int { return max(len(e.Packed), int(e.at.size)) }

// isWellFormed reports whether the entry has a hash, and a whole number of tokens that lie within one segment.
func (e *entry) isWellFormed() bool {
	size := e.packedSize()
	hasWholeTokens := e.Width >= 1 && e.Width <= 4 && size != 0 && size%e.Width == 0
	return len(e.Hash) > 0 && hasWholeTokens && int(e.at.position)+size <= segmentSize
}

// fileEnd returns the offset in the file at which the entry's token IDs end.
func (e *entry) fileEnd() int64 {
	return slotOffset(int(e.at.segment)) + int64(e.at.position+e.at.size)
}

// appendEntry appends the encoding of e to dst.
func appendEntry(dst []byte, e *entry, parentIsPrevious bool) []byte {
	flag := func(set bool, bit byte) byte {
		if set {
			return bit
		}
		return 0
	}
	dst = append(dst, byte(e.Width)|flag(e.ParentKnown, flagParentKnown)|flag(e.Packed != nil, flagInline)|
		flag(e.localOnly, flagLocalOnly)|flag(parentIsPrevious, flagParentIsPrevious))
	dst = appendBytes(dst, e.Hash)
	if !parentIsPrevious {
		dst = appendBytes(dst, e.Parent)
	}
	dst = codec.AppendInt(dst, e.Offset)
	if e.Packed != nil {
		return appendBytes(dst, e.Packed)
	}
	for _, number := range [...]uint32{e.at.segment, e.at.position, e.at.size} {
		dst = codec.AppendUint(dst, uint64(number))
	}
	return binary.LittleEndian.AppendUint32(dst, e.at.checksum)
}

// readEntries decodes the entries of a frame and calls use for each. The entry is reused between calls, and its slices
// point into frame. pinned is the set of slots that entries may refer to.
func readEntries(frame []byte, pinned slotSet, use func(*entry)) error {
	r := codec.Reader{Data: frame}
	var e entry
	for r.Left() > 0 {
		flags := r.Byte()
		previous := e.Hash
		e = entry{localOnly: flags&flagLocalOnly != 0,
			Width:       int(flags & widthMask),
			ParentKnown: flags&flagParentKnown != 0,
			Hash:        r.RawString("hash", math.MaxUint8),
			Parent:      previous}
		if flags&flagParentIsPrevious == 0 {
			e.Parent = r.RawString("parent", math.MaxUint8)
		}
		e.Offset = r.Int()
		if flags&flagInline != 0 {
			e.Packed = r.RawString("token IDs", segmentSize)
		} else {
			e.at = location{segment: r.Uint32("slot"), position: r.Uint32("position"), size: r.Uint32("size")}
			if checksum := r.Bytes(4); r.Err == nil {
				e.at.checksum = binary.LittleEndian.Uint32(checksum)
			}
		}
		if r.Err != nil {
			return r.Err
		}
		inFile := flags&flagInline == 0
		if !e.isWellFormed() || (inFile && !pinned.has(int(e.at.segment))) {
			return fmt.Errorf("invalid entry before byte %d of a frame", r.Off)
		}
		use(&e)
	}
	return nil
}

// slotSet is a set of slots, indexed by slot number.
type slotSet []bool

func (set slotSet) has(slot int) bool { return slot < len(set) && set[slot] }

func (set *slotSet) add(slot int) {
	if missing := slot + 1 - len(*set); missing > 0 {
		*set = append(*set, make(slotSet, missing)...)
	}
	(*set)[slot] = true
}

// summary is the last frame of a checkpoint.
type summary struct {
	numEntries int
	// contentSize is the size of the snapshot blocks that the entries stand for, one block for each frame.
	contentSize int64
	// pinned holds the slots that the entries refer to.
	pinned slotSet
}

// appendFrame appends a frame with the given payload to dst.
func appendFrame(dst, payload []byte) []byte {
	dst = binary.LittleEndian.AppendUint32(dst, uint32(len(payload)))
	dst = binary.LittleEndian.AppendUint32(dst, crc32.Checksum(payload, castagnoli))
	return append(dst, payload...)
}

// appendSummary appends the end of a checkpoint to dst. offset is the position of that end in the file.
func appendSummary(dst []byte, s summary, offset int64) []byte {
	payload := codec.AppendUint(codec.AppendUint([]byte(checkpointMagic), uint64(s.numEntries)), uint64(s.contentSize))
	bitmap := make([]byte, (len(s.pinned)+7)/8)
	for slot, pinned := range s.pinned {
		if pinned {
			bitmap[slot/8] |= 1 << (slot % 8)
		}
	}
	return binary.LittleEndian.AppendUint64(appendFrame(dst, appendBytes(payload, bitmap)), uint64(offset))
}

// checkpointReader reads the frames of a checkpoint file.
type checkpointReader struct {
	summary
	file   *os.File
	frames *bufio.Reader
	frame  []byte
}

// openCheckpoint opens the checkpoint of a snapshot and reads its summary. The caller closes the file.
func openCheckpoint(snapshot string) (*checkpointReader, error) {
	file, err := os.Open(filepath.Join(snapshot, companion.FileName))
	if err != nil {
		return nil, err
	}
	r := &checkpointReader{file: file}
	if err := r.readSummary(); err != nil {
		return nil, errors.Join(r.damaged(err), file.Close())
	}
	return r, nil
}

// damaged names the file in an error about its content.
func (r *checkpointReader) damaged(err error) error {
	return fmt.Errorf("the index of token IDs %s is damaged: %w", r.file.Name(), err)
}

func (r *checkpointReader) readSummary() error {
	size, err := r.file.Seek(0, io.SeekEnd)
	if err != nil {
		return err
	}
	var trailer [trailerSize]byte
	if _, err := r.file.ReadAt(trailer[:], max(size-trailerSize, 0)); err != nil {
		return errors.Join(errors.New("it has no summary"), err)
	}
	offset := int64(binary.LittleEndian.Uint64(trailer[:]))
	if offset < 0 || offset >= size-trailerSize {
		return errors.New("it has no summary")
	}
	payload, err := r.readFrame(io.NewSectionReader(r.file, offset, size-trailerSize-offset))
	if err != nil {
		return fmt.Errorf("summary: %w", err)
	}
	fields := codec.Reader{Data: payload}
	if magic := fields.Bytes(len(checkpointMagic)); string(magic) != checkpointMagic {
		return errors.New("it has no summary")
	}
	r.numEntries = int(min(fields.Uint(), uint64(offset))) // An entry takes at least a byte.
	r.contentSize = int64(fields.Uint() & math.MaxInt64)
	for i, bits := range fields.RawString("slots", maxSlots/8) {
		for bit := range 8 {
			if bits&(1<<bit) != 0 {
				r.pinned.add(8*i + bit)
			}
		}
	}
	fields.End()
	r.frames = bufio.NewReaderSize(io.NewSectionReader(r.file, 0, offset), 256<<10)
	return fields.Err
}

// readFrame returns the verified payload of the next frame, which is valid until the next call. It returns io.EOF if
// there is no further frame.
func (r *checkpointReader) readFrame(from io.Reader) ([]byte, error) {
	var header [frameHeaderSize]byte
	if _, err := io.ReadFull(from, header[:]); err != nil {
		return nil, err
	}
	size := binary.LittleEndian.Uint32(header[:])
	if size == 0 || size > maxFrameSize {
		return nil, fmt.Errorf("a frame has %d bytes", size)
	}
	r.frame = slices.Grow(r.frame[:0], int(size))[:size]
	if _, err := io.ReadFull(from, r.frame); err != nil {
		return nil, fmt.Errorf("a frame is incomplete: %v", err)
	}
	if crc32.Checksum(r.frame, castagnoli) != binary.LittleEndian.Uint32(header[4:]) {
		return nil, errors.New("a frame has the wrong checksum")
	}
	return r.frame, nil
}

// next passes the next frame of entries to use. It returns io.EOF after the last one.
func (r *checkpointReader) next(use func(frame []byte) error) error {
	frame, err := r.readFrame(r.frames)
	if err == nil {
		err = use(frame)
	}
	if err != nil && err != io.EOF {
		return r.damaged(err)
	}
	return err
}
