package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/prompt/promptscope"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/registry"
	"github.com/kvctrl/kvctrl/tests/internal/browser"
)

// awaitPredictedHitRate repeats a lookup until the tile of the predicted hit rate shows a percentage. A single lookup
// is not enough, because the history drops a sample that a starved replica takes too late.
func awaitPredictedHitRate(t *testing.T, p *browser.Page, want, url string, body jsonMap) {
	t.Helper()
	Eventually(t, browser.AwaitTimeout, "the page shows a predicted hit rate of "+want, func() error {
		send(t, "POST", url, body)
		var tiles string
		err := p.Eval(`text(".tiles")`, &tiles)
		if err == nil && !strings.Contains(tiles, "Predicted hit rate "+want) {
			return fmt.Errorf("got the tiles %q", tiles)
		}
		return err
	})
}

// TestPage_Engines checks the views of the controller plane on three replicas. It pins a prompt, and then kills the
// replica that serves the UI.
func TestPage_Engines(t *testing.T) {
	t.Parallel()
	b := browser.Start(t)
	// The simulated engines are busy and lack the plugin, so they would get no move or compression.
	c := StartCluster(t, 3, ClusterOptions{Args: []string{"--unsafe-commands"}})
	all := c.LeaderLast() // The UI uses a follower, which applies each write late.
	const name = "<b>sim</b>-"
	runFleet(t, "--instances", "4", "--ranks", "2", "--name", name, "--prompt", "0..1023", "--heartbeat", "500ms",
		"--pull", all[1].PullAddr()+","+all[2].PullAddr(), "--reply", all[1].ReplyAddr()+","+all[2].ReplyAddr())

	p := b.Open(all[0].URL("/"), 1440, 900)
	awaitText(p, ".tiles", "In-process engines 4 8 workers, no problems")
	// A busy machine has slow disks.
	p.Expect(`/All is well|No problem/.test(text(".attention")) === !$(".pill")`, "true")
	visit(p, "engines")
	p.Await(`texts("tbody tr").filter(row => /^<b>sim.* healthy 2 [\d,]+ in memory/.test(row)).length === 4`)
	checkLayout(p)
	p.Click("tbody a", name+"1")
	awaitRow(p, "^worker 1 .* alive .* ago .* ago")
	checkLayout(p)
	p.Click("button", "Check health")
	confirmAction(p, "worker 0: healthy and worker 1: healthy")

	visit(p, "lookup")
	p.Click("label", "Text")
	lookUpInPage(p, "a b")
	awaitText(p, ".banner", "Select the model's tokenizer.json")
	p.SetInputFile("[type=file]", "../../internal/prompt/tokenizer/testdata/gpt2.json")
	p.Click("button", "Look up")
	awaitText(p, ".problems", "2 tokens")
	p.Click("label", "Token IDs")
	lookUpInPage(p, "0..1099")
	awaitRow(p, name+"0 CPU 1,024 of 1,100")
	chooseAction(p, name+"0", "Pin")
	awaitText(p, ".description", "Protects this prompt's chunks in the CPU cache of "+name+"0 from eviction")
	confirmAction(p, name+"0, workers 0 and 1: done, 1,024 tokens")
	visit(p, "operations")
	awaitRow(p, "^pin "+name+"0 CPU done .*0, workers 0 and 1: done, 1,024 tokens")

	visit(p, "")
	Eventually(t, browser.AwaitTimeout, "the page counts the lookups of another replica", func() error {
		send(t, "POST", all[1].URL("/lookup"), jsonMap{"tokens": tokenRange(0, 2048)})
		return p.Eval(`/[1-9]\d+ by routers/.exec(text(".tiles"))[0]`, nil)
	})
	checkPromptActions(t, p, all[1], name)
	checkScopedLookup(t, p, all[1])

	proxy := startProxy(t, all[0], "")
	proxied := b.Open(proxy.URL+"/#/cluster", 390, 844)
	proxied.Await(`texts("tbody .badge.good").join() === "up,up,up"`)
	visit(p, "cluster")
	all[0].Kill()
	awaitText(p, ".connection", "which stopped responding")
	p.Expect(`location.hash`, "#/cluster")
	awaitRow(p, "voter unreachable")
	chooseAction(p, "unreachable", "Remove from cluster")
	p.Expect(`text("dialog").includes("Transfer")`, "false")
	p.Press("Escape")
	awaitText(p, ".problems", "is unreachable")
	visit(p, "")
	awaitText(p, ".charts-note", "cover 2 of 3 replicas")

	awaitText(proxied, ".banner", "The data below is from")
	proxied.Do(call("lib/store.js", "state.status") +
		`.then(status => ` + call("lib/replicas.js", "failOver(status)") + `)`)
	proxied.Expect(`$$("a").every(a => a.origin === location.origin) && location.origin`, proxy.URL)
	proxy.use(all[1])
	proxied.Await(`$(".view:not(.stale)") && location.href.startsWith(` + browser.Quote(proxy.URL) + `)`)
	checkManyEngines(proxied, proxy)
}

