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

// TestInterrupt_EndsWhatReadsAPipe: a signal ends a command, whichever of its files never ends, and it dies of SIGINT,
// as shells want it.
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

// TestInterrupt_ReplicaHasTime: a replica that serves has longer than other commands, here for a client that does not
// send its body. That does not depend on where its name is in the command line.
func TestInterrupt_ReplicaHasTime(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, Binary(t),
		"--log-format=json", "coordinator", "--host=127.0.0.1", "--port=0", "--peer-addr=127.0.0.1:0")
	cmd.Dir, cmd.Env, cmd.SysProcAttr = t.TempDir(), cleanEnv(), sysProcAttr()
	log, err := cmd.StderrPipe()
	if err != nil || cmd.Start() != nil {
		t.Fatal("it does not start: ", err)
	}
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
	if said, _ := bufio.NewReader(client).ReadString('\n'); !strings.Contains(said, "100 Continue") {
		t.Fatalf("it does not wait for the body: %q", said)
	}
	if err := cmd.Process.Signal(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	said, _ := io.ReadAll(log)
	if err := cmd.Wait(); err != nil {
		t.Errorf("after SIGTERM: %v\n%s", err, said)
	}
}
