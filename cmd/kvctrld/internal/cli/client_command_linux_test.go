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

// A destructive command always warns, prompts only on a terminal, and changes nothing if the user declines.
func TestDestructiveCommands_AskForConfirmation(t *testing.T) {
	const reachableVoter = `,"voter":true,"reachable":true}`
	responses := map[string]string{
		"/admin/status": `{"node_id":"n1","cluster_id":"c","leader":{"node_id":"n1"},"plane":"engines","workers":1,
			"servers":1,"ports":{"engines":PORT,"mp_servers":PORT},
			"nodes":[{"node_id":"n1"` + reachableVoter + `,{"node_id":"n2","voter":true}` +
			`,{"node_id":"n3"` + reachableVoter + `]}`,
		"/quota": `{"by_cache_salt":[{"cache_salt":"","usage_gb":14.8},{"cache_salt":"own","usage_gb":9.0,` +
			`"quota_exists":true,"quota_limit_gb":10.0}]}`,
		"/quota/config": `{"default_limit_gb":5.0}`,
		"/instances": `{"instances":[{"instance_id":"vllm-0","workers":[{"worker_id":0,"liveness":"alive"}]},` +
			`{"instance_id":"dead","workers":[{"worker_id":0,"liveness":"suspect"}]}]}`,
		"/status":           `{"registry":{"seconds_since_heartbeat":{"mp-0":1.5,"late":25}}}`,
		"/admin/chunk-size": `{"chunk_size":256}`,
	}
	var writes atomic.Int32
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
	defer s.Close()
	old := filepath.Join(t.TempDir(), "old.backup")
	if err := os.WriteFile(old, []byte("precious"), 0o600); err != nil {
		t.Fatal(err)
	}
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
			run := func(input string, extraArgs ...string) (code, newWrites int, stderr string) {
				userEnd, programEnd := openTerminal(t)
				if _, err := io.WriteString(userEnd, input); err != nil {
					t.Fatal(err)
				}
				os.Stdin = programEnd
				before := writes.Load()
				var output bytes.Buffer
				args := slices.Concat(strings.Fields(tt.args), []string{"--addr", s.URL}, extraArgs)
				code = runCommandLine(context.Background(), args, programEnd, &output)
				return code, int(writes.Load() - before), output.String()
			}
			wantPrompt := tt.wantStderr != ""
			code, newWrites, stderr := run("n\n")
			wantCode := 0
			if wantPrompt {
				wantCode = exitFailed
			}
			if code != wantCode || (newWrites == 0) != wantPrompt || !strings.Contains(stderr, tt.wantStderr) ||
				strings.Contains(stderr, "Continue?") != wantPrompt {
				t.Errorf("declined: got exit code %d, %d writes and %q; want %d, warning %q, prompt and no write: %t",
					code, newWrites, stderr, wantCode, tt.wantStderr, wantPrompt)
			}
			if code, newWrites, stderr := run("y\n"); code != 0 || newWrites != 1 {
				t.Errorf("accepted: got exit code %d, %d writes and %q, want 0 and 1 write", code, newWrites, stderr)
			}
			skipFlags := []string{"--yes"}
			if tt.hasForce {
				skipFlags = append(skipFlags, "--force")
			}
			for _, flag := range skipFlags {
				code, newWrites, stderr := run("", flag)
				if code != 0 || newWrites != 1 || strings.Contains(stderr, "Continue?") ||
					!strings.Contains(stderr, tt.wantStderr) {
					t.Errorf("%s: got exit code %d, %d writes and %q, want 0, 1 write and warning %q without a prompt",
						flag, code, newWrites, stderr, tt.wantStderr)
				}
			}
			// In a script, stdin may be a terminal while stdout is not.
			before := writes.Load()
			if code, _, stderr := kvctrld(append(strings.Fields(tt.args), "--addr", s.URL)...); code != 0 ||
				writes.Load() != before+1 || strings.Contains(stderr, "Continue?") ||
				!strings.Contains(stderr, tt.wantStderr) {
				t.Errorf("in a script: got exit code %d and %q, want 0, 1 write and warning %q without a prompt",
					code, stderr, tt.wantStderr)
			}
		})
	}
	userEnd, programEnd := openTerminal(t)
	if _, err := io.WriteString(userEnd, "n\n"); err != nil {
		t.Fatal(err)
	}
	os.Stdin = programEnd
	var output bytes.Buffer
	code := runCommandLine(context.Background(), []string{"backup", old, "--addr", s.URL}, programEnd, &output)
	b, err := os.ReadFile(old)
	if code != 1 || err != nil || string(b) != "precious" || !strings.Contains(output.String(), "will be overwritten") {
		t.Errorf("declined backup: got exit code %d, %q and file content %q (%v), want 1 and the old content",
			code, &output, b, err)
	}
}
