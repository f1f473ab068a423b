package main

import (
	"context"
	"errors"
	"os"
	"os/signal"
	"syscall"
	"time"
)

// This file has what Ctrl-C and SIGTERM do. They end the context, so that a command can clean up and say what goes on
// without it.

// lastWords is how long a client command has for that. It may wait for something that no context ends, such as a pipe.
const lastWords = 2 * time.Second

// untilInterrupted returns the context of a command line.
func untilInterrupted(args []string) context.Context {
	ctx, _ := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM) // for the life of the process
	// These end in order, within limits of their own.
	if len(args) == 0 || !oneOf(args[0], "serve", "coordinator", "relay", "simulate", "bench") {
		context.AfterFunc(ctx, func() { time.AfterFunc(lastWords, func() { exit(exitInterrupted) }) })
	}
	return ctx
}

// exit ends the process.
func exit(code int) {
	if code == exitInterrupted { // loops of a shell end only if a command has died of the signal
		signal.Reset(os.Interrupt)
		_ = syscall.Kill(os.Getpid(), syscall.SIGINT)
		time.Sleep(time.Second) // which ends here, unless whoever has started this ignores the signal
	}
	os.Exit(code)
}

var errInterrupted = errors.New("interrupted")

// input reads a file until a context ends: the standard input of commands, and backups.
type input struct {
	ctx  context.Context
	file *os.File
}

func (in input) Fd() uintptr { return in.file.Fd() }

func (in input) Read(p []byte) (int, error) {
	if in.ctx.Err() != nil {
		return 0, errInterrupted
	}
	b, done := make([]byte, len(p)), make(chan error, 1) // p may be in other use before the read ends
	go func() {                                          // Owner: this function, or the process that is about to end
		n, err := in.file.Read(b)
		b = b[:n]
		done <- err
	}()
	select {
	case err := <-done:
		if in.ctx.Err() == nil { // else Ctrl-C may have ended whoever wrote the input, and it is not whole
			return copy(p, b), err
		}
	case <-in.ctx.Done():
	}
	return 0, errInterrupted
}
