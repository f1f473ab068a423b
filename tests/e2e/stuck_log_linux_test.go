package e2e

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

// fullPipe returns a named pipe in which every write blocks, as if the program that reads a log had stalled. It is
// filled with empty lines.
func fullPipe(t *testing.T) *os.File {
	t.Helper()
	path := filepath.Join(t.TempDir(), "log")
	if err := syscall.Mkfifo(path, 0o600); err != nil {
		t.Fatal(err)
	}
	fd, err := syscall.Open(path, syscall.O_RDWR|syscall.O_NONBLOCK|syscall.O_CLOEXEC, 0)
	for err == nil {
		_, err = syscall.Write(fd, []byte("\n"))
	}
	if !errors.Is(err, syscall.EAGAIN) {
		t.Fatal(err)
	}
	pipe := os.NewFile(uintptr(fd), path)
	t.Cleanup(func() { pipe.Close() })
	return pipe
}

// launchWithStuckLog starts a stopped replica with a full pipe as its output, and returns the pipe.
func (r *Replica) launchWithStuckLog(t *testing.T) *os.File {
	t.Helper()
	pipe, file := fullPipe(t), r.logPath
	r.logPath = pipe.Name()
	r.Relaunch()
	r.logPath = file // Log must not wait for the pipe.
	return pipe
}

// The reader is stuck for all replicas, as when they share a collector.
func TestStuckLog_ClusterKeepsWorking(t *testing.T) {
	t.Parallel()
	c := StartCluster(t, 3, ClusterOptions{Args: []string{"--raft-multiplier", "5"}})
	for _, r := range c.replicas {
		r.Kill()
		r.launchWithStuckLog(t)
	}
	for _, r := range c.replicas {
		r.AwaitReady()
	}
	c.Await()
	leader, followers := c.Roles()
	prompt := tokenSequence(0, 256)
	engine(t, followers[0], simworker.Options{Instance: "a"}).Store(prompt)
	pin := map[string]any{"instance_id": "a", "location": simworker.LocalCPU, "tokens": prompt}
	c.mustPost(followers[1], http.StatusOK, "/pin", pin)

	leader.Kill()
	c.Await()
	for _, r := range followers {
		c.mustPost(r, http.StatusOK, "/pin", pin)
	}
	if code := followers[0].Terminate(); code != 0 {
		t.Errorf("got exit code %d after SIGTERM, want 0", code)
	}
}

func TestStuckLog_ReportsDroppedLines(t *testing.T) {
	t.Parallel()
	r := newReplica(t, Options{Args: []string{"--log-format", "json"}})
	pipe := r.launchWithStuckLog(t)
	r.AwaitReady()
	const changes = 10_000 // Each logs a line, and together they overfill the queue.
	c := newClient(t, r)
	for range changes {
		if status, _, err := c.do(http.MethodGet, "/loglevel?logger_name=root&level=WARNING", nil); status != 200 {
			t.Fatalf("got %d (%v), want 200", status, err)
		}
	}

	if err := pipe.SetReadDeadline(time.Now().Add(readyTimeout)); err != nil {
		t.Fatal(err)
	}
	written := 0
	for lines := bufio.NewScanner(pipe); lines.Scan(); {
		var record struct {
			Message string `json:"@message"`
			Lines   int    `json:"lines"`
		}
		if err := json.Unmarshal(lines.Bytes(), &record); err != nil && lines.Text() != "" {
			t.Fatalf("got the line %q: %v", lines.Text(), err)
		}
		switch record.Message {
		case "log level changed through the REST API":
			written++
		case "log lines dropped":
			// The count may include a few warnings of a busy machine.
			if total := written + record.Lines; total < changes || total > changes+100 {
				t.Errorf("got %d lines, and %d are reported as dropped; want %d in all", written, record.Lines, changes)
			}
			return
		}
	}
	t.Errorf("got %d of %d lines, and no report of the others", written, changes)
}

// A process that cannot print its error must still exit, so that it is restarted.
func TestStuckLog_FailedStartExits(t *testing.T) {
	t.Parallel()
	owner := Start(t, Options{})
	second := newReplica(t, Options{DataDir: owner.DataDir})
	second.launchWithStuckLog(t)
	if code := second.AwaitExit(); code <= 0 {
		t.Errorf("got exit code %d for a data directory that is in use, want a failure", code)
	}
}

func TestStuckLog_AgentKeepsWorking(t *testing.T) {
	t.Parallel()
	coordinator := Start(t, Options{Coordinator: true})
	for _, command := range []string{"agent", "relay"} {
		listen := addr(FreePorts(t, 1))
		args := []string{command, "--coordinator", coordinator.URL(""), "--listen", listen, "--data-dir", t.TempDir()}
		p, err := launch(Binary(t), args, cleanEnv(), fullPipe(t).Name(), "")
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = p.killGroup() })
		Eventually(t, readyTimeout, "a response from the "+command, func() error {
			response, err := coordinator.client.Get("http://" + listen + "/instances")
			if err != nil {
				return err
			}
			defer response.Body.Close()
			if response.StatusCode != http.StatusOK {
				return fmt.Errorf("got status %d", response.StatusCode)
			}
			return nil
		})
		if err := p.signal(syscall.SIGTERM); err != nil {
			t.Fatal(err)
		}
		select {
		case <-p.done:
			if p.err != nil {
				t.Errorf("the %s ended with %v after SIGTERM, want exit code 0", command, p.err)
			}
		case <-time.After(exitTimeout):
			t.Fatalf("the %s did not exit", command)
		}
	}
}
