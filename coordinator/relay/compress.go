package relay

import (
	"bufio"
	"bytes"
	"errors"
	"io"
	"math"
	"slices"
	"sync"

	"github.com/klauspost/compress/gzip"
)

const (
	// maxCompressedBytes limits how much of a body is compressed, because an MP server waits only 2 s for the response.
	maxCompressedBytes = 32 << 20
	// maxCompressedBytesUnsized applies instead to a body of unknown length, which may turn out to be too large. MP
	// servers always declare the length.
	maxCompressedBytesUnsized = 2 << 20
)

// compressor holds about 1 MiB of state, which compressors saves each request from allocating.
type compressor struct {
	fast *gzip.Writer
	in   [32 << 10]byte
	out  *bufio.Writer // gzip writes a few hundred bytes at a time
}

var compressors = sync.Pool{New: func() any {
	return &compressor{fast: newGzipWriter(gzip.BestSpeed), out: bufio.NewWriterSize(nil, 64<<10)}
}}

func newGzipWriter(level int) *gzip.Writer {
	w, _ := gzip.NewWriterLevel(nil, level) // Only an invalid level fails.
	return w
}

// compress copies in to out in gzip format. length is the size of the input, or -1. The end of a long body is
// stored uncompressed, in a second gzip member.
func compress(out io.Writer, in io.Reader, length int64, comment string) error {
	limit := int64(maxCompressedBytes)
	if length < 0 {
		limit = maxCompressedBytesUnsized
	}
	c := compressors.Get().(*compressor)
	defer compressors.Put(c)
	c.out.Reset(out)
	defer c.out.Reset(nil)
	n, err := c.writeMember(c.fast, in, limit, comment)
	if err == nil && n == limit {
		_, err = c.writeMember(newGzipWriter(gzip.NoCompression), in, math.MaxInt64, "")
	}
	if err != nil {
		return err
	}
	return c.out.Flush()
}

// writeMember compresses up to maxBytes of in as one gzip member, and returns the number of bytes read.
func (c *compressor) writeMember(w *gzip.Writer, in io.Reader, maxBytes int64, comment string) (int64, error) {
	w.Reset(c.out)
	w.Comment = comment
	n, err := io.CopyBuffer(w, io.LimitReader(in, maxBytes), c.in[:])
	if err != nil {
		return n, err
	}
	return n, w.Close()
}

// maxPlainBytes is the size up to which the next body to deliver is held in memory uncompressed.
const maxPlainBytes = 4 << 20

// plainCopy collects a body, unless it exceeds maxPlainBytes. Writes never fail.
type plainCopy struct {
	body []byte // nil if the body is too long
	size int64
}

func (c *plainCopy) Write(p []byte) (int, error) {
	if c.size += int64(len(p)); c.size > maxPlainBytes {
		c.body = nil
		return len(p), nil
	}
	if len(p) > cap(c.body)-len(c.body) { // append alone would grow a large slice in many small steps.
		c.body = slices.Grow(c.body, min(2*int(c.size), maxPlainBytes)-len(c.body))
	}
	c.body = append(c.body, p...)
	return len(p), nil
}

// queuedBody reads the original body of an entry.
type queuedBody struct {
	io.Reader
	io.Closer
	size int64
	// unverifiedSender is the fingerprint of the sender's credential, or "" if the relay has authorized it. It is
	// stored as the gzip comment.
	unverifiedSender string
}

// decompress verifies the checksum of a compressed body, and returns its reader. It calls closer after an error, or
// when the reader is closed.
func decompress(in io.ReadSeeker, closer io.Closer) (*queuedBody, error) {
	var plain plainCopy
	unzipped, err := gzip.NewReader(in)
	if err == nil {
		_, err = io.Copy(&plain, unzipped) // Reading to the end verifies the checksum.
	}
	var body io.Reader = bytes.NewReader(plain.body)
	if err == nil && plain.body == nil {
		if _, err = in.Seek(0, io.SeekStart); err == nil {
			body, err = unzipped, unzipped.Reset(in)
		}
	}
	if err != nil {
		return nil, errors.Join(err, closer.Close())
	}
	return &queuedBody{Reader: body, Closer: closer, size: plain.size, unverifiedSender: unzipped.Comment}, nil
}
