package relay

import (
	"bytes"
	"errors"
	"io"
	"net/http"
	"slices"
	"sync"

	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/zstd"

	"github.com/kvctrl/kvctrl/internal/encoding/contentcoding"
)

// queuedBody is an open entry of the queue.
type queuedBody struct {
	io.Closer
	data   *io.SectionReader // the compressed body
	isGzip bool
	// unverifiedSender is the fingerprint of the sender's credential, or "" if the relay has authorized it.
	unverifiedSender string
}

// maxSenderBytes limits the fingerprint in an entry, which may be damaged.
const maxSenderBytes = 128

// readHeader reads the sender, and removes it from b.data.
func (b *queuedBody) readHeader() error {
	if b.isGzip {
		unzipped, err := gzip.NewReader(b.compressed())
		if err == nil {
			b.unverifiedSender = unzipped.Comment
		}
		return err
	}
	start := make([]byte, min(b.data.Size(), zstd.HeaderMaxSize+maxSenderBytes))
	if _, err := io.ReadFull(b.compressed(), start); err != nil {
		return err
	}
	var header zstd.Header
	rest, err := header.DecodeAndStrip(start)
	if err != nil || !header.Skippable {
		return err
	}
	if header.SkippableSize >= uint32(len(rest)) {
		return errors.New("no body follows the header")
	}
	b.unverifiedSender = string(rest[:header.SkippableSize])
	offset := int64(header.HeaderSize + len(b.unverifiedSender))
	b.data = io.NewSectionReader(b.data, offset, b.data.Size()-offset)
	return nil
}

// compressed returns a new reader of the compressed body.
func (b *queuedBody) compressed() io.Reader { return io.NewSectionReader(b.data, 0, b.data.Size()) }

// expanded returns a new reader of the original body, which may use the decoder.
func (b *queuedBody) expanded(decoder *zstd.Decoder) (io.Reader, error) {
	if b.isGzip {
		return gzip.NewReader(b.compressed())
	}
	return decoder, decoder.Reset(b.compressed())
}

// maxBufferedBytes is the size up to which a body is sent from memory. A longer one is read twice.
const maxBufferedBytes = 4 << 20

// expansion is the reusable memory for expanding a body. It collects what is written to it, up to maxBufferedBytes.
type expansion struct {
	decoder *zstd.Decoder
	body    []byte
	size    int64 // more than len(body) if the body is too long
}

func (e *expansion) Write(p []byte) (int, error) {
	e.size += int64(len(p))
	if e.size > maxBufferedBytes {
		return len(p), nil
	}
	if len(p) > cap(e.body)-len(e.body) { // append alone would grow a large slice in many small steps.
		e.body = slices.Grow(e.body, min(2*int(e.size), maxBufferedBytes)-len(e.body))
	}
	e.body = append(e.body, p...)
	return len(p), nil
}

// expand verifies the checksum of a body, and returns the original.
func (s *spool) expand(b *queuedBody) (payload, error) {
	e, ok := s.expansions.Get().(*expansion)
	if !ok {
		e = &expansion{decoder: contentcoding.NewDecoder()}
	}
	e.body = e.body[:0]
	e.size = 0
	release := func() { s.expansions.Put(e) }
	reader, err := b.expanded(e.decoder)
	if err == nil {
		_, err = io.Copy(e, reader)
	}
	reader = bytes.NewReader(e.body)
	if err == nil && e.size > maxBufferedBytes {
		reader, err = b.expanded(e.decoder)
	}
	if err != nil {
		release()
		return payload{}, err
	}
	return payload{ReadCloser: &borrowedReader{reader: reader, release: release}, size: e.size}, nil
}

// borrowedReader reads from memory that Close recycles. The HTTP transport may still be reading at that time, and may
// close it again.
type borrowedReader struct {
	mu      sync.Mutex
	reader  io.Reader // nil after Close
	release func()
}

func (b *borrowedReader) Read(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.reader == nil {
		return 0, http.ErrBodyReadAfterClose
	}
	return b.reader.Read(p)
}

func (b *borrowedReader) Close() error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.reader != nil {
		b.reader = nil
		b.release()
	}
	return nil
}

// payload returns the compressed body as it is sent. It reads the file first, so that a read error is not mistaken for
// a failure of the network, which would be retried forever.
func (b *queuedBody) payload() (p payload, err error) {
	p = payload{size: b.data.Size(), coding: contentcoding.Zstd, ReadCloser: io.NopCloser(b.compressed())}
	if p.size > maxBufferedBytes {
		_, err = io.CopyN(io.Discard, b.compressed(), p.size)
		return p, err
	}
	data := make([]byte, p.size)
	_, err = io.ReadFull(p, data)
	p.ReadCloser = io.NopCloser(bytes.NewReader(data))
	return p, err
}