// checkPromptActions runs actions from the lookup of a prompt that the first of the engines with this name holds.
func checkPromptActions(t *testing.T, p *browser.Page, r *Replica, name string) {
	visit(p, "lookup")
	chooseAction(p, name+"0", "Move to another engine")
	p.Await(`$("dialog button.danger") && /^[^.]*wrong answers/.test(text(".description"))`)
	confirmAction(p, "Moved 1,024 tokens")
	p.Await(`$$("tbody tr").length === 1`)
	awaitRow(p, name+"1 CPU 1,024")

	chooseAction(p, name+"1", "Pin")
	send(t, "POST", r.URL("/move"), jsonMap{
		"old_position": []string{name + "1", "local_cpu"}, "new_position": []string{name + "2", "local_cpu"},
		"tokens": tokenRange(0, 1024),
	})
	confirmAction(p, "Nothing was pinned. did nothing")

	chooseAction(p, name+"2", "Compress")
	p.Await(`$("dialog button.danger") && text(".description").includes("crashes")`)
	confirmAction(p, "Compressed 1,024 tokens")
	awaitRow(p, name+"2 compressed")

	// Engines with the plugin pay no lasting cost, and only those with the same ranks are destinations.
	actions := call("actions/engine.js", `enginePromptActions([], {instance_id: "a"}, [1, 1, 2].map((ranks, i) =>
		({instance_id: "abc"[i], workers: Array(ranks).fill({plugin_protocol: 99})})))`)
	p.Expect(actions+`.then(all => all.slice(2).some(a => /crash|restart/.test(a.describe({to: "b"}))))`, "false")
	p.Expect(actions+`.then(all => all[2].fields[0].options.join())`, "b")

	// With the current plugin, a pin can expire and be released.
	actions = call("actions/engine.js",
		`enginePromptActions([], {instance_id: "a"}, [{instance_id: "a", workers: [{plugin_protocol: 99}]}])`)
	p.Expect(actions+`.then(([pin, unpin]) => pin.request({ttl: "600"}).body.ttl_seconds + unpin.request().path)`,
		"600/unpin")
}

// checkScopedLookup finds and pins a prompt that an engine holds only for one tenant, tag and adapter.
func checkScopedLookup(t *testing.T, p *browser.Page, r *Replica) {
	w := engine(t, r, simworker.Options{Instance: "scoped", Plugin: pluginwire.Current})
	masked := tokenSequence(9000, 256)
	promptscope.Of("alice", map[string]string{"app": "a=b", "lora": promptscope.AdapterTag("sql", "/sql")}).
		Apply(masked)
	w.Store(masked)
	request, _ := json.Marshal(jsonMap{"tokens": masked})
	Eventually(t, readyTimeout, "the page's replica has the prompt", func() error {
		var response struct {
			Layout map[string]any `json:"layout_info"`
		}
		err := p.Eval(call("lib/api.js", `query("/lookup", `+string(request)+`)`), &response)
		if err == nil && len(response.Layout) == 0 {
			return errors.New("the lookup misses")
		}
		return err
	})
	for field, text := range map[string]string{"tenant": "alice", "tags": "app=a=b", "adapter": "sql=/sql"} {
		p.Fill("[name="+field+"]", text)
	}
	lookUpInPage(p, "9000..9255")
	awaitRow(p, "^scoped CPU 256 of 256")
	checkLayout(p)
	chooseAction(p, "scoped", "Pin")
	confirmAction(p, "Pinned 256 tokens")
}

