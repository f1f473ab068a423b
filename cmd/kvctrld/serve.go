package main

import (
	"context"
	"io"
	"os"
	"os/signal"
	"syscall"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/internal/app"
)

// run runs a replica until ctx ends or a part of it fails.
func run(ctx context.Context, c config, stderr io.Writer) error {
	log := newLogger(c.LogLevel, c.LogFormat, stderr)
	for _, text := range c.Warnings {
		log.Warn(text)
	}
	if _, err := c.client(); err != nil {
		return configError(err)
	}
	c.Access.PageNames = c.pageNames()
	c.Version, _ = built()
	return app.Run(ctx, c.Config, c.discover, log)
}

// newLogger returns the log of a long-running command: level as in --log-level, and format text
// or json.
func newLogger(level, format string, to io.Writer) hclog.Logger {
	return hclog.New(&hclog.LoggerOptions{
		Name: "kvctrld", Level: hclog.LevelFromString(level), JSONFormat: format == "json",
		Output: to, TimeFormat: "2006-01-02T15:04:05.000Z0700",
	})
}

// stopOnHangup makes SIGHUP harmless, which would otherwise end the process in the middle of
// its work. If serve runs in a terminal, the signal means that the terminal is closed, and
// the context ends, as with SIGTERM. If it runs as a service, people send the signal to make
// it read its configuration again; there is nothing to do then, because certificates are
// read again by themselves. After nohup, it stays ignored. The caller must call end.
//
// SIGPIPE is harmless, too: the process that reads our log may end first.
func stopOnHangup(ctx context.Context) (_ context.Context, end func()) {
	signal.Ignore(syscall.SIGPIPE)
	if signal.Ignored(syscall.SIGHUP) || !hasTerminal() {
		signal.Ignore(syscall.SIGHUP)
		return ctx, func() {}
	}
	return signal.NotifyContext(ctx, syscall.SIGHUP)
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
