package e2e

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"
)

// TestInterrupt_EndsWhatReadsAPipe: a signal ends a client command, whichever of its files never ends, and it dies of
// SIGINT, as shells want it.
func TestInterrupt_EndsWhatReadsAPipe(t *testing.T) {
	for line, signal := range map[string]syscall.Signal{
		"lookup --tokens @FIFO":               syscall.SIGINT,
		"status --token-file FIFO":            syscall.SIGTERM,
		"status --cacert FIFO":                syscall.SIGINT,
		"diagnose --text hi --tokenizer FIFO": syscall.SIGTERM,
	} {
		t.Run(line, func(t *testing.T) {
			t.Parallel()
			dir, binary := t.TempDir(), Binary(t)
			if err := syscall.Mkfifo(filepath.Join(dir, "FIFO"), 0o600); err != nil {
				t.Fatal(err)
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			cmd := exec.CommandContext(ctx, binary, append(strings.Fields(line), "--addr", "127.0.0.1:1")...)
			cmd.Dir, cmd.Env, cmd.SysProcAttr = dir, plainEnvironment(), attributes()
			if err := cmd.Start(); err != nil {
				t.Fatal(err)
			}
			var pipe *os.File
			Eventually(t, time.Minute, "the command reads the pipe", func() (err error) {
				pipe, err = os.OpenFile(filepath.Join(dir, "FIFO"), os.O_WRONLY|syscall.O_NONBLOCK, 0)
				return err
			})
			defer pipe.Close()
			if err := cmd.Process.Signal(signal); err != nil {
				t.Fatal(err)
			}
			err := cmd.Wait()
			// A process that was started with SIGINT ignored, as in the background of a script, exits instead.
			if !slices.Contains([]string{"signal: interrupt", "exit status 130"}, cmd.ProcessState.String()) {
				t.Errorf("after %s: %v", signal, err)
			}
		})
	}
}
