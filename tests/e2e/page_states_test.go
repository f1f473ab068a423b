package e2e

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/telemetry/skipreason"
	"github.com/kvctrl/kvctrl/tests/internal/browser"
)

// TestPage_States checks the empty, loading, stale and error states, and responses that a simulated fleet does not
// produce on demand. The UI is behind a proxy that adds a path prefix.
func TestPage_States(t *testing.T) {
	t.Parallel()
	b := browser.Start(t)
	replica := Start(t, Options{Coordinator: true})
	proxy := startProxy(t, replica, "/tools/kvctrl")
	p := b.Open(proxy.URL+"#/cluster", 1440, 900) // without the trailing slash
	awaitRow(p, "leader up")
	p.Press("Tab")
	p.Expect(`document.activeElement.textContent`, "Skip to content")
	p.Expect(`Promise.all($$(".sidebar-foot a").map(a => fetch(a.href).then(response => response.status)))`, "200,200")

	for view, want := range map[string]string{
		"": "Served hit rate –", "servers": "No MP servers are registered", "servers/x": "No such MP server",
		"storage": "No L2 storage", "tenants": "No tenants", "models": "No models", "pins": "No pins",
		"routers": "No engines are mapped", "operations": "No operations", "operations/x": "No such operation",
		"constructor": "no such view", "cluster/%": "no such view", "servers?q=x&sort=x&page=-1": "No server matches",
	} {
		visit(p, view)
		awaitText(p, ".view", want)
	}

	checkPinOrder(p, proxy)

	visit(p, "lookup")
	proxy.override("/directory/diagnose", func(http.ResponseWriter, *http.Request) {
		proxy.override("/directory/diagnose", nil)
		panic(http.ErrAbortHandler) // The UI retries after a lost connection.
	})
	lookUpInPage(p, "0..1023")
	awaitText(p, ".view", "Cache miss")
	lookUpInPage(p, "1, x")
	awaitText(p, ".banner", "“x” is not a token ID")

	proxy.override("/events", func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() })
	navigate(p, "operations?kind=move")
	p.Await(`$(".skeleton")`)
	proxy.override("/events", respond(503, `{"detail": "no leader"}`))
	navigate(p, "operations?kind=pin")
	p.Await(`/^Cannot load this view.*no leader/.test(text(".banner")) && !$(".view")`)
	checkOperations(p, proxy)
	checkEvictionSummary(p, proxy)
	checkReplicasUp(t, p, proxy, replica)
	checkHeadlines(p, proxy)
	checkStorage(t, p, proxy)
	checkUnknownValuesAndRowOrder(p, proxy)

	proxy.override("/fleet/servers", respond(503, `{"detail": "no leader"}`))
	p.Await(`/no leader.*status is current, but other data may be as old as/.test(text(".banner")) &&
		$(".stale tbody tr")`)
	checkAccessibility(t, p)
	proxy.override("/fleet/servers", nil)
	p.Await(`!$(".banner") && $(".view:not(.stale)")`)

	for report, want := range map[string]string{
		`undefined`:     "– not measured yet",
		`{stale: true}`: "– no recent figures from the leader",
		`{served: 0, with_gpu: 0.5, lmcache: 0, servers: {}}`: "50% 0% from LMCache and peers",
		`{served: 0.5, servers: {scraped: 1}}`:                "50% of the tokens that vLLM lacked",
		`{served: null, servers: {off: true}}`:                "– turned off by --scrape-servers=false",
		`{served: null, servers: {scraped: 1}}`:               "– no lookups by engines",
		`{served: null, servers: {scraped: 0, failed: 1}}`:    "– cannot scrape 1 of 1 server",
	} {
		p.Expect(call("views/overview.js", "servedTile("+report+")")+
			`.then(({value, detail}) => value + " " + [detail.props?.children ?? detail].flat().join(""))`, want)
	}
}

