package e2e

import (
	"fmt"
	"io"
	"maps"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/registry"
	"github.com/kvctrl/kvctrl/tests/internal/browser"
)

// heldWrites makes a proxy hold each write until the test calls refuse.
type heldWrites struct {
	count    atomic.Int64
	refusals chan string
}

func holdWrites(p *proxy) *heldWrites {
	h := &heldWrites{refusals: make(chan string, 1)}
	p.guard(func(w http.ResponseWriter, r *http.Request) bool {
		if r.Method == http.MethodGet {
			return true
		}
		h.count.Add(1)
		_, _ = io.Copy(io.Discard, r.Body) // The server notices a closed connection only after the body.
		select {
		case detail := <-h.refusals:
			w.Header().Set("X-Kvctrl-Node", "n1")
			respond(http.StatusConflict, `{"detail": `+browser.Quote(detail)+`}`)(w, r)
		case <-r.Context().Done():
		}
		return false
	})
	return h
}

func (h *heldWrites) refuse(detail string) { h.refusals <- detail }

const engineWithPlugin = `{instance_id: "a", workers: [{plugin: true, plugin_protocol: 99, releases_pins: true,
	separates_scopes: true, locations: [{location: "LocalCPUBackend", key_count: 1}]}]}`

// actionArguments has the arguments with which each function in the UI's actions directory returns all its actions.
var actionArguments = map[string][]string{
	"actions/engine.js engineActions": {engineWithPlugin},
	"actions/engine.js enginePromptActions": {
		`[1], {instance_id: "a", location: "LocalCPUBackend"}, [` + engineWithPlugin +
			`, {instance_id: "b", workers: [{}]}]`,
	},
	"actions/engine.js pinActions":                 {`"a", {pin_id: "0a", location: "LocalCPUBackend", num_tokens: 1}`},
	"actions/replica.js replicaActions":            {`{nodes: [], leader: {}}, "n2"`},
	"actions/server-prompt.js serverPromptActions": {`[1], {instance_id: "a", world_size: 1}, ["a", "b"]`},
	"actions/server.js serverActions": {
		`{instance_id: "a"}`, `{instance_id: "a", state: "warming"}`, `{instance_id: "a", state: "drained"}`,
	},
	"actions/tenant.js quotaActions": {`{cache_salt: "a", usage_gb: 1, quota_exists: true, quota_limit_gb: 2}`},
	"actions/tenant.js pinActions":   {`{pin_id: "a", cache_salt: "", chunks: 1}`},
}

// TestPage_AdviceSuitsTheUI checks that no error tells the user to set an event ID.
func TestPage_AdviceSuitsTheUI(t *testing.T) {
	t.Parallel()
	b := browser.Start(t)
	r := StartCluster(t, 1, ClusterOptions{}).Leader()
	engine(t, r, simworker.Options{Instance: "a"})
	proxy := startProxy(t, r, "")
	p := b.Open(proxy.URL+"/#/engines/a", 1440, 900)
	eventID := regexp.MustCompile(`event.id`)
	for code, class := range rest.Kinds {
		if !eventID.MatchString(class.Advice) {
			continue
		}
		proxy.override("/health", func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("X-Kvctrl-Node", "n1")
			respond(class.Status, fmt.Sprintf(`{"code": %q, "detail": %q}`, code, "it broke: "+class.Advice))(w, r)
		})
		p.Click("button", "Check health")
		confirmAction(p, `^it broke\. (?!.*event.id).*(retry|again)`)
	}
}

// TestPage_RepeatedInput confirms every action with a double click, and with a repeated Enter. The action must run
// once, and its failure must stay on the screen.
func TestPage_RepeatedInput(t *testing.T) {
	t.Parallel()
	b := browser.Start(t)
	proxy := startProxy(t, Start(t, Options{}), "")
	writes := holdWrites(proxy)
	p := b.Open(proxy.URL+"/#/cluster", 1440, 900)
	awaitRow(p, "leader up")
	functions := slices.Sorted(maps.Keys(actionArguments))
	p.Expect(`Promise.all(Object.keys(moduleSources).filter(path => path.startsWith("actions/")).map(async path =>
		Object.keys(await import(moduleUrl(path))).map(name => path + " " + name))).then(all => all.flat().sort())`,
		strings.Join(functions, ","))

	const confirm = "dialog [type=submit]"
	// Each input prepares the dialog, and returns the function that gives the input twice.
	inputs := map[string]func() func(){
		"double click": func() func() {
			x, y := p.Center(confirm)
			return func() { p.DoubleClick(x, y) }
		},
		"repeated Enter": func() func() {
			p.Do(`($("dialog input") ?? $("` + confirm + `")).focus()`)
			return func() { p.Press("Enter"); p.Press("Enter") }
		},
	}
	for _, function := range functions {
		module, name, _ := strings.Cut(function, " ")
		var calls []string
		for _, arguments := range actionArguments[function] {
			calls = append(calls, call(module, name+"("+arguments+")"))
		}
		var actions []string
		if err := p.Eval(`Promise.all([`+strings.Join(calls, ",")+`]).then(all => {
			window.actions = new Map(all.flat().map(action => [action.name, action]));
			return [...actions.keys()];
		})`, &actions); err != nil {
			t.Fatal(err)
		}
		for _, action := range actions {
			for input, prepare := range inputs {
				what := fmt.Sprintf("%s of %s with a %s", action, name, input)
				p.Do(call("lib/runs.js", `openDialog("Subject", [actions.get(`+browser.Quote(action)+`)])`))
				p.Press("Enter") // This repeats the Enter that has opened the dialog.
				p.Expect(`$("dialog").open && text(".outcome")`, "")

				giveInput := prepare()
				giveInput()
				awaitText(p, "dialog[open] .outcome", "Waiting")
				writes.refuse(what)
				awaitText(p, "dialog[open] .outcome", what)
				giveInput()
				p.Expect(`text("dialog[open] .outcome")`, what)
				p.Press("Escape")
				p.Await(`!$("dialog")`)
				if got := writes.count.Swap(0); got != 1 {
					t.Errorf("%s: got %d requests, want 1", what, got)
				}
			}
		}
	}

	// A double click on the button that opens a dialog does not confirm it, even if the buttons are in the same place.
	chooseAction(p, "leader", "Transfer leadership")
	x, y := p.Center(confirm)
	p.Press("Escape")
	p.Await(`!$("dialog")`)
	p.Do(fmt.Sprintf(`Object.assign($("button.more").style, {position: "fixed", left: "%fpx", top: "%fpx"})`, x-5, y-5))
	p.DoubleClick(x, y)
	p.Expect(`$("dialog").open && text(".outcome")`, "")
}

