package e2e

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// The exit codes of docs/reference/codes.md.
const (
	codeConfig  = 2
	codeDataDir = 3
	codeAddress = 4
	codeStorage = 5
	codeRemoved = 7
	codeEntry   = 6
)

// startOnce runs serve until it ends, and returns exit code and output. If serve starts
// successfully, the test fails and kills it.
func startOnce(t *testing.T, env []string, args ...string) (code int, output string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), readyTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, Binary(t), append([]string{"serve"}, args...)...)
	cmd.Env, cmd.SysProcAttr, cmd.Dir = append(cleanEnv(), env...), sysProcAttr(), t.TempDir()
	var out bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &out
	err := cmd.Run()
	var exit *exec.ExitError
	if err != nil && !errors.As(err, &exit) {
		t.Fatal(err)
	}
	if ctx.Err() != nil {
		t.Fatalf("the replica runs with %q:\n%s", args, tail(out.String(), 2000))
	}
	return cmd.ProcessState.ExitCode(), out.String()
}

// wantNoFaults checks that a replica's log shows no bugs of ours.
func wantNoFaults(t *testing.T, r *Replica) {
	t.Helper()
	log := r.Log()
	for _, word := range []string{"panic", "DATA RACE", "goroutine 1 [", "bug:", "diverged", "states differ"} {
		if before, after, found := strings.Cut(log, word); found {
			excerpt := before[strings.LastIndexByte(before, '\n')+1:] + word + after
			t.Errorf("the log of the replica on %s has %q: %.2000s", r.PeerAddr(), word, excerpt)
		}
	}
}

// wantExit checks the exit code and the last line of output, which is meant for people.
func wantExit(t *testing.T, code int, output string, wantCode int, words ...string) {
	t.Helper()
	if code != wantCode {
		t.Errorf("exit code %d, want %d", code, wantCode)
	}
	said := output[max(0, strings.LastIndex(output, "kvctrld: ")):]
	for _, w := range words {
		if !strings.Contains(said, w) {
			t.Errorf("the last words have no %q", w)
		}
	}
	if strings.Contains(output, "panic:") || strings.Contains(output, "goroutine 1 [") ||
		strings.Contains(output, "DATA RACE") {
		t.Error("the process ended with a trace")
	}
	if t.Failed() {
		t.Logf("output:\n%s", tail(output, 4000))
	}
}

// freeArgs returns the flags of a replica that listens on free ports.
func freeArgs(t *testing.T, dir string) []string {
	base := FreePorts(t, 5)
	return []string{"--host", "127.0.0.1", "--port", fmt.Sprint(base), "--data-dir", dir, "--peer-addr", addr(base + 4),
		"--monitor-ports", fmt.Sprintf(`{"pull":%d,"reply":%d,"heartbeat":%d}`, base+1, base+2, base+3)}
}

// separate runs a case that needs its own process.
func (b *badInputEnv) separate(t *testing.T, name string, f func(t *testing.T)) {
	t.Helper()
	b.cases++
	t.Run(name, f)
}