// checkReplicasUp checks that a replica whose state is unknown, as after an election, does not count as down.
func checkReplicasUp(t *testing.T, p *browser.Page, proxy *proxy, replica *Replica) {
	response, err := pageClient.Get(replica.URL("/admin/status?problems=detailed"))
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()
	var status jsonMap
	if err := json.NewDecoder(response.Body).Decode(&status); err != nil {
		t.Fatal(err)
	}
	self := status["nodes"].([]any)[0]
	status["problems"] = []any{}
	for reachable, want := range map[any]string{true: "2 of 2", false: "1 of 2", nil: "– leader"} {
		status["nodes"] = []any{self, jsonMap{"node_id": "other", "voter": true, "reachable": reachable}}
		body, _ := json.Marshal(status)
		proxy.override("/admin/status", respond(200, string(body)))
		visit(p, "")
		awaitText(p, ".tiles", "Replicas up "+want)
		if reachable == false {
			awaitText(p, ".attention", "No problem yet: replica other is unreachable")
		}
	}
	proxy.override("/admin/status", nil)
}

// checkHeadlines checks that the overview says "All is well" only if nothing is amiss.
func checkHeadlines(p *browser.Page, proxy *proxy) {
	finding := func(code string, urgent bool, engines ...string) jsonMap {
		subjects := []jsonMap{}
		for _, name := range engines {
			subjects = append(subjects, jsonMap{"name": name})
		}
		return jsonMap{"code": code, "urgent": urgent, "kind": "engine", "subjects": subjects,
			"detail": "", "advice": ""}
	}
	for _, tt := range []struct {
		reachable any
		finding   jsonMap
		want      string
	}{
		{true, finding("few_replicas", false), "Health 1 notice All is well"},
		{nil, finding("few_replicas", false), "No problem yet: the state of replica n1 is unknown"},
		{true, finding("plugin_missing", false, "a"), "Health 1 notice No problems, but a lacks the plugin"},
		{true, finding("plugin_missing", false, "a", "b", "c", "d", "e"), "a, b, c and 2 other engines lack the"},
		{true, finding("hit_rate_dropped", false), "Health 1 notice No problems, but the hit rate has dropped"},
		{false, finding("no_quorum", true), "Needs attention 1 problem No quorum: writes are blocked"},
	} {
		status, _ := json.Marshal(jsonMap{"node_id": "n1", "leader": jsonMap{"node_id": "n1"}, "ports": jsonMap{},
			"nodes": []jsonMap{{"node_id": "n1", "reachable": tt.reachable}}, "problems": []jsonMap{tt.finding}})
		proxy.override("/admin/status", respond(200, string(status)))
		awaitText(p, ".attention", tt.want)
	}
	proxy.override("/admin/status", nil)
}

func checkStorage(t *testing.T, p *browser.Page, proxy *proxy) {
	pool := func(id string, servers int, complete bool, problems string) string {
		return fmt.Sprintf(`{"name": "%s/fs", "instance_id": %[1]q, "servers": %d, "complete": %t, "keys": 1,
			"used_bytes": 1030, "limit_bytes": 1024, "problems": [%s]}`, id, servers, complete, problems)
	}
	proxy.override("/storage", respond(200, `{"pools": [`+strings.Join([]string{
		pool("full", 1, true, ""), pool("new", 1, false, ""), pool("down", 0, true, ""),
		pool("stuck", 1, true, `{"code": "pool_over_limit", "detail": "no progress"}`),
	}, ",")+`]}`))
	proxy.override("/admin/history", respond(200, `{"time_ms": [100000, 400000], "replicas": [1, 1],
		"l2_used_bytes": [0, 3072], "l2_limit_bytes": [4096, 4096], "l2_fullest_ratio": [0, 1.006], "marks": [
		{"time_ms": 1000, "kind": "drain", "subject": "before the first sample"},
		{"time_ms": 175000, "kind": "start", "subject": "a"}, {"time_ms": 176000, "kind": "start", "subject": "b"},
		{"time_ms": 200000, "kind": "of a later version", "subject": "a"},
		{"time_ms": 250000, "kind": "leader", "subject": "n2", "term": 3}]}`))
	visit(p, "storage")
	awaitRow(p, "^full/fs healthy .* yes")
	awaitRow(p, "^new/fs no problems The limit covers only reported files .* no 1")
	awaitRow(p, "^down/fs no running server")
	awaitRow(p, "^stuck/fs no problems") // The status has not reported it yet.
	p.Expect(`$$(".bar.warn").map(bar => bar.closest("tr").cells[0].textContent)`, "stuck/fs")
	awaitText(p, ".tiles", "Scanned pools 3 of 4")
	p.Expect(`texts(".legend")`, "used 3.0 KiB limit 4.0 KiB,used 100.6% limit 100%")
	p.Expect(`$$(".chart:first-child .mark-lines span").map(line => line.style.left)`, "25%,50%")
	p.Click(".mark-list summary", "2 server starts")
	p.Expect(`texts(".mark-list li").map(mark => mark.slice(9))`, "n2 became the leader,b started,a started")
	checkAccessibility(t, p)
	checkLayout(p)
	p.Fill("[aria-label=Scanned]", "no")
	p.Await(`texts("tbody a").join() === "new/fs"`)
	proxy.override("/admin/history", nil)
}

