// Package cli implements the commands of kvctrld and their output. The client commands call the REST API. The server
// commands load their configuration with package settings, and run a replica with package app.
//
// The server commands are in serve*.go, and the client commands in client_*.go, of which client_mp_*.go are for MP
// servers. client_command.go has what all client commands share. cmd/kvctrld/DESIGN.md explains the design.
package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"

	"github.com/spf13/cobra"
)

// Main runs the command in os.Args and exits the process. version and commit identify the build, and may be empty.
func Main(version, commit string) {
	linkedBuild = buildID{version: version, commit: commit}
	excludeMemoryFromCoreDumps()
	exit(runCommandLine(signalContext(), os.Args[1:], os.Stdout, os.Stderr))
}

// runCommandLine runs the command that args name, prints its error to stderr, and returns the exit code.
func runCommandLine(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	root := newRootCommand()
	started := false // true once cobra has accepted the command line
	for _, cmd := range allSubcommands(root) {
		if run := cmd.RunE; run != nil {
			cmd.RunE = func(cmd *cobra.Command, args []string) error {
				started = true
				cmd.SetOut(escapingWriter{stdout})
				cmd.SetErr(escapingWriter{stderr})
				warnAboutEmptyInput(cmd, args)
				return run(cmd, args)
			}
		}
	}
	root.SetArgs(args)
	root.SetIn(cancelableReader{ctx: ctx, file: os.Stdin})
	root.SetOut(stdout)
	root.SetErr(stderr)
	cmd, err := root.ExecuteContextC(ctx)
	if queue, ok := logQueueOf(cmd); ok {
		stderr = queue
		defer queue.Flush()
	}
	if err == nil {
		return 0
	}
	if !started {
		err = commandLineError(cmd, err)
	}
	if errors.Is(err, errInterrupted) { // Drop the wrapping text, which would suggest that the input is invalid.
		err = errInterrupted
	}
	printError(stderr, err)
	if exitErr, ok := errors.AsType[*exitError](err); ok {
		return exitErr.code
	}
	if ctx.Err() != nil {
		return exitInterrupted
	}
	return exitFailed
}

// printError prints the error of a command.
func printError(stderr io.Writer, err error) {
	prefix := "kvctrld: "
	for _, line := range errorLines(err) {
		fmt.Fprintln(escapingWriter{stderr}, prefix+line)
		prefix = ""
	}
}

// newRootCommand returns the kvctrld command with all of its subcommands.
func newRootCommand() *cobra.Command {
	root := &cobra.Command{
		Use:           "kvctrld",
		Short:         "highly available control plane for LMCache",
		Version:       versionText(),
		SilenceErrors: true,
		SilenceUsage:  true,
	}
	root.SetVersionTemplate("{{.Version}}")
	root.SetFlagErrorFunc(flagError)
	root.AddCommand(newServe(), newCoordinator(), newAgent(), newRelay(), newCheckConfig(), newVersion(),
		newSimulate(), newEstimate(), newBench(), newMan(), newAlive(), newInspect(), newInit())
	clients := newClientCommands()
	for _, c := range clients {
		c.addNameSuggestions()
		root.AddCommand(c.Command)
	}
	for _, cmd := range allSubcommands(root) {
		configureParsing(cmd)
		addTenantFlag(cmd)
		addExamples(cmd)
	}
	installHelp(root)
	installCompletions(root, clients)
	return root
}

// allSubcommands returns all descendants of cmd, each command before its own subcommands.
func allSubcommands(cmd *cobra.Command) []*cobra.Command {
	var descendants []*cobra.Command
	for _, child := range cmd.Commands() {
		descendants = append(descendants, child)
		descendants = append(descendants, allSubcommands(child)...)
	}
	return descendants
}

// must panics on errors that only a programming mistake can cause.
func must(err error) {
	if err != nil {
		panic("bug: " + err.Error())
	}
}

func oneOf(s string, choices ...string) bool { return slices.Contains(choices, s) }
