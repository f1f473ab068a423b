package e2e

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"
)

// TestInterrupt_EndsWhatReadsAPipe checks that a signal stops a command that is blocked on reading a file. In each
// command line, the file FIFO is a named pipe that never delivers data. The command must die of SIGINT, so that the
// shell sees the interruption.
func TestInterrupt_EndsWhatReadsAPipe(t *testing.T) {
	t.Parallel()
	const (
		addr        = " --addr 127.0.0.1:1"
		coordinator = "coordinator --host 127.0.0.1 --port 0 --peer-addr 127.0.0.1:0 "
		serve       = "serve --host 127.0.0.1 --port 0 --peer-addr 127.0.0.1:0 --monitor-ports pull:0,reply:0 "
		relay       = "relay --listen 127.0.0.1:0 --coordinator 127.0.0.1:1 "
	)
	for line, signal := range map[string]syscall.Signal{
		"lookup --tokens @FIFO" + addr:               syscall.SIGINT,
		"status --token-file FIFO" + addr:            syscall.SIGTERM,
		"status --cacert FIFO" + addr:                syscall.SIGINT,
		"diagnose --text hi --tokenizer FIFO" + addr: syscall.SIGTERM,
		"bench trace FIFO" + addr:                    syscall.SIGINT,

		serve + "--config FIFO":                            syscall.SIGTERM,
		serve + "--auth-file FIFO":                         syscall.SIGINT,
		coordinator + "--kv-events-map FIFO":               syscall.SIGTERM,
		relay + "--api-key-file FIFO":                      syscall.SIGINT,
		"simulate --coordinator 127.0.0.1:1 --cacert FIFO": syscall.SIGTERM,
	} {
		t.Run(line, func(t *testing.T) {
			t.Parallel()
			dir, binary := t.TempDir(), Binary(t)
			if err := syscall.Mkfifo(filepath.Join(dir, "FIFO"), 0o600); err != nil {
				t.Fatal(err)
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			cmd := exec.CommandContext(ctx, binary, strings.Fields(line)...)
			cmd.Dir, cmd.Env, cmd.SysProcAttr = dir, cleanEnv(), sysProcAttr()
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

// TestInterrupt_ReplicaHasTime checks that a replica gets a longer grace period after a signal than other commands do,
// even if a flag precedes the subcommand. A client that never sends its request body delays the shutdown.
func TestInterrupt_ReplicaHasTime(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, Binary(t),
		"--log-format=json", "coordinator", "--host=127.0.0.1", "--port=0", "--peer-addr=127.0.0.1:0")
	cmd.Dir, cmd.Env, cmd.SysProcAttr = t.TempDir(), cleanEnv(), sysProcAttr()
	log, err := cmd.StderrPipe()
	if err != nil || cmd.Start() != nil {
		t.Fatal("the replica did not start: ", err)
	}
	// Read the log until the replica reports the address that it listens on.
	var line struct{ Coordinator string }
	for lines := json.NewDecoder(log); line.Coordinator == ""; {
		if err := lines.Decode(&line); err != nil {
			t.Fatal(err)
		}
	}
	client, err := net.Dial("tcp", line.Coordinator)
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	fmt.Fprint(client, "POST /tokenize HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\nExpect: 100-continue\r\n\r\n")
	if statusLine, _ := bufio.NewReader(client).ReadString('\n'); !strings.Contains(statusLine, "100 Continue") {
		t.Fatalf("got %q, want 100 Continue", statusLine)
	}
	if err := cmd.Process.Signal(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	output, _ := io.ReadAll(log)
	if err := cmd.Wait(); err != nil {
		t.Errorf("after SIGTERM: %v\n%s", err, output)
	}
}
