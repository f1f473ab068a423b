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
	exit(runWith(untilInterrupted(), os.Args[1:], os.Stdout, os.Stderr))
}

// exitError carries an exit code other than 1.
type exitError struct {
	code int
	err  error
}

func (e *exitError) Error() string { return e.err.Error() }
func (e *exitError) Unwrap() error { return e.err }

// misuse is an error in the command line.
func misuse(format string, args ...any) error {
	return &exitError{exitConfig, fmt.Errorf(format, args...)}
}

// runWith runs a command line and returns the exit code: 0 for success, 1 if the command
// failed, 2 if the command line or the configuration is invalid, 130 if it was interrupted.
// The server commands have more exit codes, which are listed below.
func runWith(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	root := newRoot()
	began := false // whether the command itself has started, which means that cobra has accepted the command line
	for _, cmd := range below(root) {
		if work := cmd.RunE; work != nil {
			cmd.RunE = func(cmd *cobra.Command, args []string) error {
				began = true
				cmd.SetOut(escapingWriter{stdout})
				cmd.SetErr(escapingWriter{stderr})
				return work(cmd, args)
			}
		}
	}
	root.SetArgs(args)
	root.SetIn(input{ctx, os.Stdin})
	root.SetOut(stdout)
	root.SetErr(stderr)
	cmd, err := root.ExecuteContextC(ctx)
	if err == nil {
		return 0
	}
	if !began {
		err = commandLineError(cmd, err)
	}
	if errors.Is(err, errInterrupted) { // nothing is wrong with what was being read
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

// Exit codes of serve, for supervisors: 3 and 6 persist until somebody acts, 5 may go away
// by itself, and 7 is what an operator asked for.
const (
	exitFailed  = 1 // anything not named below
	exitConfig  = 2 // command line, environment or configuration file
	exitDataDir = 3 // the data directory is in use by another process, not writable, or damaged
	exitAddress = 4 // an address is in use, or does not belong to this machine
	exitStorage = 5 // the disk failed, hangs or is full
	exitEntry   = 6 // the log contains an entry that this build cannot apply
	exitRemoved = 7 // this node was removed from its cluster

	exitInterrupted = 130 // Ctrl-C, as shells have it; of serve only if it could not stop in order
)

// exitOf adds the exit code to an error of serve.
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

// configError marks errors in the command line or the configuration; nil if there are none.
func configError(faults ...error) error {
	if err := errors.Join(faults...); err != nil {
		return misuse("invalid configuration: %w", err)
	}
	return nil
}
