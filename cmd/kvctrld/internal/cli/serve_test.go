package cli

import (
	"bufio"
	"bytes"
	"context"
	"crypto/x509"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil/testcert"
)

func TestServe_StopsCleanlyWhileWaitingForAValidCertificate(t *testing.T) {
	ca := testcert.New(t, "peers")
	cert, key := ca.Leaf(func(c *x509.Certificate) { c.NotAfter = time.Now().Add(-time.Minute) })
	for _, command := range []string{"serve", "coordinator"} {
		args := []string{command, "--host=127.0.0.1", "--port=0", "--peer-addr=127.0.0.1:0",
			"--data-dir=" + t.TempDir(),
			"--peer-tls-cert=" + cert, "--peer-tls-key=" + key, "--peer-tls-ca=" + ca.File}
		if command == "serve" {
			args = append(args, `--monitor-ports={"pull":0,"reply":0}`)
		}
		ctx, stop := context.WithCancel(t.Context())
		log, stderr := io.Pipe()
		exitCode := make(chan int, 1)
		go func() {
			exitCode <- runCommandLine(ctx, args, stderr, stderr)
			stderr.Close()
		}()
		sawWaiting := false
		for lines := bufio.NewScanner(log); lines.Scan(); {
			if strings.Contains(lines.Text(), "waiting for a valid peer certificate") {
				sawWaiting = true
				stop()
			}
		}
		stop()
		if code := <-exitCode; code != 0 || !sawWaiting {
			t.Errorf("%s: got exit code %d, logged the wait: %t; want 0 and true", command, code, sawWaiting)
		}
	}
}

func TestCoordinator_DamagedCheckpointPreventsTheFirstStart(t *testing.T) {
	dir, file := filepath.Join(t.TempDir(), "data"), filepath.Join(t.TempDir(), "checkpoint")
	if err := os.WriteFile(file, []byte("LMCKPT"), 0o600); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	var stderr bytes.Buffer
	code := runCommandLine(ctx,
		[]string{"coordinator", "--host", "127.0.0.1", "--port", "0", "--peer-addr", "127.0.0.1:0",
			"--data-dir", dir, "--checkpoint-path", file}, &stderr, &stderr)
	_, err := os.Stat(dir)
	if code != exitConfig || !strings.Contains(stderr.String(), file+" cannot be read: the file is truncated") ||
		err == nil {
		t.Errorf("exit code %d, data directory %v\n%s", code, err, stderr.String())
	}
}

func TestServe_SuggestsFlagsForAbbreviationsThatLMCacheDoesNotAccept(t *testing.T) {
	for flag, want := range map[string]string{
		"--monitor": "did you mean --monitor-ports or --monitor-port",
		"--h":       "--host or --health-check-interval or --hash or --hash-seeds or --hash-algorithm or --http-",
		"--boot":    "did you mean --bootstrap-expect", // LMCache has no such flag
		"--prot":    "did you mean --port",
		"-port":     "did you mean --port",
	} {
		checkExit(t, exitConfig, want, "serve", flag, "1")
	}
}
