package e2e

import (
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// TestHangup: SIGHUP never kills a replica in the middle of its work. One whose terminal is
// closed stops as with SIGTERM. A service goes on, and so does what nohup started.
func TestHangup(t *testing.T) {
	t.Parallel()
	// If these tests run under nohup, only a signal that they handle is not ignored by their
	// children.
	handled := make(chan os.Signal, 1)
	signal.Notify(handled, syscall.SIGHUP)
	defer signal.Stop(handled)
	for _, tt := range []struct {
		name     string
		before   []string
		terminal bool
		ends     bool
	}{
		{"in a terminal", nil, true, true},
		{"after nohup in a terminal", []string{"nohup"}, true, false},
		{"a service", nil, false, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			args := freeArgs(t, t.TempDir())
			command := append(append(tt.before, Binary(t), "serve"), args...)
			cmd := exec.Command(command[0], command[1:]...)
			log, err := os.Create(filepath.Join(t.TempDir(), "log"))
			if err != nil {
				t.Fatal(err)
			}
			defer log.Close()
			cmd.Env, cmd.Stdout, cmd.Stderr = cleanEnv(), log, log
			cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Pdeathsig: syscall.SIGKILL}
			if tt.terminal {
				cmd.Stdin, cmd.SysProcAttr.Setctty = terminal(t), true
			}
			if err := cmd.Start(); err != nil {
				t.Fatal(err)
			}
			ended := make(chan error, 1)
			go func() { ended <- cmd.Wait() }() // ends with the process
			defer func() {
				_ = cmd.Process.Kill()
				<-ended
				if t.Failed() {
					text, _ := os.ReadFile(log.Name())
					t.Logf("%s", tail(string(text), 4000))
				}
			}()
			ready := func() error {
				client := http.Client{Timeout: readyTimeout}
				defer client.CloseIdleConnections()
				resp, err := client.Get("http://127.0.0.1:" + args[3] + "/readyz") // after --host and --port
				if err != nil {
					return err
				}
				resp.Body.Close()
				if resp.StatusCode != http.StatusOK {
					return fmt.Errorf("status %d", resp.StatusCode)
				}
				return nil
			}
			Eventually(t, readyTimeout, "ready", ready)
			if err := cmd.Process.Signal(syscall.SIGHUP); err != nil {
				t.Fatal(err)
			}
			if !tt.ends { // a signal that ends a process does so before SIGTERM, which comes later
				if err := ready(); err != nil {
					t.Errorf("after SIGHUP: %v", err)
				}
				_ = cmd.Process.Signal(syscall.SIGTERM)
			}
			select {
			case err := <-ended:
				ended <- err
				if err != nil {
					t.Errorf("it ended with %v", err)
				}
			case <-time.After(readyTimeout):
				t.Error("it goes on")
			}
		})
	}
}

// terminal returns a new terminal that lives as long as the test.
func terminal(t *testing.T) *os.File {
	t.Helper()
	main, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		t.Skipf("no terminal can be made here: %v", err)
	}
	t.Cleanup(func() { main.Close() })
	if err := unix.IoctlSetPointerInt(int(main.Fd()), unix.TIOCSPTLCK, 0); err != nil {
		t.Fatal(err)
	}
	number, err := unix.IoctlGetInt(int(main.Fd()), unix.TIOCGPTN)
	if err != nil {
		t.Fatal(err)
	}
	file, err := os.OpenFile(fmt.Sprintf("/dev/pts/%d", number), os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { file.Close() })
	return file
}
