package e2e

import (
	"bytes"
	"compress/gzip"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/tests/internal/browser"
)

// runFleet runs a fleet until the test ends.
func runFleet(t *testing.T, args ...string) {
	t.Helper()
	cmd := exec.Command(Binary(t), append([]string{"simulate", "--rate", "5"}, args...)...)
	var output bytes.Buffer
	cmd.Stdout = &output
	cmd.Stderr = &output
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = cmd.Process.Kill()
		err := cmd.Wait()
		if t.Failed() {
			t.Logf("the simulated fleet ended with %v, and printed: %s", err, &output)
		}
	})
}

type jsonMap = map[string]any

var pageClient = &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 64}, Timeout: browser.AwaitTimeout}

// trySend sends a request with a JSON body, and returns an error unless it succeeds.
func trySend(method, url string, body any) error {
	encoded, err := json.Marshal(body)
	if err != nil {
		return err
	}
	req, err := http.NewRequest(method, url, bytes.NewReader(encoded))
	if err != nil {
		return err
	}
	req.Header.Set("Content-Type", "application/json")
	response, err := pageClient.Do(req)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if text, err := io.ReadAll(response.Body); err != nil || response.StatusCode >= 300 {
		return fmt.Errorf("%s %s: got status %d (error %v): %.300s", method, url, response.StatusCode, err, text)
	}
	return nil
}

// retry repeats idempotent requests until they succeed, because a starved replica rejects writes for a while. Any
// goroutine may call it.
func retry(t testing.TB, requests func() error) {
	t.Helper()
	deadline := time.Now().Add(browser.AwaitTimeout)
	for err := requests(); err != nil && !t.Failed(); err = requests() {
		if time.Now().After(deadline) {
			t.Error(err)
		}
		time.Sleep(100 * time.Millisecond)
	}
}

// send sends an idempotent request until it succeeds.
func send(t testing.TB, method, url string, body any) {
	t.Helper()
	retry(t, func() error { return trySend(method, url, body) })
}

// tokenRange returns the token IDs from first to first+length-1.
func tokenRange(first, length int) []uint32 {
	ids := make([]uint32, length)
	for i := range ids {
		ids[i] = uint32(first + i)
	}
	return ids
}

// proxy is a reverse proxy that can change its replica, and respond to some paths itself.
type proxy struct {
	URL string

	mu        sync.Mutex
	target    *url.URL
	overrides map[string]http.HandlerFunc // by path
	admit     func(http.ResponseWriter, *http.Request) bool
}

// startProxy starts a proxy that serves a replica below a path prefix.
func startProxy(t *testing.T, r *Replica, prefix string) *proxy {
	p := &proxy{overrides: map[string]http.HandlerFunc{}}
	p.use(r)
	badGateway := func(w http.ResponseWriter, _ *http.Request, _ error) { w.WriteHeader(http.StatusBadGateway) }
	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		p.mu.Lock()
		target, override, admit := p.target, p.overrides[r.URL.Path], p.admit
		p.mu.Unlock()
		if admit != nil && !admit(w, r) {
			return
		}
		if override != nil {
			override(w, r)
			return
		}
		(&httputil.ReverseProxy{
			Rewrite:      func(r *httputil.ProxyRequest) { r.SetURL(target); r.Out.Host = r.In.Host },
			ErrorHandler: badGateway,
		}).ServeHTTP(w, r)
	})
	server := httptest.NewServer(http.StripPrefix(prefix, handler))
	t.Cleanup(server.Close)
	p.URL = server.URL + prefix
	return p
}

func (p *proxy) use(r *Replica) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.target = &url.URL{Scheme: "http", Host: strings.TrimPrefix(r.URL(""), "http://")}
}

// override handles a path with handler, or passes it to the replica again if handler is nil.
func (p *proxy) override(path string, handler http.HandlerFunc) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.overrides[path] = handler
}

// guard passes on only the requests for which admit returns true. It must respond to the others.
func (p *proxy) guard(admit func(http.ResponseWriter, *http.Request) bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.admit = admit
}

// respond returns a handler with a fixed response.
func respond(status int, body string) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(status)
		_, _ = io.WriteString(w, body)
	}
}

// navigate goes to a view, such as "servers?q=a", and waits until the UI has noticed.
func navigate(p *browser.Page, view string) {
	p.TB().Helper()
	p.Await(`$(".app")`)
	p.Do(`(hash => location.hash === hash || new Promise(resolve => {
		addEventListener("hashchange", () => resolve(), {once: true});
		location.hash = hash;
	}))(` + browser.Quote("#/"+view) + `)`)
}

