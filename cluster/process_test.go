package cluster

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// childMain runs a single node in a child process. It proposes commands and prints the acknowledged ones until it is
// killed.
func childMain(dir string) int {
	n, err := openNode(context.Background(), Options{
		DataDir: dir, BootstrapExpect: 1, LogStore: os.Getenv("CLUSTER_CHILD_STORE"), PeerAddr: "127.0.0.1:0",
		FSM: &fakeFSM{}, MinFreeBytes: -1,
		SnapshotThreshold: 64, TrailingLogs: 128, SnapshotInterval: 20 * time.Millisecond,
	})
	if err != nil {
		fmt.Println("error:", err)
		return 1
	}
	var wg sync.WaitGroup
	for g := range 8 {
		wg.Go(func() {
			for i := 0; ; i++ {
				command := fmt.Sprintf("cmd:%d.%d.%d.%s", os.Getpid(), g, i, strings.Repeat("v", 1000))
				if _, err := n.Propose(context.Background(), []byte(command)); err != nil {
					fmt.Println("error:", err)
					return
				}
				fmt.Println(command) // A single write, so lines do not interleave.
			}
		})
	}
	wg.Wait()
	return 1
}

// startChild runs childMain in a new process, and returns a scanner of its output.
func startChild(t *testing.T, dir, store string) (*exec.Cmd, *bufio.Scanner) {
	t.Helper()
	cmd := exec.Command(os.Args[0])
	cmd.Env = append(os.Environ(), "CLUSTER_CHILD_DIR="+dir, "CLUSTER_CHILD_STORE="+store)
	cmd.Stderr = os.Stderr
	out, err := cmd.StdoutPipe()
	testutil.Must(t, err)
	testutil.Must(t, cmd.Start())
	t.Cleanup(func() { _ = cmd.Process.Kill(); _ = cmd.Wait() })
	return cmd, bufio.NewScanner(out)
}

// TestProcess_KilledUnderLoad tests that every acknowledged entry survives kill -9, even while snapshots are being
// taken.
func TestProcess_KilledUnderLoad(t *testing.T) {
	for _, store := range []string{LogStoreBolt, LogStoreWAL} {
		t.Run(store, func(t *testing.T) {
			dir := testutil.MemoryDir(t)
			acked := map[string]bool{}
			for _, killAfter := range []int{150, 300} { // The second child starts from the first one's data.
				cmd, out := startChild(t, dir, store)
				seen := 0
				for out.Scan() {
					if !strings.HasPrefix(out.Text(), "cmd:") {
						t.Fatalf("child: got output %q, want a command", out.Text())
					}
					acked[out.Text()] = true
					seen++
					if seen == killAfter {
						testutil.Must(t, cmd.Process.Kill())
					}
				}
				if err := cmd.Wait(); err == nil || seen < killAfter {
					t.Fatalf("child: got exit after %d commands with %v, want it to run until killed", seen, err)
				}
			}
			state := &fakeFSM{}
			o := testOptions(t, dir)
			o.FSM, o.LogStore = state, store
			n := mustOpen(t, o)
			waitFor(t, "ready", n.Ready)
			applied := map[string]bool{}
			for _, command := range state.commands() {
				applied[command] = true
			}
			missing := 0
			for command := range acked {
				if !applied[command] {
					missing++
				}
			}
			if missing > 0 {
				t.Errorf("got %d of %d acknowledged entries lost, want 0", missing, len(acked))
			}
			t.Logf("%d acknowledged, %d in the state, snapshot at %d", len(acked), len(applied),
				n.Status().LastSnapshotIndex)
			mustClose(t, n)
		})
	}
}

// TestProcess_DirectoryInUse tests that the error for a locked data directory names the process that holds the lock.
func TestProcess_DirectoryInUse(t *testing.T) {
	dir := testutil.MemoryDir(t)
	cmd, out := startChild(t, dir, LogStoreBolt)
	if !out.Scan() {
		t.Fatalf("child: got no output (%v), want a command", out.Err())
	}
	_, err := openNode(context.Background(), testOptions(t, dir))
	want := fmt.Sprintf("process %d", cmd.Process.Pid)
	if !errors.Is(err, ErrDataDir) || !strings.Contains(err.Error(), want) {
		t.Errorf("got %v, want ErrDataDir naming %s", err, want)
	}
}