func checkOperations(p *browser.Page, proxy *proxy) {
	operation := func(id, fields string) string {
		return `{"event_id": "` + id + `", "source": {"instance_id": "` + id + `", "location": ""}, "workers": [],
			"created_us": 1000000, "finished_us": 2000000, ` + fields + `}`
	}
	drain := func(id, status, report string) string {
		return operation(id, `"kind": "drain", "status": "`+status+`", "detail": `+
			browser.Quote(`{"copied_bytes": 3072, "left_bytes": 0`+report+`}`))
	}
	purge := strings.Replace(operation("purge", `"kind": "purge", "status": "running", "detail": "", "purge": {
		"cache_salt": "", "model_name": "m", "phase": "delete", "deleted_keys": 2, "deleted_bytes": 9, "left_keys": 1,
		"obstacles": [{"detail": "a cannot be reached", "advice": "start it"}]}`), "2000000", "0", 1)
	proxy.override("/events", func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Query().Get("offset") != "0" {
			respond(200, `{"events": [`+drain("oldest", "done", "")+`]}`)(w, r)
			return
		}
		respond(200, `{"more": true, "events": [`+strings.Join([]string{
			drain("a", "done", `, "saved_fraction": 0.999, "unsaved": [{"reason": "no_room", "bytes": 1024}]`),
			// Releases up to 0.3.0 recorded "partial", and their CLI exited with 0 unless there was an error.
			drain("b", "partial", ""),
			drain("c", "partial", `, "error": "why"`),
			operation("d", `"kind": "move", "status": "done", "detail": "{\"skipped\": 8}"`),
			purge,
			operation("g", `"kind": "purge", "status": "done", "detail": "{\"verified\": true}"`),
			operation("h", `"kind": "purge", "status": "done", "detail": "{\"verified\": false}"`),
			`{"event_id": "f", "kind": "evict", "status": "interrupted", "source": {"location": "l2"}, "detail": "",
				"created_us": 1, "workers": []}`,
			`{"event_id": "e", "kind": "evict", "status": "partial", "source": {}, "detail": "", "num_tokens": 9,
				"created_us": 1, "workers": [{"instance_id": "a", "status": "failed"}, {"instance_id": "b",
				"status": "done"}, {"instance_id": "c", "status": "done"}, {"instance_id": "d", "status": "done"}]}`,
		}, ",")+`]}`)(w, r)
	})
	proxy.override("/events/purge", respond(200, purge))
	visit(p, "operations")
	awaitRow(p, "^drain a done 3.0 KiB copied, 99% saved 1.0 KiB not copied: "+skipreason.Explanations["no_room"])
	awaitRow(p, "^drain b done 3.0 KiB copied")
	awaitRow(p, "^drain c failed 3.0 KiB copied why")
	awaitRow(p, "^move d done 8 keys kept on the source")
	awaitText(p, "tbody", "purge tenant (no cache salt), model m running deleting, 2 keys (9 B) deleted, 1 key left "+
		"a cannot be reached: start it")
	awaitRow(p, "^purge g verified")
	awaitRow(p, "^purge h unverified")
	awaitRow(p, "^evict L2 interrupted")
	awaitRow(p, "^evict 4 servers partial 9 keys · 1 failure · Results by server")
	p.Click(".partial a", "Load more")
	awaitRow(p, "^drain oldest")
	p.Expect(`$(".partial")`, "null")
}

