package zmtp

import (
	"bufio"
	"encoding/binary"
	"fmt"
	"io"
	"slices"
)

// The first byte of a frame. The size follows in one byte, or in eight if it is long.
const (
	flagMore    = 1 // the message has another part
	flagLong    = 2
	flagCommand = 4
)

type frame struct {
	flags byte
	body  []byte // not used again by the reader
}

func (f frame) command() bool { return f.flags&flagCommand != 0 }
func (f frame) more() bool    { return f.flags&flagMore != 0 }

// readFrame reads the next frame, whose body has at most limit bytes.
func readFrame(r *bufio.Reader, limit int64) (frame, error) {
	flags, err := r.ReadByte()
	if err != nil {
		return frame{}, err
	}
	var size [8]byte
	from := len(size) - 1
	if flags&flagLong != 0 {
		from = 0
	}
	if _, err := io.ReadFull(r, size[from:]); err != nil {
		return frame{}, err
	}
	if flags&flagCommand != 0 {
		limit = maxCommand
	}
	n := binary.BigEndian.Uint64(size[:])
	if n > uint64(limit) {
		return frame{}, fmt.Errorf("a frame of %d bytes, the limit is %d", n, limit)
	}
	body, err := readBody(r, int(n))
	return frame{flags, body}, err
}

// maxPrealloc limits the memory that is allocated for a frame body before its bytes have arrived.
const maxPrealloc = 1 << 20

func readBody(r io.Reader, size int) ([]byte, error) {
	body := make([]byte, min(size, maxPrealloc))
	for read := 0; ; {
		n, err := io.ReadFull(r, body[read:])
		read += n
		if err != nil || read == size {
			return body, err
		}
		more := min(size-read, read)
		body = slices.Grow(body, more)[:read+more]
	}
}

// command returns a frame with a command.
func command(body []byte) []byte { return append([]byte{flagCommand, byte(len(body))}, body...) }

// encode returns the frames of a message without its last part, which may be large.
func encode(parts [][]byte) (head, last []byte) {
	last = parts[len(parts)-1]
	for _, part := range parts[:len(parts)-1] {
		head = append(appendHead(head, true, part), part...)
	}
	return appendHead(head, false, last), last
}

// appendHead appends what a part begins with. more reports whether another one follows.
func appendHead(dst []byte, more bool, part []byte) []byte {
	flags := byte(0)
	if more {
		flags = flagMore
	}
	if len(part) > 255 {
		return binary.BigEndian.AppendUint64(append(dst, flags|flagLong), uint64(len(part)))
	}
	return append(dst, flags, byte(len(part)))
}
