package main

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

// TestRun_ToldToStopWhileItWaits: a replica that waits for a better certificate ends in order.
func TestRun_ToldToStopWhileItWaits(t *testing.T) {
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
		ended := make(chan int, 1)
		go func() {
			ended <- runWith(ctx, args, stderr, stderr)
			stderr.Close()
		}()
		waits := false
		for lines := bufio.NewScanner(log); lines.Scan(); {
			if strings.Contains(lines.Text(), "waiting for a valid peer certificate") {
				waits = true
				stop()
			}
		}
		stop()
		if code := <-ended; code != 0 || !waits {
			t.Errorf("%s: exit code %d, has waited: %t", command, code, waits)
		}
	}
}
