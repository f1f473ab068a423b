package main

import (
	"context"
	"errors"
	"os"
)

// main catches Ctrl-C and SIGTERM, so that commands can clean up and say what goes on without them. So they end only
// what waits for the context. This file is for the other waits: for a person, a pipe or a large file.

var errInterrupted = errors.New("interrupted")

// interruptible returns what work does, or errInterrupted as soon as ctx ends. The work must leave nothing half done,
// because the process then ends without it.
func interruptible[T any](ctx context.Context, work func() (T, error)) (none T, _ error) {
	if ctx.Err() != nil {
		return none, errInterrupted
	}
	var v T
	done := make(chan error, 1)
	go func() { // Owner: this function, or the process that is about to end
		var err error
		v, err = work()
		done <- err
	}()
	select {
	case err := <-done:
		if ctx.Err() == nil { // else Ctrl-C may have ended whoever wrote the input, and it is not whole
			return v, err
		}
	case <-ctx.Done():
	}
	return none, errInterrupted
}

// input is the standard input of commands.
type input struct {
	ctx  context.Context
	file *os.File
}

func (in input) Fd() uintptr { return in.file.Fd() }

func (in input) Read(p []byte) (int, error) {
	b, err := interruptible(in.ctx, func() ([]byte, error) {
		b := make([]byte, len(p)) // p may be in other use before this ends
		n, err := in.file.Read(b)
		return b[:n], err
	})
	return copy(p, b), err
}
