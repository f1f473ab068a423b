package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"
)

// soon is the timeout for everything that involves no failover.
const soon = 10 * time.Second

// TestMain runs main if LLMD_PROGRAM is set, so that tests can start an indexer as a process and kill it.
func TestMain(m *testing.M) {
	if os.Getenv("LLMD_PROGRAM") != "" {
		main()
		return
	}
	os.Exit(m.Run())
}

// indexer is a process that runs this command.
type indexer struct {
	events, http string
	log          string
	process      *exec.Cmd
}

// startIndexer returns once the indexer answers.
func startIndexer(t *testing.T) *indexer { return startIndexerAt(t, freeAddress(t)) }

func startIndexerAt(t *testing.T, events string) *indexer {
	i := &indexer{events: "tcp://" + events, http: freeAddress(t), log: filepath.Join(logs(t), "llmd-"+events+".log")}
	i.start(t)
	t.Cleanup(i.kill)
	return i
}

func (i *indexer) start(t *testing.T) {
	t.Helper()
	i.process = begin(t, i.log, os.Args[0], "--events", i.events, "--http", i.http)
	eventually(t, soon, "the indexer answers", func() error {
		_, err := i.ask(question{})
		return err
	})
}

func (i *indexer) kill() {
	_ = i.process.Process.Kill()
	_ = i.process.Wait()
}

func (i *indexer) ask(q question) (scores map[string]float64, err error) {
	body, err := json.Marshal(q)
	if err != nil {
		return nil, err
	}
	resp, err := (&http.Client{Timeout: 5 * time.Second}).Post("http://"+i.http+"/score", "application/json",
		bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("status %d", resp.StatusCode)
	}
	return scores, json.NewDecoder(resp.Body).Decode(&scores)
}

// await fails unless the answer becomes want within limit.
func (i *indexer) await(t *testing.T, limit time.Duration, q question, want map[string]float64) {
	t.Helper()
	eventually(t, limit, "llm-d's scores", func() error {
		got, err := i.ask(q)
		if err != nil {
			return err
		}
		if !maps.EqualFunc(got, want, near) {
			return fmt.Errorf("%d tokens from %d on: %v, want %v", len(q.TokenIDs), q.TokenIDs[0], got, want)
		}
		return nil
	})
}

func near(a, b float64) bool { return math.Abs(a-b) < 1e-6 }

// ids returns the token ids from first to last.
func ids(first, last uint32) []uint32 {
	tokens := make([]uint32, 0, last-first+1)
	for id := first; id <= last; id++ {
		tokens = append(tokens, id)
	}
	return tokens
}

// begin starts a process, and appends its output to the file log. The caller must end it.
func begin(t *testing.T, log, program string, args ...string) *exec.Cmd {
	t.Helper()
	out, err := os.OpenFile(log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		t.Fatal(err)
	}
	defer out.Close()
	cmd := exec.Command(program, args...)
	cmd.Env = append(environment(), "LLMD_PROGRAM=1")
	cmd.Stdout, cmd.Stderr = out, out
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	return cmd
}

// eventually fails unless f succeeds within limit.
func eventually(t *testing.T, limit time.Duration, what string, f func() error) {
	t.Helper()
	for began := time.Now(); ; time.Sleep(20 * time.Millisecond) {
		err := f()
		if err == nil {
			return
		}
		if time.Since(began) > limit {
			t.Fatalf("%s: not within %v: %v", what, limit, err)
		}
	}
}

// given has the addresses that freeAddress has returned.
var given = map[string]bool{}

// freeAddress returns an unused loopback address, and never the same one twice.
func freeAddress(t *testing.T) string {
	t.Helper()
	for {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		a := l.Addr().String()
		if err := l.Close(); err != nil {
			t.Fatal(err)
		}
		if !given[a] {
			given[a] = true
			return a
		}
	}
}
