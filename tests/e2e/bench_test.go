package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil/apidoc"
	"github.com/kvctrl/kvctrl/internal/testutil/testcert"
)

// TestBench checks with a real replica that the load tool's lookups hit, that all of its
// events are applied, and that its workers leave nothing behind.
func TestBench(t *testing.T) {
	t.Parallel()
	r := Start(t, Options{})
	bench := func(figures any, args ...string) {
		t.Helper()
		args = append(append([]string{"bench"}, args...), "--json", "--pull", r.PullAddr(), "--reply", r.ReplyAddr())
		code, out, errs := runCLI(t, r.URL(""), args...)
		if code != 0 {
			t.Fatalf("kvctrld %q: exit code %d: %s", args, code, errs)
		}
		if err := json.Unmarshal([]byte(out), figures); err != nil {
			t.Fatalf("kvctrld %q: %v: %s", args, err, out)
		}
	}
	for _, more := range [][]string{{}, {"--miss"}, {"--rate", "50"}} {
		var lookups []struct{ Tokens, Lookups, Unanswered int }
		bench(&lookups, append([]string{"lookup", "--tokens", "512,1024", "--duration", "300ms"}, more...)...)
		if len(lookups) != 2 || lookups[1].Tokens != 1024 || lookups[1].Lookups == 0 || lookups[1].Unanswered > 0 {
			t.Errorf("lookups %q: %+v", more, lookups)
		}
	}
	var events struct{ Operations, Keys int }
	bench(&events, "events", "--operations", "20000", "--duration", "0s", "--workers", "30")
	if events.Operations != 20_000 || events.Keys != 10_000 {
		t.Errorf("%d operations that leave %d keys are taken in, want 20000 and 10000", events.Operations, events.Keys)
	}
	var slow struct {
		Sending float64 `json:"sending_seconds"`
	}
	bench(&slow, "events", "--operations", "10000", "--rate", "10000", "--duration", "0s", "--workers", "1")
	if slow.Sending < 0.9 { // how much more it takes depends on what else the machine does
		t.Errorf("one worker sends 10000 operations in %.1f s, want at most 10000 a second", slow.Sending)
	}
	at := newClient(t, r)
	Eventually(t, readyTimeout, "no worker is left", func() error {
		views, err := at.workers()
		if err == nil && len(views) > 0 {
			err = fmt.Errorf("%d workers", len(views))
		}
		return err
	})
}

// TestBench_Coordinator checks the same for the load of MP servers.
func TestBench_Coordinator(t *testing.T) {
	t.Parallel()
	r := Start(t, Options{Coordinator: true})
	bench := func(args ...string) (out string) {
		t.Helper()
		code, out, errs := runCLI(t, r.URL(""), append([]string{"bench"}, append(args, "--json")...)...)
		if code != 0 {
			t.Fatalf("kvctrld bench %q: exit code %d: %s", args, code, errs)
		}
		return out
	}
	for _, more := range [][]string{{}, {"--match"}} {
		out := bench(append([]string{"mp-lookup", "--tokens", "512,32768", "--duration", "300ms", "--prompts", "2"},
			more...)...)
		if !strings.Contains(out, `"tokens":32768`) {
			t.Errorf("lookups %q: %s", more, out)
		}
	}
	stored := func() (s struct {
		Keys int `json:"num_keys"`
	}) {
		_, answer := doRequest(t, http.MethodGet, r.URL("/directory/stats"), "")
		if json.Unmarshal([]byte(answer), &s) != nil {
			t.Fatal(answer)
		}
		return s
	}
	before := stored().Keys
	out := bench("mp-events", "--placements", "20000", "--duration", "0s", "--ranks", "2", "--entries", "1000",
		"--token-ids", "3", "--heartbeats", "100")
	if got := stored().Keys - before; got != 10_000 || !strings.Contains(out, `"placements":20000`) {
		t.Errorf("%d keys are stored, want 10000: %s", got, out)
	}
}

// TestBench_Secured runs every benchmark against a replica that requires a client certificate and a token.
func TestBench_Secured(t *testing.T) {
	t.Parallel()
	ca, dir, port := testcert.New(t, "test"), t.TempDir(), FreePorts(t, 1)
	cert, key := ca.Leaf()
	token, trace := filepath.Join(dir, "token"), filepath.Join(dir, "trace.jsonl")
	request := `{"timestamp":0,"input_length":1024,"output_length":1,"hash_ids":[1,2]}`
	if err := errors.Join(os.WriteFile(token, []byte("admin"), 0o600),
		os.WriteFile(trace, []byte(request), 0o600)); err != nil {
		t.Fatal(err)
	}
	r := Start(t, Options{NoWait: true, Args: []string{"--tls-cert", cert, "--tls-key", key, "--tls-ca", ca.File,
		"--auth-file", apidoc.AuthFile(t), "--coordinator-port", strconv.Itoa(port)}})
	controller, coordinator := "https://"+addr(r.Ports.REST), "https://"+addr(port)
	credentials := []string{"--cacert", ca.File, "--cert", cert, "--key", key, "--token-file", token}
	awaitCLI(t, coordinator, 0, nil, append([]string{"pins"}, credentials...)...)

	workers := " --pull " + r.PullAddr() + " --reply " + r.ReplyAddr()
	for command, url := range map[string]string{
		"lookup --tokens 512 --duration 10ms" + workers:               controller,
		"events --operations 100 --duration 0s --workers 1" + workers: controller,
		"mp-lookup --query --tokens 512 --duration 10ms":              coordinator,
		"mp-events --placements 16 --entries 16 --duration 0s":        coordinator,
		"trace --servers 1 --block-size 512 --time-unit ms " + trace:  coordinator,
	} {
		args := strings.Fields("bench " + command)
		wantCLI(t, url, 0, nil, slices.Concat(args, credentials)...)
		wantCLI(t, url, 1, []string{"--cacert"}, args...)
		wantCLI(t, url, 1, []string{"missing API key"}, slices.Concat(args, credentials[:6])...)
	}
}
