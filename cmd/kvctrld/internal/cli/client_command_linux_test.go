package cli

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"golang.org/x/sys/unix"
)

// openTerminal opens a pseudo-terminal. The test types and reads at userEnd, and the command uses programEnd.
func openTerminal(t *testing.T) (userEnd, programEnd *os.File) {
	t.Helper()
	userEnd, err := os.OpenFile("/dev/ptmx", os.O_RDWR, 0)
	if err != nil {
		t.Skip("NOT TESTED: no terminals here: ", err)
	}
	t.Cleanup(func() { userEnd.Close() })
	if err := unix.IoctlSetPointerInt(int(userEnd.Fd()), unix.TIOCSPTLCK, 0); err != nil {
		t.Fatal(err)
	}
	n, err := unix.IoctlGetInt(int(userEnd.Fd()), unix.TIOCGPTN)
	if err != nil {
		t.Fatal(err)
	}
	programEnd, err = os.OpenFile(fmt.Sprintf("/dev/pts/%d", n), os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		t.Skip("NOT TESTED: no terminals here: ", err)
	}
	t.Cleanup(func() { programEnd.Close() })
	return userEnd, programEnd
}

// startConfirmationFixture starts a fake replica of both planes, which accepts and counts all writes. Its cluster has:
//
//   - three voters, of which the leader has not heard from n2 yet;
//   - a default quota of 5 GiB, the default tenant with 14.8 GiB, and the tenant "own" with 9 of its 10 GiB;
//   - the engine vllm-0 and the MP server mp-0, which are alive, and "dead" and "late", which are not.
func startConfirmationFixture(t *testing.T) (url string, writes *atomic.Int32) {
	responses := map[string]string{
		"/admin/status": `{"node_id":"n1","cluster_id":"c","leader":{"node_id":"n1"},"plane":"engines","workers":1,
			"servers":1,"ports":{"engines":PORT,"mp_servers":PORT},"nodes":[
			{"node_id":"n1","voter":true,"reachable":true},
			{"node_id":"n2","voter":true},
			{"node_id":"n3","voter":true,"reachable":true}]}`,
		"/quota": `{"by_cache_salt":[
			{"cache_salt":"","usage_gb":14.8},
			{"cache_salt":"own","usage_gb":9.0,"quota_exists":true,"quota_limit_gb":10.0}]}`,
		"/quota/config": `{"default_limit_gb":5.0}`,
		"/instances": `{"instances":[
			{"instance_id":"vllm-0","workers":[{"worker_id":0,"liveness":"alive"}]},
			{"instance_id":"dead","workers":[{"worker_id":0,"liveness":"suspect"}]}]}`,
		"/status":           `{"registry":{"seconds_since_heartbeat":{"mp-0":1.5,"late":25}}}`,
		"/admin/chunk-size": `{"chunk_size":256}`,
	}
	writes = new(atomic.Int32)
	var s *httptest.Server
	s = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodGet {
			writes.Add(1)
		}
		response := responses[r.URL.Path]
		if response == "" && r.Method != http.MethodGet {
			response = "{}"
		}
		_, _ = io.WriteString(w, strings.ReplaceAll(response, "PORT", portOf(s.URL)))
	}))
	t.Cleanup(s.Close)
	return s.URL, writes
}

// runOnTerminal runs a command whose stdin and stdout are a terminal, on which the user has typed input.
func runOnTerminal(t *testing.T, input string, args ...string) (code int, stderr string) {
	t.Helper()
	userEnd, programEnd := openTerminal(t)
	if _, err := io.WriteString(userEnd, input); err != nil {
		t.Fatal(err)
	}
	os.Stdin = programEnd
	var output bytes.Buffer
	code = runCommandLine(context.Background(), args, programEnd, &output)
	return code, output.String()
}

// A destructive command always warns, prompts only on a terminal, and changes nothing if the user declines.
func TestDestructiveCommands_AskForConfirmation(t *testing.T) {
	url, writes := startConfirmationFixture(t)
	stdin := os.Stdin
	t.Cleanup(func() { os.Stdin = stdin })

	for _, tt := range []struct {
		args       string
		wantStderr string // the warning; "" if the command is not destructive
		hasForce   bool   // --force also skips the prompt
	}{
		{args: "quota _default 0.5", wantStderr: "evict 14 GiB stored by _default"},
		{args: "quota _default 20"},
		{args: "quota own none", wantStderr: "4.0 GiB stored by own"}, // default quota applies
		{args: "quota _others 10", wantStderr: "4.8 GiB stored by _others"},
		{args: "quota _others none"},
		{args: "leave n3", wantStderr: "n3 is healthy. Without it, writes need 2 of 2 voters",
			hasForce: true},
		{args: "leave n2", wantStderr: "n2 may still be running", hasForce: true},
		{args: "forget vllm-0", wantStderr: "engine vllm-0 is alive"},
		{args: "forget vllm-0/0", wantStderr: "worker vllm-0/0 is alive"},
		{args: "forget mp-0 --storage", wantStderr: "MP server mp-0 is alive"},
		{args: "forget dead"},
		{args: "forget late"},
		{args: "chunk-size 512", wantStderr: "chunks of 256 tokens will be removed"},
		{args: "chunk-size 256"},
	} {
		t.Run(tt.args, func(t *testing.T) {
			args := append(strings.Fields(tt.args), "--addr", url)
			type outcome struct {
				code     int
				writes   int32
				prompted bool
			}
			// check compares the outcome of the command that has just run. The warning must always appear.
			check := func(when string, code int, stderr string, want outcome) {
				t.Helper()
				got := outcome{code: code, writes: writes.Swap(0), prompted: strings.Contains(stderr, "Continue?")}
				if got != want || !strings.Contains(stderr, tt.wantStderr) {
					t.Errorf("%s: got %+v and %q, want %+v and the warning %q", when, got, stderr, want, tt.wantStderr)
				}
			}
			isDestructive := tt.wantStderr != ""
			done := outcome{writes: 1}

			code, stderr := runOnTerminal(t, "n\n", args...)
			if isDestructive {
				check("declined", code, stderr, outcome{code: exitFailed, prompted: true})
			} else {
				check("not destructive", code, stderr, done)
			}

			code, stderr = runOnTerminal(t, "y\n", args...)
			check("accepted", code, stderr, outcome{writes: 1, prompted: isDestructive})

			skipFlags := []string{"--yes"}
			if tt.hasForce {
				skipFlags = append(skipFlags, "--force")
			}
			for _, flag := range skipFlags {
				code, stderr = runOnTerminal(t, "", append(slices.Clone(args), flag)...)
				check(flag, code, stderr, done)
			}

			// In a script, stdin may be a terminal while stdout is not.
			code, _, stderr = kvctrld(args...)
			check("in a script", code, stderr, done)
		})
	}

	old := filepath.Join(t.TempDir(), "old.backup")
	if err := os.WriteFile(old, []byte("precious"), 0o600); err != nil {
		t.Fatal(err)
	}
	code, stderr := runOnTerminal(t, "n\n", "backup", old, "--addr", url)
	content, err := os.ReadFile(old)
	isIntact := err == nil && string(content) == "precious"
	if code != exitFailed || !isIntact || !strings.Contains(stderr, "will be overwritten") {
		t.Errorf("declined backup: got exit code %d, %q and file content %q (%v), want 1 and the old content",
			code, stderr, content, err)
	}
}
