package cli

import (
	"bufio"
	"context"
	"crypto/x509"
	"io"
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
