package backup

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"time"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// The header consists of a preamble (magic, format version, length of the fields), the fields and a CRC-32C.
const (
	magic         = "KVCTRLBK"
	formatVersion = 1

	versionOffset  = len(magic)
	lengthOffset   = versionOffset + 1
	preambleBytes  = lengthOffset + 4
	checksumBytes  = 4
	maxFieldsBytes = 64 << 10
)

// ErrFormat is returned if a file is not a backup, or if its header is corrupted or has an unsupported version.
var ErrFormat = errors.New("not a backup")

// Header identifies the origin of a backup.
type Header struct {
	ClusterID string
	NodeID    string    // the replica that wrote the backup
	Version   string    // the kvctrld version of that replica
	Made      time.Time // creation time
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Append appends the encoded header, including its checksum, to dst.
func (h Header) Append(dst []byte) []byte {
	start := len(dst)
	dst = append(dst, magic...)
	dst = append(dst, formatVersion)
	dst = append(dst, 0, 0, 0, 0) // The length of the fields is filled in below.
	for _, s := range []string{h.ClusterID, h.NodeID, h.Version} {
		dst = codec.AppendText(dst, s)
	}
	dst = codec.AppendInt(dst, h.Made.UnixMicro())
	binary.LittleEndian.PutUint32(dst[start+lengthOffset:], uint32(len(dst)-start-preambleBytes))
	return binary.LittleEndian.AppendUint32(dst, crc32.Checksum(dst[start:], castagnoli))
}

// ReadHeader reads and verifies the header of a backup, and leaves r at the start of the snapshot. Errors wrap
// ErrFormat.
func ReadHeader(r io.Reader) (Header, error) {
	b := make([]byte, preambleBytes)
	if _, err := io.ReadFull(r, b); err != nil {
		return Header{}, fmt.Errorf("%w: the file is shorter than %d bytes: %w", ErrFormat, preambleBytes, err)
	}
	length := binary.LittleEndian.Uint32(b[lengthOffset:])
	switch {
	case string(b[:versionOffset]) != magic:
		return Header{}, fmt.Errorf("%w: the file begins with %q, want %q; if it is compressed, decompress it first",
			ErrFormat, b[:versionOffset], magic)
	case b[versionOffset] != formatVersion:
		return Header{}, fmt.Errorf("%w that this release can read: the file has version %d, want %d; "+
			"use the release that wrote it, or a newer one", ErrFormat, b[versionOffset], formatVersion)
	case length > maxFieldsBytes:
		return Header{}, fmt.Errorf("%w: the file is damaged: invalid header length of %d bytes", ErrFormat, length)
	}
	b = append(b, make([]byte, length+checksumBytes)...)
	if _, err := io.ReadFull(r, b[preambleBytes:]); err != nil {
		return Header{}, fmt.Errorf("%w: the header is truncated: %w", ErrFormat, err)
	}
	body := b[:len(b)-checksumBytes]
	got := crc32.Checksum(body, castagnoli)
	want := binary.LittleEndian.Uint32(b[len(body):])
	if got != want {
		return Header{}, fmt.Errorf("%w: the header is damaged: checksum %08x, want %08x", ErrFormat, got, want)
	}
	c := codec.Reader{Data: body, Off: preambleBytes}
	h := Header{
		ClusterID: c.Text("cluster"),
		NodeID:    c.Text("node"),
		Version:   c.Text("version"),
		Made:      time.UnixMicro(c.Int()).UTC(),
	}
	if c.Err != nil {
		return Header{}, fmt.Errorf("%w: the header is damaged: %w", ErrFormat, c.Err)
	}
	return h, nil // Additional fields of a newer release are ignored.
}
