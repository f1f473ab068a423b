package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"golang.org/x/sys/unix"
)

// openTerminal returns both ends of a terminal: the one at which a person sits, and that of the program.
func openTerminal(t *testing.T) (person, program *os.File) {
	t.Helper()
	person, err := os.OpenFile("/dev/ptmx", os.O_RDWR, 0)
	if err != nil {
		t.Skip("NOT TESTED: no terminals here: ", err)
	}
	t.Cleanup(func() { person.Close() })
	if err := unix.IoctlSetPointerInt(int(person.Fd()), unix.TIOCSPTLCK, 0); err != nil {
		t.Fatal(err)
	}
	n, err := unix.IoctlGetInt(int(person.Fd()), unix.TIOCGPTN)
	if err != nil {
		t.Fatal(err)
	}
	program, err = os.OpenFile(fmt.Sprintf("/dev/pts/%d", n), os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		t.Skip("NOT TESTED: no terminals here: ", err)
	}
	t.Cleanup(func() { program.Close() })
	return person, program
}

// TestConfirm: whatever destroys something says so first, and a person is asked. "No" changes nothing.
func TestConfirm(t *testing.T) {
	const up = `,"voter":true,"reachable":true}`
	answers := map[string]string{
		"/admin/status": `{"node_id":"n1","cluster_id":"c","leader":{"node_id":"n1"},"plane":"engines","workers":1,
			"servers":1,"ports":{"engines":PORT,"mp_servers":PORT},
			"nodes":[{"node_id":"n1"` + up + `,{"node_id":"n2"` + up + `,{"node_id":"n3"` + up + `]}`,
		"/quota": `{"by_cache_salt":[{"cache_salt":"","usage_gb":14.8},{"cache_salt":"own","usage_gb":9.0,` +
			`"quota_exists":true,"quota_limit_gb":10.0}]}`,
		"/quota/config": `{"default_limit_gb":5.0}`,
		"/instances": `{"instances":[{"instance_id":"vllm-0","workers":[{"worker_id":0,"liveness":"alive"}]},` +
			`{"instance_id":"dead","workers":[{"worker_id":0,"liveness":"suspect"}]}]}`,
		"/status":           `{"registry":{"seconds_since_heartbeat":{"mp-0":1.5,"late":25}}}`,
		"/admin/chunk-size": `{"chunk_size":256}`,
	}
	var changes atomic.Int32
	var s *httptest.Server
	s = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodGet {
			changes.Add(1)
		}
		_, _ = io.WriteString(w, strings.ReplaceAll(answers[r.URL.Path], "PORT", portOf(s.URL))+
			map[bool]string{true: "{}"}[r.Method != http.MethodGet && answers[r.URL.Path] == ""])
	}))
	defer s.Close()
	old := filepath.Join(t.TempDir(), "old.backup")
	if err := os.WriteFile(old, []byte("precious"), 0o600); err != nil {
		t.Fatal(err)
	}
	stdin := os.Stdin
	t.Cleanup(func() { os.Stdin = stdin })

	for _, tt := range []struct {
		args  string
		says  string // "": nothing is destroyed
		force bool
	}{
		{args: "quota _default 0.5", says: "evict 14.3 GiB stored by _default"},
		{args: "quota _default 20"},
		{args: "quota own none", says: "4.0 GiB stored by own"}, // then that of the others counts
		{args: "quota _others 10", says: "4.8 GiB stored by _others"},
		{args: "quota _others none"},
		{args: "leave n3", says: "n3 is healthy. Without it, writes need 2 of 2 voters",
			force: true},
		{args: "forget vllm-0", says: "engine vllm-0 is alive"},
		{args: "forget vllm-0/0", says: "worker vllm-0/0 is alive"},
		{args: "forget mp-0 --storage", says: "MP server mp-0 is alive"},
		{args: "forget dead"},
		{args: "forget late"},
		{args: "chunk-size 512", says: "chunks of 256 tokens will be removed"},
		{args: "chunk-size 256"},
	} {
		t.Run(tt.args, func(t *testing.T) {
			run := func(typed string, more ...string) (code, changed int, errs string) {
				person, program := openTerminal(t)
				if _, err := io.WriteString(person, typed); err != nil {
					t.Fatal(err)
				}
				os.Stdin = program
				before := changes.Load()
				var said bytes.Buffer
				code = runWith(context.Background(), append(append(strings.Fields(tt.args), "--addr", s.URL), more...),
					program, &said)
				return code, int(changes.Load() - before), said.String()
			}
			asked := tt.says != ""
			code, changed, errs := run("n\n")
			want := map[bool]int{true: 1}[asked]
			if code != want || (changed == 0) != asked || !strings.Contains(errs, tt.says) ||
				strings.Contains(errs, "Continue?") != asked {
				t.Errorf("no: exit %d, %d changes, %s", code, changed, errs)
			}
			if code, changed, errs := run("y\n"); code != 0 || changed != 1 {
				t.Errorf("yes: exit %d, %d changes, %s", code, changed, errs)
			}
			through := []string{"--yes"}
			if tt.force {
				through = append(through, "--force")
			}
			for _, flag := range through {
				code, changed, errs := run("", flag)
				if code != 0 || changed != 1 || strings.Contains(errs, "Continue?") ||
					!strings.Contains(errs, tt.says) {
					t.Errorf("%s: exit %d, %d changes, %s", flag, code, changed, errs)
				}
			}
			before := changes.Load() // a script, whose input is a terminal and whose output is not
			if code, _, errs := kvctrld(append(strings.Fields(tt.args), "--addr", s.URL)...); code != 0 ||
				changes.Load() != before+1 || strings.Contains(errs, "Continue?") ||
				!strings.Contains(errs, tt.says) {
				t.Errorf("in a script: exit %d, %s", code, errs)
			}
		})
	}
	person, program := openTerminal(t)
	if _, err := io.WriteString(person, "n\n"); err != nil {
		t.Fatal(err)
	}
	os.Stdin = program
	var said bytes.Buffer
	code := runWith(context.Background(), []string{"backup", old, "--addr", s.URL}, program, &said)
	b, err := os.ReadFile(old)
	if code != 1 || err != nil || string(b) != "precious" || !strings.Contains(said.String(), "will be overwritten") {
		t.Errorf("backup: exit %d, %s; the file has %q (%v)", code, &said, b, err)
	}
}
