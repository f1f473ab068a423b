// Package codec has the building blocks of all log entries and snapshot sections: minimal
// varints, zigzag for signed numbers, strings with their length before them. fsm/FORMATS.md,
// "Building blocks", is the normative text.
package codec

import (
	"encoding/binary"
	"fmt"
	"math"
	"unicode/utf8"
)

// Limits of texts. A reader refuses what is beyond them, so they can only be raised together
// with a version.
const (
	// MaxName bounds identifiers: instance, location, sync id, event id, address,
	// URL, node.
	MaxName = 1024
	// MaxText bounds free text (an event's detail, a worker's error). Encoders cut
	// it, they do not refuse it.
	MaxText = 1024
)

// AppendUint writes a number in as few bytes as possible.
func AppendUint(dst []byte, v uint64) []byte { return binary.AppendUvarint(dst, v) }

// AppendInt writes v as zigzag; binary's own varint is exactly that.
func AppendInt(dst []byte, v int64) []byte { return binary.AppendVarint(dst, v) }

// AppendString writes the length and the bytes.
func AppendString(dst []byte, s string) []byte {
	return append(binary.AppendUvarint(dst, uint64(len(s))), s...)
}

// AppendText writes free text (what a worker or the executor says about an event), cut to
// MaxText at a rune boundary: a long message must not make an entry unreadable.
func AppendText(dst []byte, s string) []byte { return AppendString(dst, CutText(s)) }

// CutText cuts free text to MaxText.
func CutText(s string) string {
	if len(s) > MaxText {
		cut := MaxText
		for cut > MaxText-utf8.UTFMax && !utf8.RuneStart(s[cut]) {
			cut--
		}
		s = s[:cut]
	}
	return s
}

// Reader reads what the append functions wrote. The first error stays, and later reads
// return zeros. So a decoder is a plain list of reads, and checks err only where a value
// controls an allocation or a loop.
//
// It never reads beyond its bytes, and never allocates according to a claimed length:
// Count first compares it with the bytes that are left.
type Reader struct {
	Data []byte // of the whole unit, so that faults can name an offset
	Off  int
	Err  error
	// Newer is set when the error is a value that a newer build may have added to a list
	Newer bool
}

// Left returns the number of bytes that have not been read.
func (c *Reader) Left() int { return len(c.Data) - c.Off }

// Fail records an error at the current byte, unless there is one.
func (c *Reader) Fail(format string, args ...any) {
	if c.Err == nil {
		c.Err = fmt.Errorf("at byte %d: %s", c.Off, fmt.Sprintf(format, args...))
	}
}

// FailNewer is Fail for what a newer build may have written.
func (c *Reader) FailNewer(format string, args ...any) {
	if c.Err == nil {
		c.Newer = true
		c.Fail(format, args...)
	}
}

func (c *Reader) Uint() uint64 {
	if c.Err != nil {
		return 0
	}
	if c.Off < len(c.Data) && c.Data[c.Off] < 0x80 { // most numbers are small
		v := c.Data[c.Off]
		c.Off++
		return uint64(v)
	}
	v, n := binary.Uvarint(c.Data[c.Off:])
	switch {
	case n <= 0:
		c.Fail("number cut off or beyond 64 bits")
		return 0
	case c.Data[c.Off+n-1] == 0: // n > 1 here: one value, one encoding
		c.Fail("number not in its shortest form")
		return 0
	}
	c.Off += n
	return v
}

func (c *Reader) Int() int64 {
	u := c.Uint()
	return int64(u>>1) ^ -int64(u&1)
}

// Count reads the number of items that follow, each of which takes at least
// minSize bytes.
func (c *Reader) Count(what string, minSize int) int {
	n := c.Uint()
	if left := uint64(c.Left()); c.Err == nil && (n > left || n*uint64(minSize) > left) {
		c.Fail("%d %s of at least %d bytes do not fit in the %d bytes left", n, what, minSize, c.Left())
		return 0
	}
	return int(n)
}

// Index reads a reference into a table of size n.
func (c *Reader) Index(what string, n int) int {
	v := c.Uint()
	if c.Err == nil && v >= uint64(n) {
		c.Fail("%s %d of %d", what, v, n)
	}
	if c.Err != nil {
		return 0
	}
	return int(v)
}

func (c *Reader) Bytes(n int) []byte {
	if c.Err != nil {
		return nil
	}
	if n < 0 || n > c.Left() {
		c.Fail("%d bytes wanted, %d left", n, c.Left())
		return nil
	}
	b := c.Data[c.Off : c.Off+n : c.Off+n]
	c.Off += n
	return b
}

func (c *Reader) Byte() byte {
	if c.Err != nil || c.Off == len(c.Data) {
		c.Bytes(1) // which says so
		return 0
	}
	c.Off++
	return c.Data[c.Off-1]
}

// RawString returns the bytes of a string, inside the cursor's data.
func (c *Reader) RawString(what string, limit int) []byte {
	n := c.Uint()
	if c.Err == nil && n > uint64(limit) {
		c.Fail("%s of %d bytes, limit %d", what, n, limit)
	}
	if c.Err != nil || n > math.MaxInt32 {
		return nil
	}
	return c.Bytes(int(n))
}

// Text reads free text, as a copy.
func (c *Reader) Text(what string) string { return string(c.RawString(what, MaxText)) }

// End reports an error if bytes are left over.
func (c *Reader) End() {
	if c.Err == nil && c.Left() != 0 {
		c.Fail("%d bytes left over", c.Left())
	}
}

func (c *Reader) Uint32(what string) uint32 {
	v := c.Uint()
	if c.Err == nil && v > math.MaxUint32 {
		c.Fail("%s %d beyond 32 bits", what, v)
	}
	return uint32(v)
}

func (c *Reader) Fixed16() uint16 {
	b := c.Bytes(2)
	if c.Err != nil {
		return 0
	}
	return binary.LittleEndian.Uint16(b)
}

func (c *Reader) Fixed64() uint64 {
	b := c.Bytes(8)
	if c.Err != nil {
		return 0
	}
	return binary.LittleEndian.Uint64(b)
}
