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

// entry is a token as the file has it.
func entry(name, role, token string) string {
	return fmt.Sprintf("  - {name: %s, role: %s, sha256: %x}\n", name, role, sha256.Sum256([]byte(token)))
}

func TestParse_Faults(t *testing.T) {
	good := entry("router-a", "read", "a")
	for text, want := range map[string]string{
		"tokens:\n" + good + entry("router-a", "read", "b"): "line 3: duplicate token name router-a",
		"tokens:\n" + good + entry("b", "admin", "a"):       "router-a and b have the same token",
		"tokens:\n" + entry("b", "root", "a"):               `role is "root", want query, read, operate or admin`,
		"tokens:\n  - {name: b, role: read, sha256: a}":     "64 hexadecimal digits",
		"tokens:\n  - {name: b, role: read}":                "a token needs its sha256",
		"tokens:\n  - {role: read, token: secret}":          `unknown key "token"`,
		"token:\n" + good: "tokens",
	} {
		if _, err := Parse([]byte(text)); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %q", text, err, want)
		}
	}
}

// TestAuthenticator: tokens of the file and API keys, in either header, and the file as it changes.
func TestAuthenticator(t *testing.T) {
	file := filepath.Join(t.TempDir(), "tokens")
	clock := time.Now()
	write := func(text string) {
		t.Helper()
		clock = clock.Add(time.Second) // two writes within a tick of the file system's clock are one to it
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		if err := os.Chtimes(file, clock, clock); err != nil {
			t.Fatal(err)
		}
	}
	write("tokens:\n" + entry("router-a", "read", "a") + entry("boss", "ADMIN", "b b"))
	var failed []error
	k, err := New(Options{File: file, Keys: []string{"old key"},
		Failed: func(err error) { failed = append(failed, err) }})
	if err != nil {
		t.Fatal(err)
	}
	want := func(who Caller, header, value string) {
		t.Helper()
		k.tokens.Every = 0 // as after reloadCheckInterval
		got, ok := k.Caller(http.Header{header: {value}})
		if got != who || ok != (who.Role != Open) {
			t.Errorf("%s: %s is %+v, want %+v", header, value, got, who)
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
		t.Errorf("%v", failed)
	}
	write("tokens:\n" + entry("router-a", "operate", "c"))
	want(Caller{}, "Authorization", "Bearer a")
	want(Caller{Name: "router-a", Role: Operate}, "Authorization", "Bearer c")
	want(Caller{Name: "", Role: Operate}, "Authorization", "Bearer old key")

	if k, err := New(Options{}); k != nil || err != nil {
		t.Errorf("without tokens: %v %v", k, err)
	}
	if _, err := New(Options{File: file + "x"}); err == nil {
		t.Error("no such file, and no error")
	}
}

// TestAuthenticator_Hashes: a hash that was made with the line break works, in the file and in both headers. A token
// that stands there itself does not, because then every hash would be a token; who is meant is named.
func TestAuthenticator_Hashes(t *testing.T) {
	token := strings.Repeat("0123456789abcdef", 4)
	file := filepath.Join(t.TempDir(), "tokens")
	text := "tokens:\n" + entry("unix", "read", "a\n") + entry("windows", "read", "b\r\n") +
		entry("good", "admin", "c") +
		"  - {name: plain, role: admin, sha256: " + token + "}\n"
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	var told []string
	k, err := New(Options{File: file, Unhashed: func(name string) { told = append(told, name) }})
	if err != nil {
		t.Fatal(err)
	}
	for shown, want := range map[string]string{
		"a": "unix", "b": "windows", "c": "good", "a\n\n": "", "": "", "\n": "",
	} {
		for _, h := range []http.Header{{"Authorization": {"Bearer " + shown}}, {"X-Lmcache-Api-Key": {shown}}} {
			if who, ok := k.Caller(h); who.Name != want || ok != (want != "") {
				t.Errorf("%q is %+v, want %q", shown, who, want)
			}
		}
	}
	if len(told) > 0 {
		t.Errorf("told of %q", told)
	}
	if who, ok := k.Authenticate("Bearer "+token, ""); ok || len(told) != 1 || told[0] != "plain" {
		t.Errorf("the token itself: %+v, told of %q", who, told)
	}
}

// TestRateLimiter: each client has its own rate, and memory for clients is bounded.
func TestRateLimiter(t *testing.T) {
	p, now := RateLimiter{Rate: 10, Burst: 3}, time.Now()
	asked := func(client string, want ...time.Duration) {
		t.Helper()
		for i, w := range want {
			if got := p.Wait(client, now); got != w {
				t.Errorf("%s, request %d: %v, want %v", client, i, got, w)
			}
		}
	}
	asked("a", 0, 0, 0, 100*time.Millisecond, 100*time.Millisecond)
	asked("b", 0)
	now = now.Add(150 * time.Millisecond)
	asked("a", 0, 50*time.Millisecond)
	for i := range 3 * maxTrackedClients {
		p.Wait(fmt.Sprint(i), now)
	}
	if len(p.fullAt) > maxTrackedClients {
		t.Errorf("%d clients are remembered", len(p.fullAt))
	}
	if (&RateLimiter{}).Wait("a", now) != 0 {
		t.Error("a limit without a rate")
	}
}
