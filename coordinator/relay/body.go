package relay

import (
	"bytes"
	"errors"
	"io"
	"net/http"
	"slices"
	"sync"

	"github.com/klauspost/compress/gzip"
)

// maxPlainBytes is the size up to which the next body to deliver is held in memory uncompressed.
const maxPlainBytes = 4 << 20

// plainCopy collects a body, unless it exceeds maxPlainBytes. Writes never fail.
type plainCopy struct {
	body []byte
	size int64 // more than len(body) if the body is too long
}

// The relay's heap is so small that allocating each body would cause a garbage collection for nearly every request.
var plainCopies = sync.Pool{New: func() any { return new(plainCopy) }}

func newPlainCopy() *plainCopy { return plainCopies.Get().(*plainCopy) }

// release recycles the copy, which may be nil.
func (c *plainCopy) release() {
	if c != nil {
		c.body, c.size = c.body[:0], 0
		plainCopies.Put(c)
	}
}

func (c *plainCopy) isComplete() bool { return c.size <= maxPlainBytes }

func (c *plainCopy) Write(p []byte) (int, error) {
	if c.size += int64(len(p)); !c.isComplete() {
		return len(p), nil
	}
	if len(p) > cap(c.body)-len(c.body) { // append alone would grow a large slice in many small steps.
		c.body = slices.Grow(c.body, min(2*int(c.size), maxPlainBytes)-len(c.body))
	}
	c.body = append(c.body, p...)
	return len(p), nil
}

// queuedBody reads the original body of an entry. Close may be called concurrently with Read, and more than once. After
// it returns, the body's memory can be recycled, even if the HTTP transport has not finished with the request.
type queuedBody struct {
	size int64
	// unverifiedSender is the fingerprint of the sender's credential, or "" if the relay has authorized it. It is
	// stored as the gzip comment.
	unverifiedSender string

	mu      sync.Mutex
	reader  io.Reader    // nil after Close
	onClose func() error // may be nil
}

func (b *queuedBody) Read(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.reader == nil {
		return 0, http.ErrBodyReadAfterClose
	}
	return b.reader.Read(p)
}

func (b *queuedBody) Close() error {
	b.mu.Lock()
	defer b.mu.Unlock()
	onClose := b.onClose
	b.reader, b.onClose = nil, nil
	if onClose == nil {
		return nil
	}
	return onClose()
}

// decompress verifies the checksum of a compressed body, and returns its reader. It calls closer after an error, or
// when the reader is closed.
func decompress(in io.ReadSeeker, closer io.Closer) (*queuedBody, error) {
	plain := newPlainCopy()
	onClose := func() error {
		plain.release()
		return closer.Close()
	}
	unzipped, err := gzip.NewReader(in)
	if err == nil {
		_, err = io.Copy(plain, unzipped) // Reading to the end verifies the checksum.
	}
	var reader io.Reader = bytes.NewReader(plain.body)
	if err == nil && !plain.isComplete() {
		if _, err = in.Seek(0, io.SeekStart); err == nil {
			reader, err = unzipped, unzipped.Reset(in)
		}
	}
	if err != nil {
		return nil, errors.Join(err, onClose())
	}
	return &queuedBody{size: plain.size, unverifiedSender: unzipped.Comment, reader: reader, onClose: onClose}, nil
}