// checkManyEngines lists 3,000 engines, of which the last has a problem with one worker.
func checkManyEngines(p *browser.Page, proxy *proxy) {
	var engines []string
	for i := range largeFleet {
		engines = append(engines, fmt.Sprintf(`{"instance_id": %s, "key_count": 0, "workers": [
			{"worker_id": 1, "ip": "10.0.0.1", "liveness": "alive", "locations": []}]}`,
			browser.Quote(fmt.Sprint(markup, "/", i))))
	}
	proxy.override("/instances", respond(200, `{"instances": [`+strings.Join(engines, ",")+`]}`))
	proxy.override("/admin/status", respond(200, `{"node_id": "n1", "leader": {}, "nodes": [], "ports": {},
		"problems": [{"code": "c", "urgent": true, "kind": "worker", "detail": "", "advice": "",
		 "subjects": [{"name": `+browser.Quote(markup+"/2999/1")+`, "detail": "no heartbeat"}]}]}`))
	visit(p, "engines")
	awaitText(p, ".count", "3,000 engines")
	awaitText(p, "tbody tr:first-child", markup+"/2999 10.0.0.1 1 problem worker 1: no heartbeat")
	checkLayout(p)
}

// TestPage_EnginePins lists the pins of an engine with the plugin, and releases them.
func TestPage_EnginePins(t *testing.T) {
	t.Parallel()
	b := browser.Start(t)
	c := StartCluster(t, 1, ClusterOptions{})
	c.awaitLevel(registry.NewestLevel)
	r := c.Leader()
	a := engine(t, r, simworker.Options{Instance: "a", Plugin: pluginwire.Current})
	a.Store(prompt(0))
	send(t, "POST", r.URL("/pin"), jsonMap{"instance_id": "a", "location": "local_cpu", "tokens": tokenRange(0, 600),
		"event_id": "chat"})
	send(t, "POST", r.URL("/pin"), jsonMap{"instance_id": "a", "location": "local_cpu", "tokens": prompt(0),
		"ttl_seconds": 86400, "event_id": "<b>handbook"})

	p := b.Open(r.URL("/#/engines/a"), 1440, 900)
	const created = `\d+ \w+ 20\d\d, \d\d:\d\d:\d\d`
	awaitRow(p, "^chat CPU 0 256 of 600 "+created+" never")
	p.Expect(`texts("[aria-label=Pins] td:first-child").join()`, "chat,<b>handbook")
	checkLayout(p)

	visit(p, "lookup")
	lookUpInPage(p, "0..599")
	chooseAction(p, "aCPU", "Pin")
	p.Fill("[name=ttl]", "600")
	confirmAction(p, "Pinned 256 tokens.*a longer pin in the CPU cache .* does not expire")
	visit(p, "engines/a")
	awaitRow(p, "^chat .* never")

	chooseAction(p, "chat", "Unpin")
	p.Await(`/^Created ` + created + ` Tokens 256 of 600/.test(text("dialog .facts"))`)
	confirmAction(p, "Unpinned 256 tokens")
	p.Await(`!text(".view").includes("chat")`)
	awaitRow(p, "^<b>handbook CPU 0 256 of 256 "+created+" in 24 h")
	p.Click("button", "Unpin all")
	confirmAction(p, "Unpinned 256 tokens")
	awaitText(p, ".empty", "No pins")
	visit(p, "operations")
	awaitRow(p, `^pin \(TTL 24 h\) a CPU done`)
	awaitRow(p, `^unpin \(all\) a done`)
}

