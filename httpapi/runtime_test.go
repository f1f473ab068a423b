package httpapi

import (
	"strings"
	"testing"

	"github.com/hashicorp/go-hclog"
)

func TestEnv_ShowsNoSecret(t *testing.T) {
	r := newRig(t, func(o *Options) {
		o.Environ = []string{
			"PYTHONHASHSEED=0", "LMCACHE_CHUNK_SIZE=256", "KVCTRL_LOG_LEVEL=\"info\"", "HOME=/root",
			"AWS_SECRET_ACCESS_KEY=hush", "LMCACHE_API_TOKEN=hush",
			"KVCTRL_TLS_KEY=hush", "lmcache_x=hush", "KVCTRL_Password=hush", "LMCACHE_REMOTE_URL=redis://:hush@h",
			"KVCTRL_ADDR=http://me:hush@h:9000", "LMCACHE_EXTRA_CONFIG={hush}", "KVCTRL_PEER_ADDR=h:1", "=weird",
			"EMPTY=", "KVCTRL_EMPTY",
		}
	})
	w := r.get("/env")
	want(t, w, 200, `{"AWS_SECRET_ACCESS_KEY": "***", "EMPTY": "***", "HOME": "***", "KVCTRL_ADDR": "***", `+
		`"KVCTRL_EMPTY": "", "KVCTRL_LOG_LEVEL": "\"info\"", "KVCTRL_PEER_ADDR": "h:1", "KVCTRL_Password": "***", `+
		`"KVCTRL_TLS_KEY": "***", `+
		`"LMCACHE_API_TOKEN": "***", "LMCACHE_CHUNK_SIZE": "256", "LMCACHE_EXTRA_CONFIG": "***", `+
		`"LMCACHE_REMOTE_URL": "***", "PYTHONHASHSEED": "0", "lmcache_x": "***"}`)
	wantHeader(t, w, "Content-Type", "text/plain; charset=utf-8")
	want(t, newRig(t).get("/env"), 200, "{}")
}

func TestThreads(t *testing.T) {
	r := newRig(t)
	all := r.get("/threads").Body.String()
	if !strings.HasPrefix(all, "Thread: <goroutine ") || !strings.Contains(all, "TestThreads") ||
		!strings.Contains(all, "=== Thread Summary ===\nTotal threads: ") {
		t.Errorf("got %.300q, want a list of goroutines that includes this test, and a summary", all)
	}
	if got := r.get("/threads?name=testTHREADS").Body.String(); !strings.HasSuffix(got, "Total threads: 1\n") {
		t.Errorf("filtered by name: got %.300q, want one goroutine", got)
	}
	want(t, r.get("/threads?name=nosuchthread"), 200, "\n\n=== Thread Summary ===\nTotal threads: 0\n")
	got := r.get("/threads?thread_id=1").Body.String()
	if !strings.HasPrefix(got, "Thread: <goroutine 1 ") || !strings.HasSuffix(got, "Total threads: 1\n") {
		t.Errorf("filtered by ID: got %.300q, want only goroutine 1", got)
	}
	wantResponse(t, r.get("/threads?thread_id=x"), 422)
}

func TestLogLevel(t *testing.T) {
	log := hclog.New(&hclog.LoggerOptions{Output: testWriter{t}, Level: hclog.Info})
	r := newRig(t, func(o *Options) { o.Logger = log.Named("http") })
	want(t, r.get("/loglevel"), 200, "=== Loggers and Levels ===\nkvctrl: INFO")
	want(t, r.get("/loglevel?logger_name=lmcache.x&level=warning"), 200,
		"Set lmcache.x level to WARNING (including all handlers)")
	wantEqual(t, "root logger's level", log.GetLevel(), hclog.Warn)
	want(t, r.get("/loglevel?logger_name=lmcache.x"), 200, "lmcache.x: WARNING")
	want(t, r.get("/loglevel?logger_name=lmcache.x&level=loud"), 400, "Invalid log level: loud")
	want(t, r.get("/loglevel?level=debug"), 200, "null")
	wantEqual(t, "root logger's level after invalid requests", log.GetLevel(), hclog.Warn)
}

func TestPage(t *testing.T) {
	r := newRig(t, func(o *Options) { o.Version = `1.0<b>"` })
	w := r.get("/")
	body := w.Body.String()
	wantResponse(t, w, 200, "1.0&lt;b&gt;&#34;")
	wantEqual(t, "starts with a doctype", strings.HasPrefix(body, "<!DOCTYPE html>"), true)
	wantNotContains(t, "page", body, "{{", "src=", "@import", "<link") // no placeholder or external resource
	policy := w.Header().Get("Content-Security-Policy")
	wantContains(t, "policy", policy, "default-src 'none'")
	wantNotContains(t, "policy", policy, "unsafe")
	wantEqual(t, "hashes in the policy", strings.Count(policy, "'sha256-"), 2)
}

// TestRunScript_IsNotServed tests that LMCache's endpoint for remote code execution does not exist.
func TestRunScript_IsNotServed(t *testing.T) {
	r := newRig(t)
	for _, path := range []string{"/run_script", "/run_script/", "/docs/run_script"} {
		wantResponse(t, r.post(path, "print(1)"), 404)
	}
}
