// Command kvctrld is the server and the command-line client of kvctrl. See README.md for an overview, and
// docs/operating.md for how to run a cluster.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/app"
)

func main() {
	exit(runWith(signalContext(), os.Args[1:], os.Stdout, os.Stderr))
}

// exitError carries an exit code other than 1.
type exitError struct {
	code int
	err  error
}

func (e *exitError) Error() string { return e.err.Error() }
func (e *exitError) Unwrap() error { return e.err }

// misuse returns an error for an invalid command line or configuration, with exit code 2.
func misuse(format string, args ...any) error {
	return &exitError{code: exitConfig, err: fmt.Errorf(format, args...)}
}

// runWith runs a command line and returns the exit code: 0 for success, 1 if the command
// failed, 2 if the command line or the configuration is invalid, 130 if it was interrupted.
// The server commands have more exit codes, which are listed below.
func runWith(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	root := newRoot()
	started := false // true once cobra has accepted the command line
	for _, cmd := range below(root) {
		if run := cmd.RunE; run != nil {
			cmd.RunE = func(cmd *cobra.Command, args []string) error {
				started = true
				cmd.SetOut(escapingWriter{stdout})
				cmd.SetErr(escapingWriter{stderr})
				return run(cmd, args)
			}
		}
	}
	root.SetArgs(args)
	root.SetIn(cancelableReader{ctx: ctx, file: os.Stdin})
	root.SetOut(stdout)
	root.SetErr(stderr)
	cmd, err := root.ExecuteContextC(ctx)
	if err == nil {
		return 0
	}
	if !started {
		err = commandLineError(cmd, err)
	}
	if errors.Is(err, errInterrupted) { // Drop the context, which would suggest that the input is invalid.
		err = errInterrupted
	}
	prefix := "kvctrld: "
	for _, line := range errorLines(err) {
		fmt.Fprintln(escapingWriter{stderr}, prefix+line)
		prefix = ""
	}
	if known, ok := errors.AsType[*exitError](err); ok {
		return known.code
	} else if ctx.Err() != nil {
		return exitInterrupted
	}
	return exitFailed
}

// commandLineError converts an error from cobra's parser to a usage error on one line.
func commandLineError(cmd *cobra.Command, err error) error {
	text, suggestions, ok := strings.Cut(err.Error(), "\n\nDid you mean this?\n")
	if ok {
		text += " (did you mean " + strings.Join(strings.Fields(suggestions), " or ") + "?)"
	}
	return misuse("%s; see %s --help", strings.TrimSpace(text), cmd.CommandPath())
}

// below returns all subcommands of a command, recursively.
func below(cmd *cobra.Command) (all []*cobra.Command) {
	for _, c := range cmd.Commands() {
		all = append(append(all, c), below(c)...)
	}
	return all
}

func newRoot() *cobra.Command {
	root := &cobra.Command{
		Use:           "kvctrld",
		Short:         "highly available control plane for LMCache",
		Version:       versionText(),
		SilenceErrors: true,
		SilenceUsage:  true,
	}
	root.SetVersionTemplate("{{.Version}}")
	root.SetFlagErrorFunc(flagError)
	root.AddCommand(newServe(), newCoordinator(), newRelay(), newVersion(), newSimulate(),
		newBench(), newMan(), newAlive(), newInspect())
	for _, r := range slices.Concat(newClusterVerbs(), newReads(), newCommands(), newMPCommands()) {
		root.AddCommand(r.Command)
	}
	for _, cmd := range below(root) {
		prepare(cmd)
		addExamples(cmd)
	}
	setHelp(root)
	return root
}

// Exit codes. A supervisor should not restart a replica after 3 or 6, which need an operator, or after 7, which an
// operator requested. The cause of 5 may be temporary.
const (
	exitFailed  = 1 // anything not named below
	exitConfig  = 2 // command line, environment or configuration file
	exitDataDir = 3 // the data directory is in use by another process, not writable, or damaged
	exitAddress = 4 // an address is in use, or does not belong to this machine
	exitStorage = 5 // the disk failed, hangs or is full
	exitEntry   = 6 // the log contains an entry that this build cannot apply
	exitRemoved = 7 // this node was removed from its cluster

	exitInterrupted = 130 // SIGINT, by shell convention; a replica returns it only if its graceful shutdown hangs
)

// exitOf wraps the error of a server command with the matching exit code. It returns nil for nil.
func exitOf(err error) error {
	if err == nil || errors.As(err, new(*exitError)) {
		return err
	}
	code := exitFailed
	switch {
	case errors.Is(err, cluster.ErrRemoved):
		code = exitRemoved
	case errors.As(err, new(*fsm.RefusedError)):
		code = exitEntry
	case errors.Is(err, cluster.ErrStore), errors.Is(err, cluster.ErrDiskSpace), errors.Is(err, syscall.ENOSPC):
		code = exitStorage
	case errors.Is(err, cluster.ErrDataDir):
		code = exitDataDir
	case errors.Is(err, cluster.ErrOptions), errors.As(err, new(app.Error)):
		return configError(err)
	case app.CannotListen(err):
		code = exitAddress
	}
	return &exitError{code: code, err: err}
}

// configError joins errors in the configuration and gives them exit code 2. It returns nil if all errors are nil.
func configError(errs ...error) error {
	if err := errors.Join(errs...); err != nil {
		return misuse("invalid configuration: %w", err)
	}
	return nil
}
