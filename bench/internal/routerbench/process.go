package main

import (
	"bytes"
	"context"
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
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const startTimeout = 3 * time.Minute

// environment owns the files, sockets, goroutines and processes of a run. They end with its context.
type environment struct {
	programs
	ctx        context.Context
	fail       context.CancelCauseFunc
	dir        string
	client     *http.Client
	processes  []*process
	goroutines sync.WaitGroup
}

func newEnvironment(ctx context.Context, paths programs) (*environment, error) {
	dir, err := os.MkdirTemp("", "kvctrl-routerbench-")
	if err != nil {
		return nil, err
	}
	env := &environment{programs: paths, dir: dir}
	env.client = &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 256, DisableCompression: true}}
	env.ctx, env.fail = context.WithCancelCause(ctx)
	return env, nil
}

func (env *environment) close() {
	env.fail(nil)
	env.goroutines.Wait()
	for _, p := range env.processes {
		p.closeThreads()
	}
	env.client.CloseIdleConnections()
	os.RemoveAll(env.dir)
}

// closeAtEnd calls a function when the run ends.
func (env *environment) closeAtEnd(closer func()) { context.AfterFunc(env.ctx, closer) }

// listen opens a loopback port.
func (env *environment) listen() (net.Listener, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err == nil {
		env.closeAtEnd(func() { listener.Close() })
	}
	return listener, err
}

// serve serves HTTP on a new port, and returns its address.
func (env *environment) serve(handler http.Handler) (string, error) {
	listener, err := env.listen()
	if err != nil {
		return "", err
	}
	server := &http.Server{Handler: handler, ReadHeaderTimeout: runTimeout}
	env.closeAtEnd(func() { server.Close() })
	env.goroutines.Go(func() { _ = server.Serve(listener) }) // It fails only when it is closed.
	return listener.Addr().String(), nil
}

// writeFile replaces a file atomically, and returns its path.
func (env *environment) writeFile(name string, content []byte) (string, error) {
	path := filepath.Join(env.dir, name)
	return path, errors.Join(os.WriteFile(path+".new", content, 0o600), os.Rename(path+".new", path))
}

// call sends an HTTP request, and returns an error unless it succeeds.
func (env *environment) call(ctx context.Context, method, url string, body []byte) error {
	request, err := http.NewRequestWithContext(ctx, method, url, bytes.NewReader(body))
	if err != nil {
		return err
	}
	request.Header.Set("Content-Type", "application/json")
	response, err := env.client.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	content, err := io.ReadAll(io.LimitReader(response.Body, 1<<20))
	if response.StatusCode/100 != 2 {
		return fmt.Errorf("%s: %s: %s", url, response.Status, content)
	}
	return err
}

// process is a running program.
type process struct {
	log     string     // the path of its output
	tasks   string     // the directory of its threads in /proc
	threads []*os.File // their stat files
}

// launch starts a program. If it exits, the run fails with the end of its log.
func (env *environment) launch(program string, args ...string) (*process, error) {
	log, err := os.CreateTemp(env.dir, filepath.Base(program)+"-*.log")
	if err != nil {
		return nil, err
	}
	defer log.Close()
	cmd := exec.CommandContext(env.ctx, program, args...)
	cmd.Stdout, cmd.Stderr = log, log
	cmd.Env = slices.DeleteFunc(os.Environ(), func(v string) bool { return strings.HasPrefix(v, "KVCTRL_") })
	// The programs handle one request at a time, so more threads would only spin.
	cmd.Env = append(cmd.Env, "GOMAXPROCS=1", "GOGC=400", "TOKIO_WORKER_THREADS=1")
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	env.goroutines.Go(func() {
		err := cmd.Wait()
		output, _ := os.ReadFile(log.Name())
		env.fail(fmt.Errorf("%s exited (%v): %s", program, err, output[max(0, len(output)-2000):]))
	})
	p := &process{log: log.Name(), tasks: fmt.Sprintf("/proc/%d/task", cmd.Process.Pid)}
	env.processes = append(env.processes, p)
	return p, nil
}

// settle waits until all threads of the process sleep. A write to a loopback socket wakes its reader before it returns,
// so the process has then handled everything that was sent to it. Routers acknowledge no KV events, and may update
// their load only after they have relayed a response.
func (p *process) settle(ctx context.Context) error {
	// On a busy machine, frequent checks would take the CPU from the process.
	for pause := 200 * time.Microsecond; p.isBusy(); pause = min(2*pause, 20*time.Millisecond) {
		if !backoff.Sleep(ctx, pause) {
			return context.Cause(ctx)
		}
	}
	return nil
}

// isBusy reports whether a thread of the process is running or waits for a disk. It keeps the threads' stat files open
// between calls. If the set of threads has changed, it reopens the files and returns true, so the caller asks again.
func (p *process) isBusy() bool {
	const stateField, numThreadsField = 0, 17 // after the name
	var buffer [256]byte
	for _, thread := range p.threads {
		n, _ := thread.ReadAt(buffer[:], 0) // A thread that has exited has no fields.
		stat := bytes.Fields(buffer[bytes.LastIndexByte(buffer[:n], ')')+1 : n])
		if len(stat) <= numThreadsField || string(stat[numThreadsField]) != strconv.Itoa(len(p.threads)) {
			p.closeThreads()
			break
		}
		if state := string(stat[stateField]); state == "R" || state == "D" {
			return true
		}
	}
	if p.threads != nil {
		return false
	}
	entries, _ := os.ReadDir(p.tasks) // launch reports a process that has exited.
	for _, entry := range entries {
		if thread, err := os.Open(filepath.Join(p.tasks, entry.Name(), "stat")); err == nil {
			p.threads = append(p.threads, thread)
		}
	}
	return true
}

func (p *process) closeThreads() {
	for _, thread := range p.threads {
		thread.Close()
	}
	p.threads = nil
}

// retry calls try until it succeeds, while a program starts or reloads a file.
func retry(ctx context.Context, try func() error) error {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	for {
		if err := try(); err == nil || !backoff.Sleep(ctx, 100*time.Millisecond) {
			return err
		}
	}
}

// portsTried makes parallel runs choose different ports.
var portsTried atomic.Int64

// freePorts returns ports that were free a moment ago. They are below the ephemeral range, where no connection can take
// one while a program starts.
func freePorts(n int) (ports []string, err error) {
	const first, count = 20_000, 10_000
	for range count {
		port := strconv.Itoa(first + (os.Getpid()+int(portsTried.Add(1)))%count)
		if listener, err := net.Listen("tcp", "127.0.0.1:"+port); err == nil {
			listener.Close()
			ports = append(ports, port)
			if len(ports) == n {
				return ports, nil
			}
		}
	}
	return nil, fmt.Errorf("fewer than %d ports are free from %d on", n, first)
}

func loadAverage() (load float64) {
	content, _ := os.ReadFile("/proc/loadavg")
	_, _ = fmt.Sscan(string(content), &load) // The figure is only informative.
	return load
}
