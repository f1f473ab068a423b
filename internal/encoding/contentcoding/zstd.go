package contentcoding

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math"
	"sync"

	"github.com/klauspost/compress/zstd"
)

// MaxWindow is the largest window that RFC 9659 allows for zstd in HTTP.
const MaxWindow = 8 << 20

var (
	// ErrTooLarge means that a body expands to more than its limit.
	ErrTooLarge = errors.New("the expanded body is too large")
	errWindow   = fmt.Errorf("its window is larger than %d MiB", MaxWindow>>20)
)

// NewDecoder returns a decoder that enforces MaxWindow. It starts no goroutines, so it need not be closed.
func NewDecoder() *zstd.Decoder {
	d, _ := zstd.NewReader(nil, zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxWindow(MaxWindow),
		zstd.WithDecodeAllCapLimit(true), zstd.WithDecodeBuffersBelow(0), zstd.WithDecoderLowmem(false))
	return d // Only invalid options fail.
}

// DeclaredSize returns the expanded size in the header of a zstd body, or -1 if it has none. It is only a hint, because
// the header may be wrong, and further frames may follow.
func DeclaredSize(compressed []byte) int64 {
	var header zstd.Header
	if header.Decode(compressed) != nil || !header.HasFCS {
		return -1
	}
	return int64(min(header.FrameContentSize, math.MaxInt64))
}

// Expander expands zstd bodies. The zero value is ready, and is safe for concurrent use.
type Expander struct {
	decoders  sync.Pool
	measuring sync.Mutex // Measure needs a buffer of twice the window, so its callers take turns.
}

func (e *Expander) decoder() *zstd.Decoder {
	if d, ok := e.decoders.Get().(*zstd.Decoder); ok {
		return d
	}
	return NewDecoder()
}

// Measure verifies a body and returns its expanded size, without holding the result in memory.
func (e *Expander) Measure(compressed []byte, maxBytes int64) (int64, error) {
	if DeclaredSize(compressed) > maxBytes {
		return 0, ErrTooLarge
	}
	e.measuring.Lock()
	defer e.measuring.Unlock()
	d := e.decoder()
	defer e.decoders.Put(d)
	if err := d.Reset(bytes.NewReader(compressed)); err != nil {
		return 0, err
	}
	defer d.Reset(nil)
	size, err := d.WriteTo(&limitedDiscard{remaining: maxBytes})
	if errors.Is(err, zstd.ErrWindowSizeExceeded) || errors.Is(err, zstd.ErrDecoderSizeExceeded) {
		err = errWindow
	}
	return size, err
}

// Expand fills dst with the expanded body, which must have exactly that length.
func (e *Expander) Expand(dst, compressed []byte) error {
	d := e.decoder()
	defer e.decoders.Put(d)
	const slack = 64 // lets the decoder copy whole words
	out, err := d.DecodeAll(compressed, dst[:0:min(len(dst)+slack, cap(dst))])
	switch {
	case err != nil:
		return err
	case len(out) != len(dst):
		return zstd.ErrFrameSizeMismatch
	case len(out) > 0 && &out[0] != &dst[0]:
		copy(dst, out)
	}
	return nil
}

// limitedDiscard is an io.Discard that fails with ErrTooLarge beyond a limit.
type limitedDiscard struct{ remaining int64 }

func (w *limitedDiscard) Write(p []byte) (int, error) {
	w.remaining -= int64(len(p))
	if w.remaining < 0 {
		return len(p), ErrTooLarge
	}
	return io.Discard.Write(p)
}
