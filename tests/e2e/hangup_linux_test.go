package e2e

import (
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// TestHangup checks that SIGHUP never kills a replica abruptly. A replica whose terminal closes shuts down gracefully,
// as it does on SIGTERM. A replica that runs as a service or under nohup keeps running.
func TestHangup(t *testing.T) {
	t.Parallel()
	// If the tests run under nohup, child processes inherit an ignored SIGHUP. Handling it here restores their default.
	handled := make(chan os.Signal, 1)
	signal.Notify(handled, syscall.SIGHUP)
	defer signal.Stop(handled)
	for _, tt := range []struct {
		name        string
		wrapper     []string // the command that starts kvctrld, if any
		hasTerminal bool
		wantExit    bool
	}{
		{name: "in a terminal", hasTerminal: true, wantExit: true},
		{name: "after nohup in a terminal", wrapper: []string{"nohup"}, hasTerminal: true},
		{name: "a service"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			args := freeArgs(t, t.TempDir())
			port := args[slices.Index(args, "--port")+1]
			command := slices.Concat(tt.wrapper, []string{Binary(t), "serve"}, args)
			cmd := exec.Command(command[0], command[1:]...)
			log, err := os.Create(filepath.Join(t.TempDir(), "log"))
			if err != nil {
				t.Fatal(err)
			}
			defer log.Close()
			cmd.Env, cmd.Stdout, cmd.Stderr = cleanEnv(), log, log
			cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Pdeathsig: syscall.SIGKILL}
			if tt.hasTerminal {
				cmd.Stdin = openTerminal(t)
				cmd.SysProcAttr.Setctty = true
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
				resp, err := client.Get("http://127.0.0.1:" + port + "/readyz")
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
			if !tt.wantExit {
				// SIGHUP is delivered first. If it killed the process, the exit status below shows that.
				if err := ready(); err != nil {
					t.Errorf("after SIGHUP: %v", err)
				}
				_ = cmd.Process.Signal(syscall.SIGTERM)
			}
			select {
			case err := <-ended:
				ended <- err // The deferred cleanup receives from the channel again.
				if err != nil {
					t.Errorf("the replica ended with %v, want exit code 0", err)
				}
			case <-time.After(readyTimeout):
				t.Error("the replica did not exit")
			}
		})
	}
}

// openTerminal creates a pseudoterminal and returns the side for the child process. The test's cleanup closes it.
func openTerminal(t *testing.T) *os.File {
	t.Helper()
	main, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		t.Skipf("cannot create a pseudoterminal: %v", err)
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