// TestPage_EngineClears removes one tenant's prompt from both locations of an engine, and then clears its disk.
func TestPage_EngineClears(t *testing.T) {
	t.Parallel()
	b := browser.Start(t)
	c := StartCluster(t, 1, ClusterOptions{})
	c.awaitLevel(registry.NewestLevel)
	r := c.Leader()
	shared := tokenSequence(0, 512)
	alices := tokenSequence(0, 512)
	promptscope.Of("alice", nil).Apply(alices)
	a := engine(t, r, simworker.Options{Instance: "a", Plugin: pluginwire.Current})
	older := engine(t, r, simworker.Options{Instance: "older", Plugin: pluginwire.OldestSupported - 1})
	for _, location := range []string{simworker.LocalCPU, simworker.LocalDisk} {
		a.StoreKeys(location, slices.Concat(a.Chunks(shared), a.Chunks(alices)))
		older.StoreKeys(location, older.Chunks(alices))
	}

	p := b.Open(r.URL("/#/engines"), 1440, 900)
	awaitRow(p, "^a .* 4 in memory, 4 on disk")
	awaitRow(p, "^older .* 2 in memory, 2 on disk")
	visit(p, "lookup")
	p.Fill("[name=tenant]", "alice")
	lookUpInPage(p, "0..511")
	awaitRow(p, "^a CPU 512 of 512")
	chooseAction(p, "aCPU", "Clear")
	p.Await(`$("dialog button.danger") && text(".description").includes("a prefix that other prompts share")`)
	confirmAction(p, "Cleared 512 tokens.* still holds chunks of the prompt in the disk cache")
	wantHolds(t, a, simworker.LocalCPU, shared)
	wantHolds(t, a, simworker.LocalDisk, shared, alices)
	awaitRow(p, "^a disk 512 of 512")
	chooseAction(p, "adisk", "Clear")
	confirmAction(p, "Cleared 512 tokens")
	wantHolds(t, a, simworker.LocalDisk, shared)

	// A plugin before 0.15 is offered neither.
	chooseAction(p, "older", "Pin")
	p.Expect(`texts("dialog option").includes("Clear")`, "false")
	p.Click("dialog button", "Cancel")
	visit(p, "engines/older")
	p.Expect(`texts(".action-bar button").filter(name => name.startsWith("Clear")).join()`, "Clear CPU cache")

	visit(p, "engines/a")
	awaitRow(p, "2 in memory, 2 on disk")
	checkLayout(p)
	p.Click("button", "Clear disk")
	awaitText(p, ".description", "Deletes 2 chunks from the disk of a")
	confirmAction(p, "Cleared 512 tokens")
	wantHolds(t, a, simworker.LocalDisk)
	wantHolds(t, a, simworker.LocalCPU, shared)
	visit(p, "")
	p.Await(`/^clear a disk .* clear \(prompt\) a disk /.test(text(".feed"))`)
}

// TestPage_DialogClosesWithItsView goes back in the browser's history while an action waits for confirmation.
func TestPage_DialogClosesWithItsView(t *testing.T) {
	t.Parallel()
	b := browser.Start(t)
	r := StartCluster(t, 1, ClusterOptions{}).Leader()
	engine(t, r, simworker.Options{Instance: "a"})

	p := b.Open(r.URL("/#/engines"), 1440, 900)
	awaitRow(p, "^a ")
	visit(p, "engines/a")
	p.Click("button", "Forget")
	p.Await(`$("dialog")?.open`)
	p.Do(`history.back()`)
	p.Await(`location.hash === "#/engines" && !$("dialog") && document.activeElement === $("h1")`)
	chooseAction(p, "a", "Check health")
	confirmAction(p, "worker 0: healthy")
}

