package cli

import (
	"errors"
	"fmt"
	"syscall"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/app"
	"github.com/kvctrl/kvctrl/fsm"
)

// This file defines the exit codes, and the errors that carry them.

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

// exitError is an error that sets the exit code of the process. Any other error exits with exitFailed.
type exitError struct {
	code int
	err  error
}

func (e *exitError) Error() string { return e.err.Error() }

func (e *exitError) Unwrap() error { return e.err }

// usageErrorf returns an error for an invalid command line or configuration, with exit code 2.
func usageErrorf(format string, args ...any) error {
	return &exitError{code: exitConfig, err: fmt.Errorf(format, args...)}
}

// configError joins errors in the configuration and gives them exit code 2. It returns nil if all errors are nil.
func configError(errs ...error) error {
	if err := errors.Join(errs...); err != nil {
		return usageErrorf("invalid configuration: %w", err)
	}
	return nil
}

// withExitCode wraps the error of a server command with the matching exit code. It returns nil for nil.
func withExitCode(err error) error {
	if err == nil || errors.As(err, new(*exitError)) {
		return err
	}
	code := exitFailed
	switch {
	case errors.Is(err, cluster.ErrRemoved):
		code = exitRemoved
	case errors.As(err, new(*fsm.RejectedError)):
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