// visit goes to a view and waits for its content.
func visit(p *browser.Page, view string) {
	p.TB().Helper()
	navigate(p, view)
	p.Await(`$(".view:not(.stale)")`)
}

// awaitText waits until the elements that match a CSS selector contain a text.
func awaitText(p *browser.Page, selector, text string) {
	p.TB().Helper()
	p.Await(fmt.Sprintf(`text(%s).includes(%s)`, browser.Quote(selector), browser.Quote(text)))
}

// awaitRow waits for a table row whose text matches a JavaScript regular expression.
func awaitRow(p *browser.Page, pattern string) {
	p.TB().Helper()
	p.Await(`texts("tbody tr").some(row => new RegExp(` + browser.Quote(pattern) + `).test(row))`)
}

// call returns an expression that calls an exported function of one of the UI's modules.
func call(module, invocation string) string {
	return `import(moduleUrl("` + module + `")).then(m => m.` + invocation + `)`
}

func lookUpInPage(p *browser.Page, prompt string) {
	p.TB().Helper()
	p.Fill("textarea", prompt)
	p.Click("button", "Look up")
}

// chooseAction opens the action dialog of the row that contains a text, and selects an action by name.
func chooseAction(p *browser.Page, row, action string) {
	p.TB().Helper()
	p.Await(`(b => b && (b.focus(), b.click(), true))($$("tbody tr").find(r => r.textContent.includes(` +
		browser.Quote(row) +
		`))?.querySelector("button.more"))`)
	p.Await(`$("dialog")?.open`)
	p.Do(`(menu => {
		if (!menu) return;
		menu.selectedIndex = [...menu.options].findIndex(option => option.text === ` + browser.Quote(action) + `);
		menu.dispatchEvent(new Event("input"));
	})($("select[name=action]"))`)
}

// confirmAction confirms the dialog's action, waits for an outcome that matches a pattern, and closes the dialog.
func confirmAction(p *browser.Page, pattern string) {
	p.TB().Helper()
	p.Click("dialog [type=submit]", "")
	p.Await(`new RegExp(` + browser.Quote(pattern) + `).test(text(".outcome"))`)
	p.Click("dialog button", "Close")
	p.Await(`!$("dialog")`)
}

var axeSource = sync.OnceValues(func() ([]byte, error) {
	packed, err := os.ReadFile("testdata/axe.min.js.gz")
	if err != nil {
		return nil, err
	}
	z, err := gzip.NewReader(bytes.NewReader(packed))
	if err != nil {
		return nil, err
	}
	return io.ReadAll(z)
})

// checkAccessibility runs all rules of axe-core in light mode, and the contrast rule in dark mode.
func checkAccessibility(t *testing.T, p *browser.Page) {
	t.Helper()
	var loaded bool
	if err := p.Eval(`"axe" in window`, &loaded); err != nil || !loaded {
		axe, err := axeSource()
		if err != nil {
			t.Fatal(err)
		}
		p.Do(string(axe) + "; 0")
	}
	for options, dark := range map[string]bool{`{}`: false, `{runOnly: ["color-contrast"]}`: true} {
		p.SetDarkMode(dark)
		var violations []string
		err := p.Eval(`axe.run({...`+options+`, resultTypes: ["violations"]}).then(result => result.violations.flatMap(
			v => v.nodes.map(n => [location.hash, v.id, n.html, n.failureSummary].join(" "))))`, &violations)
		if err != nil {
			t.Fatal(err)
		}
		if len(violations) > 0 {
			t.Errorf("dark mode %v: got %d violations:\n%s", dark, len(violations), strings.Join(violations, "\n"))
		}
	}
	p.SetDarkMode(false)
}

// checkLayout checks that the view needs no horizontal scrolling on a phone, a tablet and a laptop, and that no name
// has become markup.
func checkLayout(p *browser.Page) {
	p.TB().Helper()
	for _, width := range []int{360, 920, 1150, 1360, 1440} {
		p.Resize(width, 900)
		p.Expect(fmt.Sprintf(`document.documentElement.scrollWidth <= %d || location.hash`, width), "true")
	}
	p.Expect(`$$("#app :is(img, script, marquee)").length + Number("injected" in window)`, "0")
}
