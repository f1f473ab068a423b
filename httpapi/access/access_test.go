package access

import (
	"crypto/sha256"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// entry returns a token's line in the auth file.
func entry(name, role, token string) string {
	return fmt.Sprintf("  - {name: %s, role: %s, sha256: %x}\n", name, role, sha256.Sum256([]byte(token)))
}

func TestParse_Errors(t *testing.T) {
	valid := entry("router-a", "read", "a")
	for _, tt := range []struct{ name, text, want string }{
		{"same name", "tokens:\n" + valid + entry("router-a", "read", "b"), "line 3: duplicate token name router-a"},
		{"same token", "tokens:\n" + valid + entry("b", "admin", "a"), "router-a and b have the same token"},
		{"unknown role", "tokens:\n" + entry("b", "root", "a"), `role is "root", want query, read, operate or admin`},
		{"short hash", "tokens:\n  - {name: b, role: read, sha256: a}", "64 hexadecimal digits"},
		{"no hash", "tokens:\n  - {name: b, role: read}", "a token needs its sha256"},
		{"unknown key", "tokens:\n  - {role: read, token: secret}", `unknown key "token"`},
		{"misspelled list", "token:\n" + valid, "tokens"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			if _, err := Parse([]byte(tt.text)); err == nil || !strings.Contains(err.Error(), tt.want) {
				t.Errorf("got error %v, want one with %q", err, tt.want)
			}
		})
	}
}

// TestAuthenticator tests tokens and API keys in both headers, and the reloading of the file.
func TestAuthenticator(t *testing.T) {
	file := filepath.Join(t.TempDir(), "tokens")
	clock := time.Now()
	write := func(text string) {
		t.Helper()
		clock = clock.Add(time.Second) // Give each version its own modification time.
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		if err := os.Chtimes(file, clock, clock); err != nil {
			t.Fatal(err)
		}
	}
	write("tokens:\n" + entry("router-a", "read", "a") + entry("boss", "ADMIN", "b b"))
	var failed []error
	auth, err := New(Options{File: file, Keys: []string{"old key"},
		Failed: func(err error) { failed = append(failed, err) }})
	if err != nil {
		t.Fatal(err)
	}
	want := func(caller Caller, header, value string) {
		t.Helper()
		auth.tokens.Interval = 0 // Check the file on every call.
		got, ok := auth.Caller(http.Header{header: {value}})
		if got != caller || ok != (caller.Role != Open) {
			t.Errorf("%s: %s: got caller %+v, want %+v", header, value, got, caller)
		}
	}
	want(Caller{Name: "router-a", Role: Read}, "Authorization", "Bearer a")
	want(Caller{Name: "router-a", Role: Read}, "Authorization", "bearer a")
	want(Caller{Name: "boss", Role: Admin}, "X-Lmcache-Api-Key", "b b")
	want(Caller{Name: "", Role: Operate}, "X-Lmcache-Api-Key", "old key")
	for _, wrong := range []string{"a", "Basic a", "Bearer", "Bearer ", "Bearer  a", "Bearer A"} {
		want(Caller{}, "Authorization", wrong)
	}
	write("tokens: what")
	want(Caller{Name: "router-a", Role: Read}, "Authorization", "Bearer a")
	if len(failed) != 1 {
		t.Errorf("got reload errors %v, want one", failed)
	}
	if auth.ReloadError() == nil {
		t.Error("ReloadError() = nil for an invalid file, want an error")
	}
	write("tokens:\n" + entry("router-a", "operate", "c"))
	if err := auth.ReloadError(); err != nil {
		t.Errorf("ReloadError() = %v for a corrected file, want nil", err)
	}
	want(Caller{}, "Authorization", "Bearer a")
	want(Caller{Name: "router-a", Role: Operate}, "Authorization", "Bearer c")
	want(Caller{Name: "", Role: Operate}, "Authorization", "Bearer old key")

	if auth, err := New(Options{}); auth != nil || err != nil {
		t.Errorf("without tokens: got %v and error %v, want nil for both", auth, err)
	}
	if _, err := New(Options{File: file + "x"}); err == nil {
		t.Error("got no error for a missing file, want one")
	}
}

// TestAuthenticator_Hashes tests two mistakes in the file. A token that was hashed with its trailing line break works.
// A token that was not hashed at all is rejected, or every hash would be a valid token, and its name is reported.
func TestAuthenticator_Hashes(t *testing.T) {
	token := strings.Repeat("0123456789abcdef", 4)
	file := filepath.Join(t.TempDir(), "tokens")
	text := "tokens:\n" + entry("unix", "read", "a\n") + entry("windows", "read", "b\r\n") +
		entry("good", "admin", "c") +
		"  - {name: plain, role: admin, sha256: " + token + "}\n"
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	var reported []string
	auth, err := New(Options{File: file, Unhashed: func(name string) { reported = append(reported, name) }})
	if err != nil {
		t.Fatal(err)
	}
	for sent, want := range map[string]string{
		"a": "unix", "b": "windows", "c": "good", "a\n\n": "", "": "", "\n": "",
	} {
		for _, h := range []http.Header{{"Authorization": {"Bearer " + sent}}, {"X-Lmcache-Api-Key": {sent}}} {
			if caller, ok := auth.Caller(h); caller.Name != want || ok != (want != "") {
				t.Errorf("token %q: got caller %+v, want %q", sent, caller, want)
			}
		}
	}
	if len(reported) > 0 {
		t.Errorf("got %q reported as unhashed, want none", reported)
	}
	if caller, ok := auth.Authenticate("Bearer "+token, ""); ok || len(reported) != 1 || reported[0] != "plain" {
		t.Errorf("unhashed token: got %+v and reports %q, want no caller and a report of plain", caller, reported)
	}
}

// TestRateLimiter tests that each client has its own limit, and that the number of tracked clients is bounded.
func TestRateLimiter(t *testing.T) {
	limiter, now := RateLimiter{Rate: 10, Burst: 3}, time.Now()
	wantWaits := func(client string, want ...time.Duration) {
		t.Helper()
		for i, w := range want {
			if got := limiter.Wait(client, now); got != w {
				t.Errorf("%s, request %d: got a wait of %v, want %v", client, i, got, w)
			}
		}
	}
	wantWaits("a", 0, 0, 0, 100*time.Millisecond, 100*time.Millisecond)
	wantWaits("b", 0)
	now = now.Add(150 * time.Millisecond)
	wantWaits("a", 0, 50*time.Millisecond)
	for i := range 3 * maxTrackedClients {
		limiter.Wait(fmt.Sprint(i), now)
	}
	if len(limiter.fullAt) > maxTrackedClients {
		t.Errorf("got %d tracked clients, want at most %d", len(limiter.fullAt), maxTrackedClients)
	}
	if (&RateLimiter{}).Wait("a", now) != 0 {
		t.Error("got a wait from a limiter without a rate, want none")
	}
}
