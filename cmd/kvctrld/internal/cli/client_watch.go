package cli

import (
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// This file has the --watch flag of the commands that list something.

// clearScreen moves the cursor to the top left corner of a terminal, and erases everything below it.
const clearScreen = "\x1b[H\x1b[J"

// withWatchFlag adds --watch and --interval to a read-only command, and returns the command.
func (c *clientCommand) withWatchFlag() *clientCommand {
	watch := c.Flags().BoolP("watch", "w", false, "repeat the command until Ctrl-C, and show each change")
	interval := c.Flags().Duration("interval", 2*time.Second, "time between two updates of --watch")
	runOnce := c.RunE
	c.RunE = func(cmd *cobra.Command, args []string) error {
		switch {
		case !*watch:
			warnIgnored(cmd, "it needs --watch", "interval")
			return runOnce(cmd, args)
		case *interval <= 0:
			return usageErrorf("--interval must be a positive duration, such as 2s")
		}
		return c.watch(*interval, func() error { return runOnce(cmd, args) })
	}
	return c
}

// watch calls run at the given interval until the command is interrupted. On a terminal, each table replaces the
// previous one. Only a usage error ends the loop, so that a watch outlasts a failover.
func (c *clientCommand) watch(interval time.Duration, run func() error) error {
	stdout := unescaped(c.OutOrStdout())
	stderr := unescaped(c.ErrOrStderr())
	redraws := isTerminal(stdout) && !c.jsonOutput
	for previous := ""; ; {
		var output, messages strings.Builder
		c.SetOut(escapingWriter{&output})
		c.SetErr(escapingWriter{&messages})
		err := run()
		c.disconnect() // The next round selects a replica again.
		if exitErr, ok := errors.AsType[*exitError](err); ok && exitErr.code == exitConfig {
			return err
		}
		if c.Context().Err() != nil {
			return nil
		}
		if err != nil {
			printError(&messages, err)
		}
		if current := output.String() + messages.String(); current != previous {
			separator := ""
			switch {
			case redraws:
				separator = clearScreen
			case previous != "" && !c.jsonOutput:
				separator = "\n"
			}
			if _, err := io.WriteString(stdout, separator+output.String()); err != nil {
				return err
			}
			fmt.Fprint(stderr, messages.String())
			previous = current
		}
		if !backoff.Sleep(c.Context(), interval) {
			return nil
		}
	}
}

// disconnect undoes connect.
func (c *clientCommand) disconnect() {
	if c.client != nil {
		c.client.http.CloseIdleConnections()
	}
	c.client = nil
	c.replicas = nil
	c.failedProbes = nil
	c.connectErr = nil
}
