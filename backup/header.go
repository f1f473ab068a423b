package backup

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

const (
	magic   = "KVCTRLBK"
	version = 1

	fixedSize = 8 + 1 + 4 // magic, version, length of the fields
	maxFields = 64 << 10
)

// packed are the first bytes of what gzip, zstd, xz, bzip2 and zip write.
var packed = []string{"\x1f\x8b", "\x28\xb5\x2f\xfd", "\xfd7zXZ", "BZh", "PK\x03\x04"}

// ErrFormat says that a file is no backup, or is damaged at its beginning.
var ErrFormat = errors.New("not a backup")

// Header says where a backup comes from.
type Header struct {
	ClusterID string
	NodeID    string
	Version   string // of kvctrld
	Made      time.Time
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Append appends the header as it stands before the snapshot.
func (h Header) Append(dst []byte) []byte {
	at := len(dst)
	dst = append(append(dst, magic...), version, 0, 0, 0, 0)
	for _, s := range []string{h.ClusterID, h.NodeID, h.Version} {
		dst = codec.AppendText(dst, s)
	}
	dst = codec.AppendInt(dst, h.Made.UnixMicro())
	binary.LittleEndian.PutUint32(dst[at+9:], uint32(len(dst)-at-fixedSize))
	return binary.LittleEndian.AppendUint32(dst, crc32.Checksum(dst[at:], castagnoli))
}

// ReadHeader reads the header. The snapshot follows.
func ReadHeader(r io.Reader) (Header, error) {
	b := make([]byte, fixedSize)
	if _, err := io.ReadFull(r, b); err != nil {
		return Header{}, fmt.Errorf("%w: the file is shorter than %d bytes: %w", ErrFormat, fixedSize, err)
	}
	length := binary.LittleEndian.Uint32(b[9:])
	switch {
	case slices.ContainsFunc(packed, func(begin string) bool { return strings.HasPrefix(string(b), begin) }):
		return Header{}, fmt.Errorf("%w: the file is compressed; decompress it first", ErrFormat)
	case string(b[:8]) != magic:
		return Header{}, fmt.Errorf("%w: the file begins with %q, want %q", ErrFormat, b[:8], magic)
	case b[8] != version:
		return Header{}, fmt.Errorf("%w that this release can read: the file has version %d, want %d; "+
			"use the release that wrote it, or a newer one", ErrFormat, b[8], version)
	case length > maxFields:
		return Header{}, fmt.Errorf("%w: the file is damaged: invalid header length of %d bytes", ErrFormat, length)
	}
	b = append(b, make([]byte, length+4)...)
	if _, err := io.ReadFull(r, b[fixedSize:]); err != nil {
		return Header{}, fmt.Errorf("%w: the header is truncated: %w", ErrFormat, err)
	}
	body := b[:len(b)-4]
	if got, want := crc32.Checksum(body, castagnoli), binary.LittleEndian.Uint32(b[len(b)-4:]); got != want {
		return Header{}, fmt.Errorf("%w: the header is damaged: checksum %08x, want %08x", ErrFormat, got, want)
	}
	c := codec.Reader{Data: body, Off: fixedSize}
	h := Header{ClusterID: c.Text("cluster"), NodeID: c.Text("node"), Version: c.Text("version"),
		Made: time.UnixMicro(c.Int()).UTC()}
	if c.Err != nil {
		return Header{}, fmt.Errorf("%w: the header is damaged: %w", ErrFormat, c.Err)
	}
	return h, nil // what a newer release adds behind these fields is skipped
}
