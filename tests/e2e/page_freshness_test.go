package e2e

import (
	"net/http"
	"os"
	"path/filepath"
	"testing"

	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/tests/internal/browser"
)

// TestPage_LookupStaysFresh checks that the result of a lookup follows the fleet, or is marked as stale.
func TestPage_LookupStaysFresh(t *testing.T) {
	t.Parallel()
	b := browser.Start(t)
	r := StartCluster(t, 1, ClusterOptions{}).Leader()
	a := engine(t, r, simworker.Options{Instance: "a", Plugin: pluginwire.Current})
	proxy := startProxy(t, r, "")
	p := b.Open(proxy.URL+"/#/lookup", 1440, 900)
	lookUpInPage(p, "0..255")
	awaitText(p, ".view", "Cache miss")
	a.Store(prompt(0))
	awaitRow(p, "^a CPU 256")

	// After an action in another view, the old result is stale until the lookup has been repeated.
	visit(p, "engines/a")
	p.Click("button", "Clear CPU cache")
	confirmAction(p, "Cleared 256 tokens")
	repeat := make(chan struct{})
	proxy.guard(func(_ http.ResponseWriter, r *http.Request) bool {
		if r.URL.Path == "/diagnose" {
			select {
			case <-repeat:
			case <-t.Context().Done():
			}
		}
		return true
	})
	navigate(p, "lookup")
	p.Await(`$(".view.stale tbody tr")`)
	close(repeat)
	awaitText(p, ".view:not(.stale)", "Cache miss")

	proxy.override("/diagnose", func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) })
	p.Await(`/is not responding.* may be as old as/.test(text(".banner")) && $(".view.stale")`)
	p.Click("button", "Look up")
	p.Await(`/Lookup failed. \S+ is not responding/.test(text(".banner"))`)
	proxy.override("/diagnose", nil)

	lookUpInPage(p, "5, 10..1")
	awaitText(p, ".banner", "The range 10..1 ends before it begins.")
	lookUpInPage(p, "5")
	awaitText(p, ".problems", "the prompt has 1 token, fewer")
	notJSON := filepath.Join(t.TempDir(), "tokenizer.model")
	if err := os.WriteFile(notJSON, []byte("\x0a\x0e<unk>"), 0o600); err != nil {
		t.Fatal(err)
	}
	p.Click("label", "Text")
	p.Await(`$("[type=file]")`)
	p.SetInputFile("[type=file]", notJSON)
	p.Click("button", "Look up")
	awaitText(p, ".banner", "tokenizer.model is not a JSON file")
}

// TestPage_FrozenReplica checks that the UI waits for a replica that is slow, and leaves one that is frozen.
func TestPage_FrozenReplica(t *testing.T) {
	t.Parallel()
	b := browser.Start(t)
	frozen := StartCluster(t, 3, ClusterOptions{}).Followers()[0]

	proxy := startProxy(t, frozen, "")
	p := b.Open(proxy.URL+"/#/cluster", 1440, 900)
	awaitRow(p, "leader up")
	probed := make(chan struct{}, 1)
	proxy.guard(func(_ http.ResponseWriter, r *http.Request) bool {
		switch r.URL.Path {
		case "/healthz":
			select {
			case probed <- struct{}{}:
			default:
			}
		case "/admin/status": // It responds only after the UI has become suspicious.
			select {
			case <-probed:
			case <-r.Context().Done():
			}
		}
		return true
	})
	p.Do(`window.since = Date.now()`)
	p.Do(call("lib/store.js", "state") + `.then(state => window.state = state)`)
	p.Await(`state.updatedAt > since && !state.connectionError`)
	p.Close()

	// Without the timeout of the request for the status, only the probe can notice the freeze.
	p = b.Open(frozen.URL("/#/cluster"), 1440, 900)
	awaitRow(p, "leader up")
	p.Do(`{
		const timeout = AbortSignal.timeout;
		AbortSignal.timeout = ms => timeout(ms > 4000 ? 1e9 : ms);
	}`)
	p.Do(call("lib/store.js", "refresh()"))
	frozen.Pause()
	defer frozen.Resume()
	awaitText(p, ".connection", "which stopped responding")
}
