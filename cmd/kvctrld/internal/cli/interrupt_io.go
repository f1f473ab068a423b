package cli

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"time"
)

// This file makes file I/O cancelable. Any file can be a pipe, on which a read, write or open can block forever.

// errInterrupted is the error of an I/O operation that a signal canceled.
var errInterrupted = errors.New("interrupted")

// cancelableReader reads from a file, and returns early when its context ends.
type cancelableReader struct {
	ctx  context.Context
	file *os.File
}

// Fd returns the file descriptor, so that callers can detect a terminal.
func (r cancelableReader) Fd() uintptr { return r.file.Fd() }

func (r cancelableReader) Read(p []byte) (int, error) {
	data, err := runCancelable(r.ctx, func() ([]byte, error) {
		buffer := make([]byte, len(p)) // An abandoned read must not write to p.
		n, err := r.file.Read(buffer)
		return buffer[:n], err
	})
	return copy(p, data), err
}

// cancelableWriter writes to a pipe or a device. A write fails when the context ends, or when it takes longer than the
// timeout.
type cancelableWriter struct {
	ctx     context.Context
	timeout time.Duration
	name    string // path of the file, or a description for error messages
	dest    io.Writer
}

// open opens the file w.name for writing. For a named pipe, that blocks until there is a reader.
func (w cancelableWriter) open() (*os.File, error) {
	ctx, cancel := w.contextWithTimeout()
	defer cancel()
	return runCancelable(ctx, func() (*os.File, error) { return os.OpenFile(w.name, os.O_WRONLY, 0) })
}

func (w cancelableWriter) Write(p []byte) (int, error) {
	ctx, cancel := w.contextWithTimeout()
	defer cancel()
	data := bytes.Clone(p) // An abandoned write must not read from p.
	return runCancelable(ctx, func() (int, error) { return w.dest.Write(data) })
}

// contextWithTimeout returns the context for one write or open. Its timeout error is an *os.PathError, so that callers
// treat the timeout as a local failure and do not blame the replica.
func (w cancelableWriter) contextWithTimeout() (context.Context, context.CancelFunc) {
	cause := &os.PathError{
		Op:   "write",
		Path: w.name,
		Err:  fmt.Errorf("no data was read from it for %s (--timeout)", w.timeout),
	}
	return context.WithTimeoutCause(w.ctx, w.timeout, cause)
}

// runCancelable runs a blocking operation in a goroutine and returns its result. If ctx ends first, it abandons the
// goroutine and returns errInterrupted or the cause of the timeout. The process is about to exit in that case.
func runCancelable[T any](ctx context.Context, operation func() (T, error)) (zero T, _ error) {
	if ctx.Err() == nil {
		var result T
		done := make(chan error, 1)
		go func() {
			var err error
			result, err = operation()
			done <- err
		}()
		select {
		case err := <-done:
			// After Ctrl-C, the input may be truncated because the signal also ended the process that wrote it.
			if ctx.Err() == nil {
				return result, err
			}
		case <-ctx.Done():
		}
	}
	if errors.Is(ctx.Err(), context.Canceled) {
		return zero, errInterrupted
	}
	return zero, context.Cause(ctx)
}
