package main

import (
	"context"
	"errors"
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
	lastWords   = 2 * time.Second // after the signal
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
		time.Sleep(lastWords)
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
