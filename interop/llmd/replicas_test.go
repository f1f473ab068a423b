package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"
)

// replicas is a cluster of three `kvctrld coordinator` processes.
type replicas struct {
	urls      []string
	commands  [][]string
	processes []*exec.Cmd // nil: killed
}

// startReplicas starts a cluster that publishes KV events to the endpoint events, and waits until it has a leader.
// wrapper is an optional command that runs each replica.
func startReplicas(t *testing.T, events, podMap string, wrapper ...string) *replicas {
	program := os.Getenv("KVCTRLD")
	if program == "" {
		program = "../../bin/kvctrld"
	}
	dir := t.TempDir()
	mapFile := filepath.Join(dir, "pods.yaml")
	if err := os.WriteFile(mapFile, []byte(podMap), 0o600); err != nil {
		t.Fatal(err)
	}
	r := &replicas{}
	for range 3 {
		r.urls = append(r.urls, "http://"+freeAddress(t))
	}
	for n, url := range r.urls {
		host, port, _ := strings.Cut(strings.TrimPrefix(url, "http://"), ":")
		r.commands = append(r.commands, append(slices.Clone(wrapper), program, "coordinator",
			"--node-id", fmt.Sprint("replica-", n), "--data-dir", filepath.Join(dir, fmt.Sprint("data-", n)),
			"--host", host, "--port", port, "--peer-addr", freeAddress(t), "--join", strings.Join(r.urls, ","),
			"--bootstrap-expect", "3",
			"--health-check-interval", "0", // the servers of this test send no heartbeats
			"--kv-events-connect", events, "--kv-events-map", mapFile))
	}
	r.processes = make([]*exec.Cmd, len(r.urls))
	t.Cleanup(func() {
		for n := range r.processes {
			r.kill(n)
		}
	})
	r.start(t)
	return r
}

// start starts the replicas that are not running, and waits until all are ready.
func (r *replicas) start(t *testing.T) {
	t.Helper()
	for n, p := range r.processes {
		if p == nil {
			r.processes[n] = begin(t, filepath.Join(logs(t), fmt.Sprintf("replica-%d.log", n)), r.commands[n][0],
				r.commands[n][1:]...)
		}
	}
	eventually(t, 2*soon, "all are ready", func() error {
		for _, url := range r.urls {
			resp, err := (&http.Client{Timeout: 2 * time.Second}).Get(url + "/readyz")
			if err != nil {
				return err
			}
			_ = resp.Body.Close()
			if resp.StatusCode != http.StatusOK {
				return fmt.Errorf("%s: status %d", url, resp.StatusCode)
			}
		}
		_, err := r.leader()
		return err
	})
}

// leader returns the number of the replica that all running ones follow.
func (r *replicas) leader() (int, error) {
	led := -1
	for n, p := range r.processes {
		if p == nil {
			continue
		}
		resp, err := (&http.Client{Timeout: 2 * time.Second}).Get(r.urls[n] + "/admin/status")
		if err != nil {
			return 0, err
		}
		var status struct{ Leader struct{ URL string } }
		err = json.NewDecoder(resp.Body).Decode(&status)
		_ = resp.Body.Close()
		if err != nil {
			return 0, err
		}
		followed := slices.Index(r.urls, status.Leader.URL)
		isRunning := followed >= 0 && r.processes[followed] != nil
		othersAgree := led < 0 || led == followed
		if !isRunning || !othersAgree {
			return 0, fmt.Errorf("replica %d follows %q", n, status.Leader.URL)
		}
		led = followed
	}
	if led < 0 {
		return 0, errors.New("none is running")
	}
	return led, nil
}

// killLeader ends the leader with kill -9.
func (r *replicas) killLeader(t *testing.T) {
	t.Helper()
	led, err := r.leader()
	if err != nil {
		t.Fatal(err)
	}
	r.kill(led)
}

func (r *replicas) kill(n int) { r.end(n, syscall.SIGKILL) }

func (r *replicas) end(n int, signal syscall.Signal) {
	if p := r.processes[n]; p != nil {
		_ = p.Process.Signal(signal)
		_ = p.Wait()
		r.processes[n] = nil
	}
}

// post sends a body to the first running replica, and retries until it is accepted.
func (r *replicas) post(t *testing.T, path string, body any) {
	t.Helper()
	b, err := json.Marshal(body)
	if err != nil {
		t.Fatal(err)
	}
	eventually(t, 2*soon, "POST "+path, func() error {
		for n, p := range r.processes {
			if p == nil {
				continue
			}
			resp, err := (&http.Client{Timeout: soon}).Post(r.urls[n]+path, "application/json",
				strings.NewReader(string(b)))
			if err != nil {
				return err
			}
			_ = resp.Body.Close()
			if resp.StatusCode != http.StatusOK {
				return fmt.Errorf("status %d", resp.StatusCode)
			}
			return nil
		}
		return errors.New("no replica is running")
	})
}

// logs returns the directory for the processes' logs. Set LLMD_LOGS to keep them.
func logs(t *testing.T) string {
	if dir := os.Getenv("LLMD_LOGS"); dir != "" {
		return dir
	}
	return t.TempDir()
}

// environment returns the test's environment without the variables that configure kvctrld.
func environment() (env []string) {
	for _, v := range os.Environ() {
		if !strings.HasPrefix(v, "KVCTRL") && !strings.HasPrefix(v, "LMCACHE") {
			env = append(env, v)
		}
	}
	return env
}
