package cli

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// This file has the helpers that run a command line in the test process.

// repoRoot is the path from this package to the root of the repository.
const repoRoot = "../../../.."

// kvctrld runs a command line and returns its exit code and output.
func kvctrld(args ...string) (code int, stdout, stderr string) {
	var outBuf, errBuf bytes.Buffer
	code = runCommandLine(context.Background(), args, &outBuf, &errBuf)
	return code, outBuf.String(), errBuf.String()
}

// checkSuccess runs a command line, and fails the test unless the exit code is 0 and stdout contains wantStdout.
func checkSuccess(t *testing.T, wantStdout string, args ...string) {
	t.Helper()
	code, stdout, stderr := kvctrld(args...)
	if code != 0 || !strings.Contains(stdout, wantStdout) {
		t.Errorf("kvctrld %q: got exit code %d, stdout %q and stderr %q; want 0 and %q in stdout",
			args, code, stdout, stderr, wantStdout)
	}
}

// checkExit runs a command line, and fails the test unless the exit code is wantCode and stderr contains wantStderr.
func checkExit(t *testing.T, wantCode int, wantStderr string, args ...string) {
	t.Helper()
	code, _, stderr := kvctrld(args...)
	if code != wantCode || !strings.Contains(stderr, wantStderr) {
		t.Errorf("kvctrld %q: got exit code %d and stderr %q; want %d and %q in stderr",
			args, code, stderr, wantCode, wantStderr)
	}
}

// tempFile writes content to a temporary file and returns its path.
func tempFile(t *testing.T, content string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}
