package cli

import (
	"bytes"
	"context"
	"io"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// writerFunc is an io.Writer that passes each write to a function.
type writerFunc func([]byte)

func (f writerFunc) Write(b []byte) (int, error) {
	f(b)
	return len(b), nil
}

// checkInterrupted runs a command line whose context the caller cancels, and fails the test unless the command ends
// with exitInterrupted.
func checkInterrupted(t *testing.T, ctx context.Context, args []string, stdout, stderr io.Writer) {
	t.Helper()
	code := make(chan int, 1)
	go func() { code <- runCommandLine(ctx, args, stdout, stderr) }()
	select {
	case code := <-code:
		if code != exitInterrupted {
			t.Errorf("kvctrld %q: got exit code %d, want %d", args, code, exitInterrupted)
		}
	case <-time.After(time.Minute):
		t.Fatalf("kvctrld %q is still running a minute after the interrupt", args)
	}
}

func TestInterrupt_DeclinesTheConfirmationPrompt(t *testing.T) {
	url, _ := startBackupServer(t)
	defer func(original *os.File) { os.Stdin = original }(os.Stdin)
	_, os.Stdin = openTerminal(t)
	ctx, ctrlC := context.WithCancel(t.Context())
	defer ctrlC()
	checkInterrupted(t, ctx, []string{"chunk-size", "512", "--addr", url}, os.Stdin, writerFunc(func(output []byte) {
		if bytes.Contains(output, []byte("Continue?")) {
			ctrlC()
		}
	}))
}

// The command must not act on the partial input either.
func TestInterrupt_EndsACommandThatIsBlockedOnStdin(t *testing.T) {
	url, _ := startBackupServer(t)
	defer func(original *os.File) { os.Stdin = original }(os.Stdin)
	for _, line := range []string{
		"lookup --tokens - --addr URL",
		"diagnose --text - --tokenize-url URL --addr URL",
		"unpin --tokens - --addr URL",
		"simulate --prompt - --coordinator URL",
	} {
		from, to, err := os.Pipe()
		if err != nil {
			t.Fatal(err)
		}
		os.Stdin = from
		ctx, ctrlC := context.WithCancel(t.Context())
		go func() {
			// The input exceeds the pipe's buffer, so the write returns only once the command is reading.
			_, _ = to.WriteString(strings.Repeat("1,", 1<<20))
			ctrlC()
		}()
		checkInterrupted(t, ctx, strings.Fields(strings.ReplaceAll(line, "URL", url)), io.Discard, io.Discard)
		from.Close()
		to.Close()
	}
}

func TestInterrupt_DuringBackupVerificationRestoresNothing(t *testing.T) {
	url, _ := startBackupServer(t)
	dir := filepath.Join(t.TempDir(), "data")
	ctx, ctrlC := context.WithCancel(t.Context())
	ctrlC()
	for _, args := range [][]string{
		{"inspect", goldenBackup},
		{"restore", goldenBackup, "--data-dir", dir},
		{"restore", goldenBackup, "--replace", "c", "--addr", url},
	} {
		checkInterrupted(t, ctx, args, io.Discard, io.Discard)
	}
	if _, err := os.Stat(dir); err == nil {
		t.Error("got a data directory, want none after an interrupted restore")
	}
}

// countdownContext is a context whose Err method reports cancellation after cancelAfter calls. It lets a test
// interrupt a command at each of its checks in turn.
type countdownContext struct {
	context.Context
	errCalls    *atomic.Int32
	cancelAfter int32
}

func (c countdownContext) Err() error {
	if c.errCalls.Add(1) > c.cancelAfter {
		return context.Canceled
	}
	return nil
}

// An interrupt must not be reported as a damaged backup.
func TestInterrupt_RestoreCanBeRepeatedAfterAnInterruptAtAnyPoint(t *testing.T) {
	args := []string{"restore", goldenBackup, "--data-dir", t.TempDir()}
	for cancelAfter := int32(0); ; cancelAfter++ {
		var output strings.Builder
		code := runCommandLine(countdownContext{
			Context:     context.Background(),
			errCalls:    new(atomic.Int32),
			cancelAfter: cancelAfter,
		}, args, io.Discard, &output)
		if code == 0 && cancelAfter > 0 {
			return
		}
		if code != exitInterrupted || output.String() != "kvctrld: interrupted\n" {
			t.Fatalf("canceled after %d checks: got exit code %d and %q, want 130 and only \"interrupted\"",
				cancelAfter, code, &output)
		}
	}
}
