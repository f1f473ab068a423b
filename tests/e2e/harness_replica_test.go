package e2e

import (
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

const (
	readyTimeout = 2 * time.Minute // allows for the race detector on a busy machine
	exitTimeout  = time.Minute
)

// Options are the differences from a default replica.
type Options struct {
	DataDir     string   // default: see defaultDataParent
	Binary      string   // default: built from this checkout
	Args        []string // additional flags
	Coordinator bool     // kvctrld coordinator instead of serve; Ports.REST is its port
	Env         []string // additional environment variables, NAME=value
	NoHeartbeat bool     // no heartbeat port
	NoWait      bool     // return when the process is started, without waiting until it is ready
	// UnsafeCommands is for a load that keeps storing on unmodified engines while it clears them. The previous
	// release lacks the flag, and behaves the same without it.
	UnsafeCommands bool

	host      string // default 127.0.0.1
	ports     Ports  // default: free ones
	namespace string // name of the network namespace; default: the test's own

	security *security // default: plaintext without tokens
}

// Ports are the ports of a replica, all on the same address.
type Ports struct {
	REST, Pull, Reply, Heartbeat, Peer int // Heartbeat is 0 if there is no such port
}

// Replica is a kvctrld serve or kvctrld coordinator process, which can be stopped and restarted.
//
// Only URL, the Addr methods, Log, Epoch and Starts are safe for concurrent use.
type Replica struct {
	Host    string
	Ports   Ports
	DataDir string

	t       testing.TB
	opts    Options
	logPath string
	client  *http.Client
	proc    *process
	epoch   atomic.Uint64 // odd while it is expected to respond; see Epoch
	starts  atomic.Int64
}

// Start starts a replica and returns when /readyz returns 200. The test's cleanup kills it
// if it is still running, and prints its log if the test failed.
func Start(t testing.TB, o Options) *Replica {
	t.Helper()
	r := newReplica(t, o)
	r.launch()
	if o.NoWait {
		return r
	}
	// Another process may take a port between the check and the bind.
	for range 3 {
		err := r.awaitReady()
		if err == nil {
			return r
		}
		if !r.portTaken() {
			t.Fatal(err)
		}
		r.allocatePorts()
		r.launch()
	}
	if err := r.awaitReady(); err != nil {
		t.Fatal(err)
	}
	return r
}

// newReplica prepares a replica without starting it.
func newReplica(t testing.TB, o Options) *Replica {
	t.Helper()
	r := &Replica{t: t, opts: o, Host: o.host, Ports: o.ports, DataDir: o.DataDir,
		client: o.security.client(20*time.Second, &http.Transport{DisableKeepAlives: true})}
	if o.security != nil {
		r.opts.Env = slices.Concat(o.security.replicaEnv, o.Env)
	}
	if r.Host == "" {
		r.Host = loopback
	}
	if r.DataDir == "" {
		r.DataDir = filepath.Join(defaultDataParent(t, o.Args), "data")
	}
	r.logPath = filepath.Join(t.TempDir(), "kvctrld.log")
	if o.Binary == "" {
		r.opts.Binary = Binary(t)
	}
	if r.Ports == (Ports{}) {
		r.allocatePorts()
	}
	t.Cleanup(func() {
		r.Kill()
		if t.Failed() && (!isBenchmark(t) || testing.Verbose()) { // A slow benchmark is a failure.
			t.Logf("log of the replica on %s:\n%s", r.address(r.Ports.REST), tail(r.Log(), 16<<10))
		}
	})
	return r
}

// defaultDataParent returns a temporary directory. It is in memory, so that a slow disk cannot fail a test. The
// exceptions are benchmarks, which measure the disk too, and the WAL, whose segments are slow to preallocate in memory.
func defaultDataParent(t testing.TB, args []string) string {
	if isBenchmark(t) || slices.Contains(args, "wal") {
		return t.TempDir()
	}
	return testutil.MemoryDir(t)
}

func isBenchmark(t testing.TB) bool {
	_, ok := t.(*testing.B)
	return ok
}

// portTaken reports whether the replica exited because another process has one of its
// ports.
func (r *Replica) portTaken() bool {
	return r.proc.exited() && strings.Contains(strings.ToLower(r.Log()), "address already in use")
}

func (r *Replica) allocatePorts() {
	r.t.Helper()
	base := FreePorts(r.t, 5)
	r.Ports = Ports{REST: base, Pull: base + 1, Reply: base + 2, Heartbeat: base + 3, Peer: base + 4}
	if r.opts.NoHeartbeat {
		r.Ports.Heartbeat = 0
	}
}

// CommandLine returns the arguments with which the replica is started, without the
// program's name.
func (r *Replica) CommandLine() []string {
	monitor := fmt.Sprintf(`{"pull":%d,"reply":%d}`, r.Ports.Pull, r.Ports.Reply)
	if r.Ports.Heartbeat != 0 {
		monitor = fmt.Sprintf(`{"pull":%d,"reply":%d,"heartbeat":%d}`, r.Ports.Pull, r.Ports.Reply, r.Ports.Heartbeat)
	}
	args := []string{"serve", "--monitor-ports", monitor}
	if r.opts.Coordinator {
		args = []string{"coordinator"}
	}
	args = append(args, "--host", r.Host, "--port", strconv.Itoa(r.Ports.REST), "--peer-addr", r.PeerAddr(),
		"--data-dir", r.DataDir)
	if r.opts.UnsafeCommands && exec.Command(r.opts.Binary, "serve", "--unsafe-commands", "--help").Run() == nil {
		args = append(args, "--unsafe-commands")
	}
	return append(args, r.opts.Args...)
}

func (r *Replica) launch() {
	r.t.Helper()
	p, err := launch(r.opts.Binary, r.CommandLine(), append(cleanEnv(), r.opts.Env...), r.logPath,
		r.opts.namespace)
	if err != nil {
		r.t.Fatal(err)
	}
	r.proc = p
	r.starts.Add(1)
}

// cleanEnv returns the test's environment without the variables that configure kvctrld.
func cleanEnv() []string {
	var env []string
	for _, kv := range os.Environ() {
		if !strings.HasPrefix(kv, "KVCTRL_") && !strings.HasPrefix(kv, "LMCACHE_") &&
			!strings.HasPrefix(kv, "PYTHONHASHSEED=") {
			env = append(env, kv)
		}
	}
	return env
}

// AwaitReady waits until /readyz returns 200.
func (r *Replica) AwaitReady() {
	r.t.Helper()
	if err := r.awaitReady(); err != nil {
		r.t.Fatal(err)
	}
}

var errExited = errors.New("the replica exited")

func (r *Replica) awaitReady() error {
	var exited error
	err := Poll(readyTimeout, func() error {
		if r.proc.exited() {
			exited = fmt.Errorf("%w: %v", errExited, r.proc.err)
			return nil
		}
		resp, err := r.client.Get(r.URL("/readyz"))
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		body, err := io.ReadAll(resp.Body)
		if err != nil {
			return err
		}
		if resp.StatusCode != http.StatusOK {
			return fmt.Errorf("/readyz: status %d: %s", resp.StatusCode, body)
		}
		return nil
	})
	if err = errors.Join(exited, err); err != nil {
		return fmt.Errorf("replica on %s is not ready: %w", r.address(r.Ports.REST), err)
	}
	r.setLive(true)
	return nil
}

// Epoch reports whether the replica is live: it has become ready, and has not been killed, stopped or paused since.
// The epoch increases whenever that changes, so a request must succeed if the replica is live in the same epoch before
// and after it.
func (r *Replica) Epoch() (epoch uint64, live bool) {
	epoch = r.epoch.Load()
	return epoch, epoch%2 == 1
}

// Starts returns how many times the replica has been started.
func (r *Replica) Starts() int { return int(r.starts.Load()) }

// ExpectDown declares that the replica may exit at any time from now on.
func (r *Replica) ExpectDown() { r.setLive(false) }

func (r *Replica) setLive(live bool) {
	if _, is := r.Epoch(); is != live {
		r.epoch.Add(1)
	}
}

// URL returns the REST address for a path such as "/lookup".
func (r *Replica) URL(path string) string {
	return r.opts.security.scheme() + "://" + r.address(r.Ports.REST) + path
}

// PullAddr, ReplyAddr and HeartbeatAddr return the worker sockets as host:port; PeerAddr
// returns the address at which other replicas reach this one.
func (r *Replica) PullAddr() string      { return r.address(r.Ports.Pull) }
func (r *Replica) ReplyAddr() string     { return r.address(r.Ports.Reply) }
func (r *Replica) HeartbeatAddr() string { return r.address(r.Ports.Heartbeat) }
func (r *Replica) PeerAddr() string      { return r.address(r.Ports.Peer) }

func (r *Replica) address(port int) string { return net.JoinHostPort(r.Host, strconv.Itoa(port)) }

const loopback = "127.0.0.1"

func addr(port int) string { return net.JoinHostPort(loopback, strconv.Itoa(port)) }

// Use selects the binary for the next start.
func (r *Replica) Use(binary string) { r.opts.Binary = binary }

// Pid returns the ID of the current process.
func (r *Replica) Pid() int { return r.proc.cmd.Process.Pid }

// Running reports whether the process is still running.
func (r *Replica) Running() bool { return r.proc != nil && !r.proc.exited() }

// Kill sends SIGKILL and waits for the process to exit. It does nothing if the process has
// already exited.
func (r *Replica) Kill() {
	r.t.Helper()
	r.setLive(false)
	if r.proc == nil {
		return
	}
	if err := r.proc.signal(syscall.SIGKILL); err != nil {
		r.t.Error(err)
	}
	<-r.proc.done
}

// Signal sends a signal without waiting for its effect.
func (r *Replica) Signal(s os.Signal) {
	r.t.Helper()
	if err := r.proc.signal(s); err != nil {
		r.t.Error(err)
	}
}

// Pause stops the process (SIGSTOP) and returns when it has stopped.
func (r *Replica) Pause() {
	r.t.Helper()
	r.setLive(false)
	r.Signal(syscall.SIGSTOP)
	if err := r.proc.awaitStopped(exitTimeout); err != nil {
		r.t.Fatal(err)
	}
}

// Resume continues a paused process. It is not live before AwaitReady.
func (r *Replica) Resume() {
	r.t.Helper()
	r.Signal(syscall.SIGCONT)
}

// Terminate asks the process to stop with SIGTERM and returns its exit code.
func (r *Replica) Terminate() int {
	r.t.Helper()
	r.setLive(false)
	r.Signal(syscall.SIGTERM)
	return r.AwaitExit()
}

// AwaitExit waits for the process to exit by itself and returns its exit code, or -1 if a
// signal killed it.
func (r *Replica) AwaitExit() int {
	r.t.Helper()
	select {
	case <-r.proc.done:
	case <-time.After(exitTimeout):
		r.t.Fatalf("replica on %s did not exit within %s", r.address(r.Ports.REST), exitTimeout)
	}
	return r.proc.exitCode()
}

// Restart starts the binary again with the same data directory and ports, and returns when
// it is ready. If args are given, they replace Options.Args. The previous process must have
// exited.
func (r *Replica) Restart(args ...string) {
	r.t.Helper()
	r.Relaunch(args...)
	r.AwaitReady()
}

// Relaunch is like Restart, but does not wait.
func (r *Replica) Relaunch(args ...string) {
	r.t.Helper()
	if r.Running() {
		r.t.Fatalf("restart of the replica on %s, which is still running", r.address(r.Ports.REST))
	}
	if len(args) > 0 {
		r.opts.Args = args
	}
	r.launch()
}

// Log returns the output of all starts.
func (r *Replica) Log() string {
	b, err := os.ReadFile(r.logPath)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return "no log: " + err.Error()
	}
	return string(b)
}

func tail(s string, limit int) string {
	if len(s) > limit {
		return "... " + s[len(s)-limit:]
	}
	return s
}
