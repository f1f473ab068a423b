package cli

import (
	"context"
	"os"
	"os/signal"
	"sync/atomic"
	"syscall"
	"time"
)

// This file handles signals. SIGINT and SIGTERM cancel the command's context, so that the command can clean up. The
// process exits after a grace period in any case, because a command may be blocked in a call that ignores the context.

const (
	// signalGrace is the time that every command has to return after a signal.
	signalGrace = 2 * time.Second
	// gracefulShutdownGrace is the additional time for a command that has called enableGracefulShutdown. It exceeds the
	// shutdown timeouts of the commands themselves.
	gracefulShutdownGrace = time.Minute
)

// Signal handling is global to the process.
var (
	interrupts       = make(chan os.Signal, 1)
	gracefulShutdown atomic.Bool // set by enableGracefulShutdown
)

// signalContext returns a context that SIGINT or SIGTERM cancels. Call it once.
func signalContext() context.Context {
	signal.Notify(interrupts, os.Interrupt, syscall.SIGTERM)
	ctx, cancel := context.WithCancel(context.Background())
	go func() { // This goroutine runs until the process exits.
		<-interrupts
		cancel()
		time.Sleep(signalGrace)
		if gracefulShutdown.Load() {
			time.Sleep(gracefulShutdownGrace)
		}
		exit(exitInterrupted)
	}()
	return ctx
}

// enableGracefulShutdown extends the grace period after a signal, so that a command can transfer leadership or
// deregister its simulated servers. A command calls it after reading its input files, which could block forever.
func enableGracefulShutdown() { gracefulShutdown.Store(true) }

// stopOnHangup prevents SIGHUP and SIGPIPE from killing a long-running command.
//
// In a terminal, SIGHUP means that the terminal was closed, and starts a graceful shutdown like SIGTERM. Otherwise it
// is ignored: operators send it to reload a service, and kvctrld reloads its certificates automatically. It also stays
// ignored under nohup. SIGPIPE is ignored because the process that reads the log may exit first.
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

// exit ends the process. For exitInterrupted it raises SIGINT, because a shell leaves a loop only if the command was
// killed by that signal.
func exit(code int) {
	if code == exitInterrupted {
		signal.Reset(os.Interrupt)
		_ = syscall.Kill(os.Getpid(), syscall.SIGINT)
		time.Sleep(time.Second) // The process dies here, unless it inherited an ignored SIGINT.
	}
	os.Exit(code)
}
