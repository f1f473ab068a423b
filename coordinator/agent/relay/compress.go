package relay

import (
	"bufio"
	"cmp"
	"io"
	"sync"
	"sync/atomic"

	"github.com/klauspost/compress/zstd"

	"github.com/kvctrl/kvctrl/internal/syncutil/warmpool"
)

// A report repeats itself over long distances: every rank and tier lists the same token IDs, and a request lists its
// keys three times. That takes a wide window, and an encoder needs twice its window in memory. Only a few requests at a
// time therefore get one. The others use a narrow window, because waiting would let a slow client block them.
const (
	wideWindow      = 4 << 20
	narrowWindow    = 512 << 10
	maxWideEncoders = 2
)

// compressor writes queue entries. The zero value is ready, and is safe for concurrent use.
//
// An entry is one zstd frame with a checksum. If the sender is unverified, a skippable frame with its fingerprint comes
// first.
type compressor struct {
	wide      warmpool.Pool[encoder]
	wideInUse atomic.Int32
	narrow    sync.Pool
}

type encoder struct {
	zstd *zstd.Encoder
	out  *bufio.Writer // A block often shrinks to a few hundred bytes.
}

// compress writes the entry for a body to out. length is the size of the body, or -1.
func (c *compressor) compress(out io.Writer, body io.Reader, length int64, unverifiedSender string) error {
	if unverifiedSender != "" {
		header := zstd.Header{Skippable: true, SkippableSize: uint32(len(unverifiedSender))}
		frame, _ := header.AppendTo(nil) // It cannot fail for a skippable frame.
		if _, err := out.Write(append(frame, unverifiedSender...)); err != nil {
			return err
		}
	}
	if c.wideInUse.Add(1) <= maxWideEncoders {
		defer c.wideInUse.Add(-1)
		e := c.wide.Get()
		defer c.wide.Put(e, 2*wideWindow)
		return e.encode(out, body, length, wideWindow)
	}
	c.wideInUse.Add(-1)
	pooled, _ := c.narrow.Get().(*encoder)
	e := cmp.Or(pooled, new(encoder))
	defer c.narrow.Put(e)
	return e.encode(out, body, length, narrowWindow)
}

// encode writes one frame. An encoder keeps the window of its first use.
func (e *encoder) encode(out io.Writer, body io.Reader, length int64, window int) error {
	if e.zstd == nil {
		// The next level finds more repetitions in the longest prompts, but can double the agent's CPU time.
		e.zstd, _ = zstd.NewWriter(nil, zstd.WithWindowSize(window), zstd.WithEncoderLevel(zstd.SpeedFastest),
			zstd.WithEncoderConcurrency(1)) // Only invalid options fail.
		e.out = bufio.NewWriterSize(nil, 64<<10)
	}
	e.out.Reset(out)
	defer e.out.Reset(nil)
	e.zstd.ResetContentSize(e.out, length)
	if _, err := e.zstd.ReadFrom(body); err != nil {
		return err
	}
	return cmp.Or(e.zstd.Close(), e.out.Flush())
}
