package relay

import (
	"bufio"
	"io"
	"math"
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