// badStart uses command lines, environments and files with missing names or impossible
// values: the exit code must be 2, every error must be named, and nothing may be written.
func badStart(t *testing.T, b *badInputEnv) {
	file := func(text string) []string {
		return []string{"--config", mustFile(t, filepath.Join(t.TempDir(), "kvctrl.yaml"), text)}
	}
	for _, c := range []struct {
		name  string
		args  []string
		env   []string
		words []string // parts of the error message
	}{
		{name: "an unknown flag", args: []string{"--prot", "9000"}, words: []string{"--prot"}},
		{name: "an unknown short flag", args: []string{"-z"}, words: []string{"unknown flag: -z"}},
		{name: "a flag without its value", args: []string{"--port"}, words: []string{"--port"}},
		{name: "a port of letters", args: []string{"--port", "http"}, words: []string{"--port", "http"}},
		{name: "a port below zero", args: []string{"--port", "-1"}, words: []string{"port is -1"}},
		{name: "port 65536", args: []string{"--port", "65536"}, words: []string{"65536", "65535"}},
		{name: "ports that are no JSON", args: []string{"--monitor-ports", "8300,8400"},
			words: []string{"monitor-ports", "JSON"}},
		{name: "ports without reply", args: []string{"--monitor-ports", `{"pull":8300}`},
			words: []string{`"reply" is missing`}},
		{name: "ports with an unknown name", args: []string{"--monitor-ports", `{"pull":1,"reply":2,"hartbeat":3}`},
			words: []string{"hartbeat"}},
		{name: "a pull port of 70000", args: []string{"--monitor-ports", `{"pull":70000,"reply":2}`},
			words: []string{"pull is 70000"}},
		{name: "a pull port in words", args: []string{"--monitor-ports", `{"pull":"a","reply":2}`},
			words: []string{"monitor-ports"}},
		{name: "an old port of 70000", args: []string{"--monitor-port", "70000"},
			words: []string{"monitor-port is 70000"}},
		{name: "a port twice", args: []string{"--monitor-ports", `{"pull":8300,"reply":8300}`},
			words: []string{"8300", "pull"}},
		{name: "a check every 0 seconds", args: []string{"--health-check-interval", "0"},
			words: []string{"health-check-interval is 0"}},
		{name: "a worker timeout of 0", args: []string{"--lmcache-worker-timeout", "0"},
			words: []string{"lmcache-worker-timeout"}},
		{name: "a peer address without a port", args: []string{"--peer-addr", "127.0.0.1"},
			words: []string{"peer-addr", "host:port"}},
		{name: "a peer address that nobody can dial", args: []string{"--peer-addr", "0.0.0.0:9400"},
			words: []string{"0.0.0.0:9400", "--peer-advertise"}},
		{name: "a peer address to advertise without a port", args: []string{"--peer-advertise", "here"},
			words: []string{"peer-advertise", "host:port"}},
		{name: "a node id with blanks", args: []string{"--node-id", "node one"}, words: []string{"node one"}},
		{name: "a node id of 100 letters", args: []string{"--node-id", strings.Repeat("n", 100)},
			words: []string{"node", "64"}},
		{name: "an unknown log store", args: []string{"--log-store", "paper"}, words: []string{"paper", "bolt or wal"}},
		{name: "a snapshot every byte", args: []string{"--log-bytes-snapshot", "1"},
			words: []string{"log-bytes-snapshot is 1"}},
		{name: "an unknown hash profile", args: []string{"--hash", "md5"}, words: []string{"md5"}},
		{name: "a hash profile that cannot be computed", args: []string{"--hash", "builtin@seed=random"},
			words: []string{"random"}},
		{name: "chunks of 0 tokens", args: []string{"--chunk-size", "0"}, words: []string{"chunk size 0"}},
		{name: "chunks of a third of a token", args: []string{"--chunk-size", "0.3"},
			words: []string{"chunk-size", "0.3"}},
		{name: "a threshold of 2", args: []string{"--full-sync-completion-threshold", "2"},
			words: []string{"full-sync-completion-threshold is 2"}},
		{name: "a threshold in words", args: []string{"--full-sync-completion-threshold", "most"},
			words: []string{"most"}},
		{name: "a threshold of NaN", args: []string{"full_sync_completion_threshold=nan"},
			words: []string{"full-sync-completion-threshold"}},
		{name: "a sync timeout of a millisecond", args: []string{"--full-sync-timeout", "1ms"},
			words: []string{"full-sync-timeout is 1ms"}},
		{name: "no syncs", args: []string{"--max-syncs", "0"}, words: []string{"max-syncs is 0"}},
		{name: "a worker deadline of nothing", args: []string{"--worker-deadline", "0s"},
			words: []string{"worker-deadline"}},
		{name: "a worker deadline in words", args: []string{"--worker-deadline", "soon"},
			words: []string{"worker-deadline", "soon"}},
		{name: "bodies of 1 byte", args: []string{"--max-body", "1"}, words: []string{"max-body is 1"}},
		{name: "an unknown log level", args: []string{"--log-level", "loud"}, words: []string{"loud", "trace, debug"}},
		{name: "an unknown log format", args: []string{"--log-format", "xml"}, words: []string{"xml", "text or json"}},
		{name: "a certificate without a key", args: []string{"--tls-cert", "c.pem"},
			words: []string{"tls-cert and tls-key"}},
		{name: "an authority without a certificate", args: []string{"--tls-ca", "ca.pem"}, words: []string{"tls-ca"}},
		{
			name: "a certificate that is not there",
			args: []string{"--tls-cert", "/nonexistent/c.pem", "--tls-key",
				"/nonexistent/k.pem"},
			words: []string{"/nonexistent/c.pem"},
		},
		{name: "an address to advertise of 2000 bytes",
			args: []string{"--advertise-url", "http://" + strings.Repeat("x", 2000)}, words: []string{"2007 bytes"}},
		{name: "a word without =", args: []string{"fast"}, words: []string{`"fast"`, "key=value"}},
		{name: "an unknown key in a word", args: []string{"speed=9"}, words: []string{"speed", "serve --help"}},
		{name: "all faults at once", args: []string{"--port", "-1", "--log-level", "loud", "--chunk-size", "0"},
			words: []string{"port is -1", "loud", "chunk size 0"}},
		{name: "environment: an unknown name", env: []string{"KVCTRL_PROT=1"},
			words: []string{"KVCTRL_PROT", `"port"`}},
		{name: "environment: a bad value", env: []string{"KVCTRL_PORT=http"}, words: []string{"KVCTRL_PORT", "http"}},
		{name: "environment: LMCache's, unknown", env: []string{"LMCACHE_CONTROLLER_CONTROLER_PORT=1"},
			words: []string{"LMCACHE_CONTROLLER_CONTROLER_PORT"}},
		{name: "environment: LMCache's, a bad value", env: []string{"LMCACHE_CONTROLLER_CONTROLLER_PORT=x"},
			words: []string{"LMCACHE_CONTROLLER_CONTROLLER_PORT"}},
		{name: "environment: a file that is not there", env: []string{"KVCTRL_CONFIG=/nonexistent/kvctrl.yaml"},
			words: []string{"KVCTRL_CONFIG", "/nonexistent/kvctrl.yaml"}},
		{name: "file: not there", args: []string{"--config", "/nonexistent/kvctrl.yaml"},
			words: []string{"/nonexistent/kvctrl.yaml"}},
		{name: "file: a directory", args: []string{"--config", t.TempDir()}, words: []string{"directory"}},
		{name: "file: an unknown key", args: file("port: 9000\nchunk_sise: 16\n"),
			words: []string{"chunk_sise", `"chunk-size"`}},
		{name: "file: no YAML", args: file("port: [9000\n"), words: []string{"kvctrl.yaml"}},
		{name: "file: tabs", args: file("\tport: 9000\n"), words: []string{"kvctrl.yaml"}},
		{name: "file: a list", args: file("- port\n- 9000\n"), words: []string{"kvctrl.yaml"}},
		{name: "file: a word", args: file("port\n"), words: []string{"kvctrl.yaml"}},
		{name: "file: a key twice", args: file("port: 1\nport: 2\n"), words: []string{"port"}},
		{name: "file: a port of letters", args: file("port: http\n"), words: []string{"port", "http"}},
		{name: "file: a map for a number", args: file("chunk-size:\n  tokens: 16\n"), words: []string{"chunk-size"}},
		{name: "file: a list for a number", args: file("chunk-size: [16, 32]\n"), words: []string{"chunk-size"}},
		{name: "file: random bytes", args: file("\x00\x01\xff\xfe{{{"), words: []string{"kvctrl.yaml"}},
		{name: "file: pickle", args: file("!!python/object/apply:os.system ['true']\n"),
			words: []string{"kvctrl.yaml"}},
	} {
		b.separate(t, c.name, func(t *testing.T) {
			dir := filepath.Join(t.TempDir(), "data")
			code, output := startOnce(t, c.env, append([]string{"--data-dir", dir}, c.args...)...)
			wantExit(t, code, output, codeConfig, c.words...)
			if _, err := os.Stat(dir); !errors.Is(err, os.ErrNotExist) {
				t.Errorf("the data directory was made: %v", err)
			}
		})
	}
	badAddresses(t, b)
}

