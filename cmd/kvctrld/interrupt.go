package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"sync/atomic"
	"syscall"
	"time"
)

// This file has what Ctrl-C and SIGTERM do. They end the context, so that a command can clean up and say what goes on
// without it.

// The process ends some time later in any case: the command may wait for what no context ends, such as a pipe.
const (
	signalGrace = 2 * time.Second // after the signal
	orderlyStop = time.Minute     // more, after stopInOrder: longer than the limits that such commands have themselves
)

// These belong to the process, as signals do.
var (
	interrupts = make(chan os.Signal, 1)
	inOrder    atomic.Bool
)

// untilInterrupted returns the context of the command line.
func untilInterrupted() context.Context {
	signal.Notify(interrupts, os.Interrupt, syscall.SIGTERM)
	ctx, interrupt := context.WithCancel(context.Background())
	go func() { // Owner: the process, which it ends
		<-interrupts
		interrupt()
		time.Sleep(signalGrace)
		if inOrder.Load() {
			time.Sleep(orderlyStop)
		}
		exit(exitInterrupted)
	}()
	return ctx
}

// stopInOrder gives a command the time to hand over or take back what it does from now on. It has read its files.
func stopInOrder() { inOrder.Store(true) }

// stopOnHangup makes SIGHUP harmless, which would otherwise end the process in the middle of
// its work. If serve runs in a terminal, the signal means that the terminal is closed, and
// it does what SIGTERM does. If it runs as a service, people send the signal to make
// it read its configuration again; there is nothing to do then, because certificates are
// read again by themselves. After nohup, it stays ignored.
//
// SIGPIPE is harmless, too: the process that reads our log may end first.
func stopOnHangup() {
	signal.Ignore(syscall.SIGPIPE)
	if signal.Ignored(syscall.SIGHUP) || !hasTerminal() {
		signal.Ignore(syscall.SIGHUP)
	} else {
		signal.Notify(interrupts, syscall.SIGHUP)
	}
}

// hasTerminal reports whether the process has a controlling terminal.
func hasTerminal() bool {
	tty, err := os.OpenFile("/dev/tty", os.O_RDWR, 0)
	if err != nil {
		return false
	}
	tty.Close()
	return true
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
	b, err := unlessEnded(in.ctx, func() ([]byte, error) {
		b := make([]byte, len(p)) // p may be in other use before the read ends
		n, err := in.file.Read(b)
		return b[:n], err
	})
	return copy(p, b), err
}

// output writes to a pipe or a device, until a context ends or nobody has taken anything for some time.
type output struct {
	ctx      context.Context
	patience time.Duration
	name     string
	to       io.Writer
}

// open opens the file, which for a pipe takes until somebody reads it.
func (out output) open() (*os.File, error) {
	ctx, cancel := out.limit()
	defer cancel()
	return unlessEnded(ctx, func() (*os.File, error) { return os.OpenFile(out.name, os.O_WRONLY, 0) })
}

func (out output) Write(p []byte) (int, error) {
	ctx, cancel := out.limit()
	defer cancel()
	b := bytes.Clone(p) // p may be in other use before the write ends
	return unlessEnded(ctx, func() (int, error) { return out.to.Write(b) })
}

func (out output) limit() (context.Context, context.CancelFunc) {
	return context.WithTimeoutCause(out.ctx, out.patience, &os.PathError{Op: "write", Path: out.name,
		Err: fmt.Errorf("no data was read from it for %s (--timeout)", out.patience)})
}

// unlessEnded returns what work does with a file, or why ctx has ended before. The work then goes on alone.
func unlessEnded[T any](ctx context.Context, work func() (T, error)) (none T, _ error) {
	if ctx.Err() == nil {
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
	}
	if errors.Is(ctx.Err(), context.Canceled) {
		return none, errInterrupted
	}
	return none, context.Cause(ctx)
}
