package httpapi

import (
	"bytes"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

const foreignHost = "evil.example:9000"

// The headers with which a browser sends a GET and a POST for a page that came over plain HTTP, after the page has
// removed or blanked all that it can.
var (
	pageGet  = []string{"Accept-Language", ""}
	pagePost = []string{"Accept-Language", "", "Origin", "null"}
)

func newLoopbackRig(t *testing.T, change ...func(*Options)) *rig {
	r := newRig(t, change...)
	r.serve()
	return r
}

// sendLocally sends a request, given as "METHOD path", from a client on this machine.
func (r *rig) sendLocally(request, host string, headers ...string) *httptest.ResponseRecorder {
	method, path, _ := strings.Cut(request, " ")
	req, w := httptest.NewRequest(method, path, strings.NewReader(`{"tokens":[1]}`)), httptest.NewRecorder()
	req.Host, req.RemoteAddr = host, "127.0.0.1:50000"
	req.Header.Set("Content-Type", "application/json")
	for header := range slices.Chunk(headers, 2) {
		req.Header.Set(header[0], header[1])
	}
	r.s.Handler().ServeHTTP(w, req)
	return w
}

func TestHosts_Names(t *testing.T) {
	r := newLoopbackRig(t, func(o *Options) { o.PageNames = []string{"kv.example", ""} })
	own, err := os.Hostname()
	testutil.Must(t, err)
	trusted := []string{"", "localhost:9000", "127.0.0.1:19000", "[::1]:9000", "[::1]", "10.0.0.1", "front", "front.",
		"KV.example.:80", "kv.localhost", "host.docker.internal:9000", "kvctrl.llm.svc", "kvctrl.llm.svc.cluster.local",
		own}
	for _, host := range slices.Concat(trusted, namesInHostsFile()) {
		if w := r.sendLocally("GET /instances", host); w.Code != http.StatusOK {
			t.Errorf("%q: got %d %s, want 200", host, w.Code, w.Body)
		}
	}
	for _, host := range []string{foreignHost, "evil.example.", "sub.kv.example", "kv.example.evil.example",
		"127.0.0.1.evil.example", "localhost.evil.example", "evil.svc.example", "evil.notinternal"} {
		wantResponse(t, r.sendLocally("GET /instances", host), 403, "--page-names", host)
	}
}

func TestHosts_RefusedNamesAreLoggedAtALimitedRate(t *testing.T) {
	var log bytes.Buffer
	r := newLoopbackRig(t, func(o *Options) { o.Logger = hclog.New(&hclog.LoggerOptions{Output: &log}) })
	for range 50 {
		wantResponse(t, r.sendLocally("POST /lookup", "localhost"), 200)
		wantResponse(t, r.sendLocally("POST /lookup", "proxy.example"), 403)
		wantResponse(t, r.sendLocally("POST /clear", "localhost", "Origin", "https://ui.example",
			"Sec-Fetch-Site", "same-origin"), 403)
	}
	for text, want := range map[string]int{"proxy.example": 1, "ui.example": 1, "--page-names": 2} {
		if got := strings.Count(log.String(), text); got != want {
			t.Errorf("got %q %d times, want %d, in the log:\n%s", text, got, want, &log)
		}
	}

	log.Reset()
	for i := range 500 {
		wantResponse(t, r.sendLocally("GET /instances", fmt.Sprint(strings.Repeat("x.", i), "example.org")), 403)
		wantResponse(t, r.sendLocally("GET /instances", fmt.Sprint(i, strings.Repeat(".x", 2000))), 403)
	}
	if log.Len() > 10_000 {
		t.Errorf("got %d bytes in the log after many names, want a few short lines", log.Len())
	}
}

// namesInHostsFile returns the names that /etc/hosts defines.
func namesInHostsFile() (names []string) {
	content, _ := os.ReadFile("/etc/hosts") // A machine need not have one.
	for line := range strings.Lines(string(content)) {
		line, _, _ = strings.Cut(line, "#")
		if fields := strings.Fields(line); len(fields) > 1 {
			if _, err := netip.ParseAddr(fields[0]); err == nil {
				names = append(names, fields[1:]...)
			}
		}
	}
	return names
}

func TestHosts_Clients(t *testing.T) {
	local, public, secured := newLoopbackRig(t), newRig(t), newLoopbackRig(t, withTokens(t))
	forwarded := []string{"X-Forwarded-For", "10.0.0.7"}
	for name, tt := range map[string]struct {
		get, post             []string
		wantLocal, wantPublic int
	}{
		"a program":                {nil, nil, 403, 200},
		"a program behind HAProxy": {forwarded, forwarded, 200, 200},
		"Node.js":                  {[]string{"Accept-Language", "*", "Sec-Fetch-Mode", "cors"}, nil, 403, 200},
		"a page":                   {pageGet, pagePost, 403, 403},
		"a page behind HAProxy, or one that pretends to be": {slices.Concat(pageGet, forwarded),
			slices.Concat(pagePost, forwarded), 403, 403},
		"a page behind an HTTPS proxy": {slices.Concat(pageGet, forwarded, []string{"Sec-Fetch-Mode", "cors"}),
			slices.Concat(pagePost, forwarded, []string{"Sec-Fetch-Mode", "cors"}), 200, 200},
	} {
		t.Run(name, func(t *testing.T) {
			common := []string{"Authorization", "Bearer read"}
			for r, want := range map[*rig]int{local: tt.wantLocal, public: tt.wantPublic, secured: 200} {
				wantResponse(t, r.sendLocally("GET /instances", foreignHost, slices.Concat(common, tt.get)...), want)
				wantResponse(t, r.sendLocally("POST /lookup", foreignHost, slices.Concat(common, tt.post)...), want)
			}
		})
	}
}

func TestHosts_OnlyRoutesWithoutATokenAcceptAForeignHost(t *testing.T) {
	r := newLoopbackRig(t)
	var accepted []string
	for _, rt := range r.s.Routes {
		w := r.sendLocally(rt.Method+" "+strings.NewReplacer("{", "", "}", "").Replace(rt.Path), foreignHost)
		if w.Code != http.StatusForbidden || !strings.Contains(w.Body.String(), "--page-names") {
			accepted = append(accepted, rt.Path)
		}
	}
	slices.Sort(accepted)
	wantEqual(t, "routes", strings.Join(accepted, " "), "/healthz /metrics /readyz /servingz")
}

func TestHosts_FastPathChecksEachRequest(t *testing.T) {
	tw := newTwins(t)
	known := lookupRequest("", `{"tokens":[1]}`)
	responses := tw.ask(t, 1, known, strings.Replace(known, "x:9000", foreignHost, 1))
	wantEqual(t, "responses with 200", strings.Count(responses, "HTTP/1.1 200"), 1)
	wantEqual(t, "responses with 403", strings.Count(responses, "HTTP/1.1 403"), 1)
}