func mustFile(t *testing.T, path, text string) string {
	t.Helper()
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// badAddresses uses ports that are taken and addresses of other machines: the exit code
// must be 4, and the data directory must not change.
func badAddresses(t *testing.T, b *badInputEnv) {
	taken := b.r.Ports
	replace := func(args []string, flag, value string) []string {
		return append(args, flag, value) // the last one counts
	}
	for _, c := range []struct {
		name  string
		flag  string
		value string
		words []string
	}{
		{"REST port in use", "--port", fmt.Sprint(taken.REST), []string{fmt.Sprint(taken.REST), "in use"}},
		{"pull port in use", "--monitor-ports", fmt.Sprintf(`{"pull":%d,"reply":0,"heartbeat":0}`, taken.Pull),
			[]string{fmt.Sprint(taken.Pull), "monitor-ports", "pull", "in use"}},
		{"old pull port in use", "--monitor-port", fmt.Sprint(taken.Pull),
			[]string{fmt.Sprint(taken.Pull), "--monitor-port", "in use"}},
		{"reply port in use", "--monitor-ports", fmt.Sprintf(`{"pull":0,"reply":%d,"heartbeat":0}`, taken.Reply),
			[]string{fmt.Sprint(taken.Reply), "reply", "in use"}},
		{"heartbeat port in use", "--monitor-ports", fmt.Sprintf(`{"pull":0,"reply":0,"heartbeat":%d}`,
			taken.Heartbeat), []string{fmt.Sprint(taken.Heartbeat), "heartbeat", "in use"}},
		{"peer port in use", "--peer-addr", addr(taken.Peer), []string{addr(taken.Peer), "--peer-addr", "in use"}},
		{"an address of another host", "--host", "203.0.113.1", []string{"203.0.113.1", "--host"}},
		{"a peer address of another host", "--peer-addr", "203.0.113.1:9400",
			[]string{"203.0.113.1:9400", "--peer-addr"}},
		{"a host name that nobody has", "--host", "nobody.invalid", []string{"nobody.invalid", "--host"}},
	} {
		b.separate(t, c.name, func(t *testing.T) {
			dir := filepath.Join(t.TempDir(), "data")
			code, output := startOnce(t, nil, replace(freeArgs(t, dir), c.flag, c.value)...)
			wantExit(t, code, output, codeAddress, c.words...)
			if _, err := os.Stat(dir); c.flag != "--peer-addr" && !errors.Is(err, os.ErrNotExist) {
				t.Errorf("the data directory was made: %v", err)
			}
		})
	}
	b.separate(t, "a port that a program without SO_REUSEADDR has", func(t *testing.T) {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		defer l.Close()
		_, port, _ := net.SplitHostPort(l.Addr().String())
		code, output := startOnce(t, nil, append(freeArgs(t, filepath.Join(t.TempDir(), "data")), "--port", port)...)
		wantExit(t, code, output, codeAddress, port, "in use")
	})
}