func checkEvictionSummary(p *browser.Page, proxy *proxy) {
	proxy.override("/events", func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Query().Get("evictions") == "summary" {
			respond(200, `{"events": [], "evictions": {"rounds": 1200, "failed_rounds": 2, "keys": 9}}`)(w, r)
			return
		}
		respond(200, `{"events": [{"event_id": "e", "kind": "evict", "status": "done", "source": {}, "detail": "",
			"created_us": 1, "workers": []}]}`)(w, r)
	})
	for _, view := range []string{"operations?status=done", ""} {
		visit(p, view)
		awaitText(p, ".view", "in 1,200 rounds, of which 2 failed.")
		p.Click(".view a", "1,200 rounds")
		awaitRow(p, "^evict")
	}
}

func checkUnknownValuesAndRowOrder(p *browser.Page, proxy *proxy) {
	setUniqueData := func(a, b string) {
		const server = `{"instance_id": %q, "state": "active", "contents": "complete", "only_here_bytes": %s,
			"seconds_since_heartbeat": null, "l1": {"used_bytes": 0}, "l2": {"used_bytes": 0}}`
		proxy.override("/fleet/servers",
			respond(200, fmt.Sprintf(`{"servers": [`+server+`,`+server+`]}`, "a", a, "b", b)))
	}
	const cells = `texts("tbody a, [data-label='Unique data']").join()`
	setUniqueData("null", "0")
	visit(p, "servers?sort=-unique")
	p.Await(cells + ` === "b,0 B,a,unknown"`)

	// Rows keep their order while one of them has the focus.
	p.Do(`$("tbody a").focus()`)
	setUniqueData("5", "0")
	p.Await(cells + ` === "b,0 B,a,5 B" && document.activeElement.textContent === "b"`)
	p.Do(`document.activeElement.blur()`)
	p.Await(cells + ` === "a,5 B,b,0 B"`)
}

// TestPage_Tokens checks the UI with no API token, with an invalid one, and with one that lacks the required role.
func TestPage_Tokens(t *testing.T) {
	t.Parallel()
	b := browser.Start(t)
	proxy := startProxy(t, startWithToken(t), "/kvctrl")
	p := b.Open(proxy.URL+"/#/cluster", 390, 844)
	signIn(p, "wrong")
	awaitText(p, "[role=alert]", "Invalid API token.")
	checkAccessibility(t, p)
	signIn(p, "route")
	awaitText(p, ".sign-in [role=alert]", "requires the role read")
	signIn(p, "view")
	p.Await(`$("tbody tr")`)
	checkAccessibility(t, p)
	chooseAction(p, "leader", "Transfer leadership")
	confirmAction(p, "requires the role admin.*viewer")
	p.Do(`window.reloaded = false; location.reload()`)
	p.Await(`!("reloaded" in window) && $("tbody tr")`) // The tab remembers the token.
	p.Click("button", "Sign out")
	p.Await(`$("[type=password]")`)
}

// checkPinOrder checks that the pins of MP servers appear oldest first, and that an unknown time is not shown as 1970.
func checkPinOrder(p *browser.Page, proxy *proxy) {
	proxy.override("/cache/pin-objects", respond(200, `{"total": 3, "pins": [
		{"pin_id": "c", "kind": "named", "model_name": "m", "cache_salt": "", "chunks": 1},
		{"pin_id": "b", "kind": "named", "model_name": "m", "cache_salt": "", "chunks": 1, "created_at": 1782000000},
		{"pin_id": "a", "kind": "named", "model_name": "m", "cache_salt": "", "chunks": 1, "created_at": 1782000001}
	]}`))
	defer proxy.override("/cache/pin-objects", nil)
	visit(p, "pins")
	awaitRow(p, "^c named .* 1 – never")
	awaitRow(p, `^b named .* Jun 2026, \d\d:\d\d:00 never`)
	p.Expect(`texts("tbody td:first-child").join()`, "c,b,a")

	chooseAction(p, "bnamed", "Release")
	confirmAction(p, "^Nothing was unpinned")
}