// TestPage_OutdatedPlugins shows which engines have an outdated plugin, and says why that matters.
func TestPage_OutdatedPlugins(t *testing.T) {
	t.Parallel()
	b := browser.Start(t)
	c := StartCluster(t, 1, ClusterOptions{})
	c.awaitLevel(registry.NewestLevel)
	r := c.Leader()
	engine(t, r, simworker.Options{Instance: "a", Plugin: pluginwire.SeparatesScopes})
	engine(t, r, simworker.Options{Instance: "b", Plugin: pluginwire.Current})
	engine(t, r, simworker.Options{Instance: "mixed", Plugin: pluginwire.OldestSupported})
	engine(t, r, simworker.Options{Instance: "mixed", Rank: 1, Plugin: pluginwire.Current})
	engine(t, r, simworker.Options{Instance: "newer", Plugin: pluginwire.Current + 1})
	engine(t, r, simworker.Options{Instance: "unmodified"})

	p := b.Open(r.URL("/#/engines"), 1440, 900)
	awaitRow(p, "^a .* none outdated")
	awaitRow(p, "^b .* none yes")
	awaitRow(p, "^mixed .* none outdated, yes")
	awaitRow(p, "^newer .* none yes")
	awaitRow(p, "^unmodified .* none no")
	p.Expect(`texts("tbody td .badge.bad").includes("no")`, "true")
	checkLayout(p)
	p.Fill("[type=search]", "outdated")
	p.Await(`texts("tbody td:first-child a").includes("mixed") && !text("tbody").includes("unmodified")`)
	visit(p, "engines/mixed")
	awaitText(p, ".action-bar", "Plugin: outdated, yes")
	visit(p, "engines/a")
	awaitText(p, "main", "cache hits can give wrong answers")
}

// TestPage_ReadsFromPeers shows the engines' lookups apart from the routers'.
func TestPage_ReadsFromPeers(t *testing.T) {
	t.Parallel()
	b := browser.Start(t)
	r := StartCluster(t, 1, ClusterOptions{}).Leader()
	var peers simworker.Peers
	holder := engine(t, r, simworker.Options{Instance: "holder", Plugin: pluginwire.Current, Peers: &peers})
	reader := engine(t, r, simworker.Options{Instance: "reader", Plugin: pluginwire.Current, Peers: &peers})
	holder.Store(prompt(0))
	p := b.Open(r.URL("/"), 1440, 900)
	awaitText(p, ".tiles", "Cached chunks 1")
	p.Expect(`text(".view").includes("Peer hit rate")`, "false")
	awaitText(p, ".tiles", "Lookups, last hour 0 0 by routers, 0 by engines")

	Eventually(t, browser.AwaitTimeout, "the page shows the engines' lookups", func() error {
		for _, tokens := range [][]int64{prompt(0), prompt(1000)} {
			if _, err := reader.Lookup(t.Context(), reader.Chunks(tokens)); err != nil {
				return err
			}
		}
		return p.Eval(`/Peer hit rate [1-9]\d?(\.\d)?%/.exec(text(".tiles"))[0]`, nil)
	})
	awaitText(p, ".tiles", "Served hit rate – no engine reports it")
	awaitText(p, ".charts", "Lookups by engines")
	p.Await(`/0 by routers, [1-9]\S* by engines/.test(text(".tiles"))`)
	checkLayout(p)
	checkAccessibility(t, p)
}

func TestPage_ServedHitRateOfEngines(t *testing.T) {
	t.Parallel()
	b := browser.Start(t)
	r := StartCluster(t, 1, ClusterOptions{}).Leader()
	a := engine(t, r, simworker.Options{Instance: "a", Plugin: pluginwire.Current, Capacity: 1,
		HeartbeatInterval: 200 * time.Millisecond})
	engine(t, r, simworker.Options{Instance: "unmodified"})
	for _, first := range []int64{0, 0, 1000, 0} { // new, cached, new and evicted
		a.Store(prompt(first))
	}
	p := b.Open(r.URL("/"), 1440, 900)
	awaitText(p, ".tiles", "Served hit rate 25% 25% from LMCache and peers; unknown for 1 engine")
	visit(p, "engines")
	awaitRow(p, "^a .* yes 25%")
	awaitRow(p, "^unmodified .* no –")
	p.Click("tbody a", "a")
	awaitText(p, ".facts", "LMCache 25% Peers 0% Recomputed 0% Lost to evictions 25% Eviction age")
	checkLayout(p)
	checkAccessibility(t, p)
}