// TestPage_OutcomeOutlivesDialog closes the dialog in each possible way while an action waits for its response.
func TestPage_OutcomeOutlivesDialog(t *testing.T) {
	t.Parallel()
	b := browser.Start(t)
	proxy := startProxy(t, Start(t, Options{}), "")
	writes := holdWrites(proxy)
	p := b.Open(proxy.URL+"/#/cluster", 1440, 900)
	for way, leave := range map[string]func(){
		"Close":      func() { p.Click("dialog button", "Close") },
		"Escape":     func() { p.Press("Escape") },
		"navigation": func() { navigate(p, "operations") },
	} {
		visit(p, "cluster")
		chooseAction(p, "leader", "Remove from cluster")
		p.Click("dialog [type=submit]", "")
		awaitText(p, ".outcome", "Waiting")
		leave()
		awaitText(p, ".background-runs", "Remove from cluster Dismiss Waiting")
		writes.refuse("refused after " + way)
		awaitText(p, ".background-runs", "refused after "+way)
		if way == "Close" {
			checkLayout(p)
			checkAccessibility(t, p)
		}
		p.Click("button", "Dismiss")
		p.Await(`!$(".background-runs")`)
	}

	// A proxy's error does not say whether the action has run.
	proxy.guard(nil)
	proxy.override("/admin/leave", respond(http.StatusGatewayTimeout, "<html>"))
	visit(p, "cluster")
	chooseAction(p, "leader", "Remove from cluster")
	confirmAction(p, "HTTP 504.* may still have run")
	p.Expect(`$(".background-runs")`, "null")
}

// TestPage_EngineOutcomes checks that the dialog tells the whole outcome of a command, and tells it once.
func TestPage_EngineOutcomes(t *testing.T) {
	t.Parallel()
	b := browser.Start(t)
	c := StartCluster(t, 1, ClusterOptions{})
	c.awaitLevel(registry.NewestLevel)
	r := c.Leader()
	var peers simworker.Peers
	a := engine(t, r, simworker.Options{Instance: "a", Plugin: pluginwire.Current, Peers: &peers})
	engine(t, r, simworker.Options{Instance: "b", Plugin: pluginwire.Current, Peers: &peers})
	a.StoreKeys(simworker.LocalDisk, a.Chunks(prompt(0)))
	p := b.Open(r.URL("/#/lookup"), 1440, 900)
	lookUpInPage(p, "0..255")

	// The engine loads a prompt that is pinned on its disk. The lookup then names only the CPU cache.
	awaitRow(p, "^a disk 256")
	chooseAction(p, "adisk", "Pin")
	confirmAction(p, "Pinned 256 tokens")
	a.Store(prompt(0))
	awaitRow(p, "^a CPU 256")
	p.Do(call("lib/store.js", "refresh()")) // The list of engines may have been older than the lookup.
	chooseAction(p, "aCPU", "Unpin")
	confirmAction(p, "^Disk: Unpinned 256 tokens. done")

	chooseAction(p, "aCPU", "Pin")
	confirmAction(p, "Pinned 256 tokens")
	chooseAction(p, "aCPU", "Move to another engine")
	confirmAction(p, "^Moved 256 tokens(?=.*pin.* has ended)(?=.*still holds chunks of the prompt in the disk cache)")

	// The files of an earlier run are not in the index.
	visit(p, "engines/b")
	p.Click("button", "Clear disk")
	awaitText(p, ".description", "files of earlier runs")
	p.Press("Escape")

	failure := map[string]simworker.Scripted{"*": {Message: &lmcache.ErrorMsg{Error: "the engine is broken"}}}
	for rank := range int64(2) {
		engine(t, r, simworker.Options{Instance: "broken", Rank: rank, Plugin: pluginwire.Current, Script: failure})
	}
	visit(p, "engines/broken")
	awaitRow(p, "^worker 1")
	p.Click("button", "Unpin all")
	confirmAction(p, "^failed(?!.*is broken.*is broken).*the engine is broken")
	visit(p, "operations")
	awaitRow(p, `^unpin \(all\) broken failed(?!.*is broken.*is broken).*the engine is broken`)
}
