package relay

import (
	"bufio"
	"errors"
	"io"
	"math"
	"sync"

	"github.com/klauspost/compress/gzip"
)

// maxCompressedBytes limits how much of a body is compressed, because an MP server waits only 2 s for the response.
const maxCompressedBytes = 32 << 20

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

// compress copies in to out in gzip format. Data beyond maxCompressedBytes is stored uncompressed, in a second gzip
// member.
func compress(out io.Writer, in io.Reader, comment string) error {
	c := compressors.Get().(*compressor)
	defer compressors.Put(c)
	c.out.Reset(out)
	defer c.out.Reset(nil)
	n, err := c.writeMember(c.fast, in, maxCompressedBytes, comment)
	if err == nil && n == maxCompressedBytes {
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
	var size int64
	unzipped, err := gzip.NewReader(in)
	if err == nil {
		size, err = io.Copy(io.Discard, unzipped) // Reading to the end verifies the checksum.
	}
	if err == nil {
		_, err = in.Seek(0, io.SeekStart)
	}
	if err == nil {
		err = unzipped.Reset(in)
	}
	if err != nil {
		return nil, errors.Join(err, closer.Close())
	}
	return &queuedBody{Reader: unzipped, Closer: closer, size: size, unverifiedSender: unzipped.Comment}, nil
}
