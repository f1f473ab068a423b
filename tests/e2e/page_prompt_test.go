package e2e

import (
	"net/http"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/prompt/promptscope"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/registry"
	"github.com/kvctrl/kvctrl/tests/internal/browser"
)

// TestPage_ActsOnTheShownPrompt checks that no edit of the form leaves the actions of the previous prompt or scope.
func TestPage_ActsOnTheShownPrompt(t *testing.T) {
	t.Parallel()
	b := browser.Start(t)
	c := StartCluster(t, 1, ClusterOptions{})
	c.awaitLevel(registry.NewestLevel)
	r := c.Leader()
	alices := prompt(7000)
	promptscope.Of("alice", nil).Apply(alices)
	a := engine(t, r, simworker.Options{Instance: "a", Plugin: pluginwire.Current})
	a.StoreKeys(simworker.LocalCPU, slices.Concat(a.Chunks(prompt(6000)), a.Chunks(prompt(7000)), a.Chunks(alices)))
	proxy := startProxy(t, r, "")
	p := b.Open(proxy.URL+"/#/lookup?q=elsewhere", 1440, 900)

	const hasNoResult = `!$("button.more") && text(".lookup [role=status]") === ""`
	for _, field := range []string{"textarea", "[name=tenant]", "[name=adapter]", "[name=tags]"} {
		lookUpInPage(p, "6000..6255")
		awaitRow(p, "^a CPU 256")
		p.Fill(field, "7")
		p.Await(hasNoResult)
		p.Do(call("lib/store.js", "refresh()"))
		p.Expect(hasNoResult, "true")
		p.Fill(field, "")
	}
	lookUpInPage(p, "6000..6255")
	awaitRow(p, "^a CPU 256")
	p.Click("label", "Text")
	p.Await(hasNoResult)
	p.Click("label", "Token IDs")

	// The response to a lookup arrives after the form has changed.
	edited := make(chan struct{})
	proxy.guard(func(_ http.ResponseWriter, r *http.Request) bool {
		if r.URL.Path == "/diagnose" {
			select {
			case <-edited:
			case <-t.Context().Done():
			}
		}
		return true
	})
	p.Do(`performance.clearResourceTimings()`)
	p.Click("button", "Look up")
	awaitText(p, ".lookup", "Looking up")
	p.Fill("textarea", "7000..7255")
	p.Fill("[name=tenant]", "alice")
	close(edited)
	p.Await(`performance.getEntriesByType("resource").some(request => request.name.endsWith("/diagnose"))`)
	p.Do(call("lib/store.js", "refresh()"))
	p.Expect(hasNoResult, "true")

	p.Click("button", "Look up")
	chooseAction(p, "aCPU", "Copy or move")
	p.Await(`text(".description").startsWith("No other engine") && $("dialog [type=submit][aria-disabled=true]")`)
	p.Press("Escape")
	p.Await(`!$("dialog")`)
	chooseAction(p, "aCPU", "Clear")
	awaitText(p, "dialog .facts", "Token IDs 7000, 7001, 7002, …, 7253, 7254, 7255 Tenant “alice”")
	checkAccessibility(t, p)
	confirmAction(p, "Cleared 256 tokens")
	wantHolds(t, a, simworker.LocalCPU, prompt(6000), prompt(7000))
}

// TestPage_CommandsWithoutEffect checks that a command has the status that the API gives it, and never two.
func TestPage_CommandsWithoutEffect(t *testing.T) {
	t.Parallel()
	b := browser.Start(t)
	c := StartCluster(t, 1, ClusterOptions{})
	c.awaitLevel(registry.NewestLevel)
	r := c.Leader()
	engine(t, r, simworker.Options{Instance: "a", Plugin: pluginwire.Current}).Store(prompt(0))
	const failed = "^failed(?!.*(done|Backend)).*a, worker 0: did nothing"

	p := b.Open(r.URL("/#/engines/a"), 1440, 900)
	p.Click("button", "Unpin all")
	confirmAction(p, "^(?!.*(failed|done)).*did nothing.*a, worker 0: did nothing")
	p.Click("button", "Clear disk")
	confirmAction(p, failed)
	visit(p, "lookup")
	lookUpInPage(p, "0..255")
	chooseAction(p, "aCPU", "Pin")
	confirmAction(p, "Pinned 256 tokens")
	chooseAction(p, "aCPU", "Clear")
	confirmAction(p, failed+".*pinned or in use")

	for status, kinds := range map[string]string{
		"done": "pin", "did_nothing": "unpin (all)", "failed": "clear (prompt),clear",
	} {
		navigate(p, "operations?status="+status)
		p.Await(`$(".view:not(.stale)") && texts("tbody td:first-child").join() === ` + browser.Quote(kinds))
	}

	failure := map[string]simworker.Scripted{"*": {Message: &lmcache.ErrorMsg{Error: "the engine is broken"}}}
	engine(t, r, simworker.Options{Instance: "broken", Script: failure})
	visit(p, "engines/broken")
	p.Click("button", "Check health")
	confirmAction(p, "worker 0: responded with an error")
}
