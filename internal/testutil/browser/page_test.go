//go:build !race

package browser

import (
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil/e2e"
)

func TestMain(m *testing.M) { os.Exit(e2e.Run(m)) }

// simulate runs a fleet until the test ends.
func simulate(t *testing.T, args ...string) {
	t.Helper()
	cmd := exec.Command(e2e.Binary(t), append([]string{"simulate", "--rate", "5"}, args...)...)
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	})
}

// rows returns a JavaScript expression for the text of each row of a table, with white space collapsed.
func rows(id string) string {
	return fmt.Sprintf(`[...document.querySelectorAll("#%s tr")].map(r => r.innerText.replace(/\s+/g, " "))`, id)
}

// awaitHistory waits until the charts show samples from before the page was opened, with distinct time labels.
func awaitHistory(p *Page) {
	p.Await(`samples?.time_ms[0] < performance.timeOrigin && samples.events_per_second.some(v => v > 0)`)
	p.Await(`charts.every(c => {
		const x = c.plot.scales.x, times = timeLabels(null, timeTicks(c.plot, 0, x.min, x.max));
		return times.length > 1 && new Set(times).size === times.length &&
			c.plot.data[0].length === samples.time_ms.length;
	})`)
}

// checkAccessibility runs all rules of axe-core in light mode, and the contrast rule in dark mode.
func checkAccessibility(t *testing.T, p *Page) {
	t.Helper()
	packed, err := os.Open("testdata/axe.min.js.gz")
	if err != nil {
		t.Fatal(err)
	}
	defer packed.Close()
	z, err := gzip.NewReader(packed)
	if err != nil {
		t.Fatal(err)
	}
	axe, err := io.ReadAll(z)
	if err != nil {
		t.Fatal(err)
	}
	p.Do(string(axe) + "; 0")
	for options, dark := range map[string]bool{`{}`: false, `{runOnly: ["color-contrast"]}`: true} {
		p.SetDarkMode(dark)
		var violations []string
		err := p.Eval(`axe.run(`+options+
			`).then(r => r.violations.flatMap(v => v.nodes.map(n => v.id + ": " + n.html + " " + n.failureSummary)))`,
			&violations)
		if err != nil {
			t.Fatal(err)
		}
		if len(violations) > 0 {
			t.Errorf("dark: %v: %d violations:\n%s", dark, len(violations), strings.Join(violations, "\n"))
		}
	}
	p.SetDarkMode(false)
}

// lookUp sends a lookup for the token IDs 0 to length-1. field is the name of the token list in the body.
func lookUp(t *testing.T, url, field string, length int) {
	t.Helper()
	ids := make([]int, length)
	for i := range ids {
		ids[i] = i
	}
	body, err := json.Marshal(map[string]any{field: ids, "model_name": "sim"})
	if err != nil {
		t.Fatal(err)
	}
	resp, err := http.Post(url, "application/json", bytes.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		t.Fatalf("POST %s: got status %d, want 200", url, resp.StatusCode)
	}
}

// awaitHitRate repeats a lookup until the predicted hit rate has a value, and its caption shows the percentage.
// A single lookup is not enough, because the history drops a sample that a starved replica takes too late.
func awaitHitRate(t *testing.T, p *Page, percent int, sendLookup func()) {
	t.Helper()
	want := fmt.Sprintf("%d%%", percent)
	e2e.Eventually(t, awaitTimeout, "the page shows a hit rate of "+want, func() error {
		sendLookup()
		var caption string
		err := p.Eval(`charts.filter(c => c.spec === predictedChart && c.plot.data[1].some(v => v > 0))`+
			`.map(c => c.figure.querySelector(".summary b")?.textContent).join()`, &caption)
		if err == nil && caption != want {
			return fmt.Errorf("got the caption %q", caption)
		}
		return err
	})
}

// TestPage_Engines checks every panel with a running fleet whose names contain markup. It then pins a prompt, and kills
// the replica that serves the UI.
func TestPage_Engines(t *testing.T) {
	t.Parallel()
	b := Start(t)
	c := e2e.StartCluster(t, 3, e2e.ClusterOptions{})
	all := append(c.Followers(), c.Leader()) // the UI uses a follower, which applies each write late
	name := "<b>sim</b>-"
	simulate(t, "--instances", "4", "--ranks", "2", "--name", name, "--prompt", "0..1023", "--heartbeat", "200ms",
		"--pull", all[0].PullAddr()+","+all[1].PullAddr()+","+all[2].PullAddr(), "--reply",
		all[0].ReplyAddr()+","+all[1].ReplyAddr()+","+all[2].ReplyAddr())

	var behind atomic.Pointer[url.URL] // the proxy's replica
	to := func(r *e2e.Replica) {
		u, err := url.Parse(r.URL(""))
		if err != nil {
			t.Fatal(err)
		}
		behind.Store(u)
	}
	to(all[0])
	proxy := httptest.NewServer(&httputil.ReverseProxy{
		Rewrite:      func(r *httputil.ProxyRequest) { r.SetURL(behind.Load()); r.Out.Host = r.In.Host },
		ErrorHandler: func(w http.ResponseWriter, _ *http.Request, _ error) { w.WriteHeader(http.StatusBadGateway) },
	})
	t.Cleanup(proxy.Close)

	p, proxied := b.Open(all[0].URL("/"), 1440, 900), b.Open(proxy.URL, 390, 844)
	p.Await(`document.querySelector("#health strong")?.textContent === "Healthy"`)
	p.Await(rows("nodes") + `.filter(r => / up /.test(r)).length === 3`)
	p.Await(rows("fleet") + `.filter(r => r.startsWith("` + name +
		`") && /CPU [\d,]+ healthy/.test(r)).length === 4`)
	p.Await(`document.querySelector("#leader").textContent.startsWith("Leader: ")`)

	p.Do(`$("tokens").value = "0..1099"; $("prompt").requestSubmit()`)
	p.Await(`$("found").innerText.includes("` + name +
		`0 (CPU)") && $("found").innerText.includes("1,024 of 1,100") && $("found").querySelector("li")`)
	p.Do(`$("found").querySelector("button").click()`)
	p.Await(`$("act").open && $("act-description").textContent.startsWith(` +
		`"Protects this prompt's chunks in LocalCPUBackend on ` + name + `0 from eviction")`)
	checkAccessibility(t, p)
	p.Do(`$("act-yes").click()`)
	p.Await(`$("act-outcome").innerText.includes("` + name + `0, workers 0 and 1: done, 1,024 tokens")`)
	p.Do(`$("act-no").click()`)
	awaitHitRate(t, p, 50, func() { lookUp(t, all[0].URL("/lookup"), "tokens", 2048) }) // 1,024 tokens are pinned.
	p.Await(rows("operations") + `.some(r => r.includes("pin ` + name +
		`0 LocalCPUBackend") && r.includes("0, workers 0 and 1: done, 1,024 tokens"))`)
	checkAccessibility(t, p)

	p.Do(`$("as-text").click(); $("tokens").value = "a b"; $("prompt").requestSubmit()`)
	p.Await(`/Select the model's tokenizer.json/.test($("found").innerText)`)
	p.SetInputFile("#tokenizer", "../../prompt/tokenizer/testdata/gpt2.json")
	p.Do(`$("prompt").requestSubmit()`)
	p.Await(`/the prompt has 2 tokens|2 tokens/.test($("found").innerText)`)
	p.Do(`$("as-text").form.elements.as[0].click(); $("tokens").value = "0..1099"; $("prompt").requestSubmit()`)
	proxied.Await(`document.documentElement.scrollWidth <= innerWidth && $("connection").textContent`)
	awaitHistory(p)

	all[0].Kill()
	p.Await(`document.body.classList.contains("stale") || !location.href.startsWith("` + all[0].URL("") + `")`)
	p.Await(`!location.href.startsWith("` + all[0].URL("") + `") && ` +
		`/stopped responding/.test($("connection").textContent)`)
	p.Await(`/1 problem/.test($("health").innerText)`)
	p.Await(rows("nodes") + `.some(r => /voter .*unreachable/.test(r))`)
	awaitHistory(p) // the history of the new replica
	proxied.Await(`document.body.classList.contains("stale")`)
	to(all[1])
	proxied.Await(`!document.body.classList.contains("stale") && location.href.startsWith("` + proxy.URL + `")`)
}

// TestPage_Servers checks the coordinator's UI, with a pin, a move, a delete and a drain.
func TestPage_Servers(t *testing.T) {
	t.Parallel()
	b := Start(t)
	r := e2e.Start(t, e2e.Options{Coordinator: true})
	simulate(t, "--coordinator", r.URL(""), "--instances", "3", "--prompt", "0..1023", "--name", "<b>mp</b>-")
	p := b.Open(r.URL("/"), 1440, 900)
	p.Await(rows("fleet") +
		`.filter(r => /^<b>mp<\/b>-\d .* of .* GiB .* of .* GiB (up|healthy)/.test(r)).length === 3`)
	req, err := http.NewRequest(http.MethodPut, r.URL("/quota/team-a"), strings.NewReader(`{"limit_gb":5}`))
	if err != nil {
		t.Fatal(err)
	}
	req.Header.Set("Content-Type", "application/json")
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	resp.Body.Close()
	p.Await(rows("tenants") + `.some(r => r === "team-a 0 B 5.0 GiB")`)
	p.Do(`$("tokens").value = "0..1099"; $("prompt").requestSubmit()`)
	p.Await(`$("found").innerText.includes("<b>mp</b>-0, model sim")`)
	awaitHitRate(t, p, 25, func() { lookUp(t, r.URL("/directory/match"), "token_ids", 4096) }) // 1,024 are cached.
	p.Await(`["Served hit rate", "Recomputed share"].every((title, i) => charts[i].spec.title === title &&
		charts[i].plot.data[1].some(v => v !== null) && charts[i].figure.querySelector(".summary b"))`)
	choose := func(button string, choice int) {
		t.Helper()
		p.Do(fmt.Sprintf(`%s.click(); $("act-choice").value = %d; $("act-choice").dispatchEvent(new Event("change"))`,
			button, choice))
	}
	choose(`$("found").querySelector("button")`, 0)
	p.Do(`$("act-to").value = "<b>mp</b>-1"; $("act-to").dispatchEvent(new Event("change"))`)
	p.Await(`$("act-description").textContent.endsWith("Also loads them into L1 on <b>mp</b>-1, once.")`)
	p.Do(`$("act-yes").click()`)
	p.Await(`/Pinned \d+ key/.test($("act-outcome").innerText)`)
	p.Do(`$("act-no").click()`)
	p.Await(rows("operations") + `.some(r => /prefetch <b>mp<\/b>-1/.test(r))`)
	choose(`$("found").querySelector("button")`, 1)
	p.Do(`$("act-yes").click()`)
	p.Await(`/Unpinned \d+ key/.test($("act-outcome").innerText)`)
	p.Do(`$("act-no").click()`)

	choose(`$("found").querySelector("button")`, 2)
	p.Await(`$("act-description").textContent.startsWith("Loads this prompt's chunks (model sim, 1 rank) into L1 ` +
		`on <b>mp</b>-1. Once the copy is confirmed, deletes them from L1 on <b>mp</b>-0.")`)
	p.Do(`$("act-keep").click()`)
	p.Await(`$("act-description").textContent.endsWith("into L1 on <b>mp</b>-1.")`)
	p.Do(`$("act-yes").click()`)
	p.Await(`/Started moving 4 chunks/.test($("act-outcome").innerText) && /<b>mp<\/b>-1: done, 4 ` +
		`keys/.test($("act-outcome").innerText)`)
	p.Do(`$("act-no").click()`)
	p.Await(rows("operations") + `.some(r => /move <b>mp<\/b>-0 l1 → <b>mp<\/b>-1 l1 .*done.* 4 keys/.test(r))`)

	choose(`$("found").querySelector("button")`, 4)
	p.Await(`$("act-description").textContent.startsWith("Deletes this prompt's chunks (model sim, 1 rank) ` +
		`from L1 and L2 on <b>mp</b>-0")`)
	p.Do(`$("act-yes").click()`)
	p.Await(`/Deleted 4 keys|Deleted 8 keys/.test($("act-outcome").innerText)`)
	p.Do(`$("act-no").click()`)
	p.Await(rows("operations") + `.some(r => /delete <b>mp<\/b>-0 .*done.* <b>mp<\/b>-0: done, \d keys/.test(r))`)

	choose(`[...$("fleet").rows].find(r => r.innerText.startsWith("<b>mp</b>-2")).querySelector("button")`, 0)
	p.Await(`$("act-description").textContent.startsWith("Copies the chunks that only <b>mp</b>-2 holds")`)
	p.Do(`$("act-yes").click()`)
	p.Await(`/done\s.*B copied.* \d+% saved/.test($("act-outcome").innerText)`)
	p.Do(`$("act-no").click()`)
	p.Await(rows("fleet") + `.some(r => /^<b>mp<\/b>-2 .*drained, ready to stop .*B copied/.test(r))`)
	p.Await(rows("operations") + `.some(r => /drain <b>mp<\/b>-2 .*done .*B copied/.test(r))`)
	p.Await(`/<b>mp<\/b>-2.* drained/.test($("health").innerText)`)
	awaitHistory(p)
	checkAccessibility(t, p)
}

func TestPage_SeparatesProblemsFromNoticesAndListsVLLMEngines(t *testing.T) {
	t.Parallel()
	b := Start(t)
	closedPort := e2e.FreePorts(t, 1)
	engineFile := filepath.Join(t.TempDir(), "engines.yaml")
	engines := fmt.Appendf(nil, `pods: {vllm-0:8000: {events: "tcp://127.0.0.1:%d", model: m}}`, closedPort)
	if err := os.WriteFile(engineFile, engines, 0o600); err != nil {
		t.Fatal(err)
	}
	r := e2e.Start(t, e2e.Options{Coordinator: true,
		Args: []string{"--vllm-events", engineFile, "--instance-timeout", "600"}})
	p := b.Open(r.URL("/"), 1440, 900)
	p.Await(`snapshot`)
	p.Do(fmt.Sprintf(`request("/instances",
		{method: "POST", body: {instance_id: "mp-1", ip: "127.0.0.1", http_port: %d}})`, closedPort))
	go func() { // Owner: the test's context.
		url := r.URL("/instances/mp-1/heartbeat")
		for t.Context().Err() == nil {
			heartbeat, _ := http.NewRequestWithContext(t.Context(), http.MethodPut, url, nil)
			if response, err := http.DefaultClient.Do(heartbeat); err == nil {
				response.Body.Close()
			}
			time.Sleep(time.Second)
		}
	}()
	p.Await(rows("vllm-engines") + `.some(r => /^vllm-0:8000 m .*unreadable.*connection refused/.test(r))`)
	p.Await(rows("fleet") + `.some(r => /^mp-1 .*HTTP port unreachable/.test(r))`)
	p.Await(`/^2 problems.*--http-host.*--kv-events-config.*2 notices.*l2EventReporting/s.test($("health").innerText)`)
	checkAccessibility(t, p)
}

// TestPage_ShowsUnknownValuesAndOneJobStatus renders responses that a simulated fleet does not produce on demand.
func TestPage_ShowsUnknownValuesAndOneJobStatus(t *testing.T) {
	t.Parallel()
	b := Start(t)
	r := e2e.Start(t, e2e.Options{Coordinator: true})
	p := b.Open(r.URL("/"), 1440, 900)
	p.Await(`snapshot`)
	p.Do(`window.uniqueData = value => {
		const [registered, , report] = snapshot.bodies;
		const usage = {instances: [{instance_id: "a", modules: []}], shared_modules: []};
		const worth = {instances: [{instance_id: "a", only_here_bytes: value}]};
		const [tr] = plane.render({...snapshot, bodies: [registered, usage, report, undefined, worth]}).rows;
		return tr.querySelector("[data-name='Unique data']").textContent;
	};
	window.drain = fields => {
		const job = {kind: "drain", detail: "", copied_bytes: 3072, left_bytes: 0, unsaved: [], ...fields};
		const status = statusMark(job);
		return [status.className, status.textContent, ...jobProgress(job).map(e => e.textContent)].join(" | ");
	}; 0`)
	p.Do(`window.served = report => {
		const current = snapshot;
		snapshot = {status: {hit_rate: report}};
		const {summary, note} = fleetCharts[0], text = el("p", summary(), " | ", note()).textContent;
		snapshot = current;
		return text.replace("Found by the MP servers", "…");
	};
	window.byModel = models => {
		renderModels({models});
		return $("by-model").hidden ? "hidden" : [...$("models").rows[0].cells].map(c => c.textContent).join(" ");
	};
	window.model = (served, requested) => ({served, l1: served, l2: 0, with_gpu: null, total_tokens: {requested}}); 0`)
	for expression, want := range map[string]string{
		`served(undefined)`: "not measured yet | …",
		`served({served: 0, with_gpu: 0.5, servers: {scraped: 1}})`: "0% last 5 min | …; 50% including GPU caches",
		`served({served: null, servers: {scraped: 1}})`:             "no lookups by engines | …",
		`served({served: null, servers: {scraped: 0, failed: 1, errors: [{instance_id: "<b>", error: "why"}]}})`: "" +
			"unknown | Cannot scrape 1 of 1 server (<b>: why)",
		`byModel({a: model(0.5, 1), idle: model(null, 9)})`:  "hidden",
		`byModel({a: model(0.5, 1), "<b>": model(0.25, 2)})`: "<b> 25% 25% 0% – –",

		`uniqueData(null)`: "unknown",
		`uniqueData(0)`:    "0 B",
		`drain({status: "done", saved_fraction: 0.75, unsaved: [{reason: "no_tokens", bytes: 1024}]})`: "mark good | " +
			"done | 3.0 KiB copied, 75% saved | 1.0 KiB not copied: the server does not report token IDs",
		`drain({status: "done", saved_fraction: 0.999})`: "mark good | done | 3.0 KiB copied, 99% saved",
		`drain({status: "failed", error: "why"})`:        "mark bad | failed | 3.0 KiB copied | why",
		`workerResults({kind: "move", detail: '{"skipped":8}', workers: []})[0].textContent`: "8 keys kept on the " +
			"source: in use, or not confirmed on the destination",
		// Releases up to 0.3.0 recorded "partial", and their CLI exited with 0 unless there was an error.
		`drain({status: "partial"})`:               "mark good | done | 3.0 KiB copied",
		`drain({status: "partial", error: "why"})`: "mark bad | failed | 3.0 KiB copied | why",
	} {
		var got string
		if err := p.Eval(expression, &got); err != nil || got != want {
			t.Errorf("%s: got %q (error %v), want %q", expression, got, err, want)
		}
	}
}

// TestPage_BelowAPath checks that the UI works behind a proxy that adds a path prefix and drops a connection.
func TestPage_BelowAPath(t *testing.T) {
	t.Parallel()
	b := Start(t)
	for _, coordinator := range []bool{false, true} {
		r := e2e.Start(t, e2e.Options{Coordinator: coordinator})
		to, err := url.Parse(r.URL(""))
		if err != nil {
			t.Fatal(err)
		}
		var cut atomic.Bool // set when the proxy has dropped the first diagnose request
		pass := http.StripPrefix("/tools/kvctrl", httputil.NewSingleHostReverseProxy(to))
		proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if strings.HasSuffix(r.URL.Path, "/diagnose") && !cut.Swap(true) {
				panic(http.ErrAbortHandler)
			}
			pass.ServeHTTP(w, r)
		}))
		t.Cleanup(proxy.Close)
		for _, path := range []string{"/tools/kvctrl/", "/tools/kvctrl"} {
			p := b.Open(proxy.URL+path, 1440, 900)
			p.Await(`$("leader").textContent.includes("Leader: ") && $("health").className !== "health" && samples`)
			var linked bool
			err := p.Eval(`Promise.all([...document.querySelectorAll("footer a")].map(a => `+
				`fetch(a.href))).then(all => all.every(r => r.ok))`, &linked)
			if err != nil || !linked {
				t.Errorf("%s: got a broken footer link (error %v), want 200 from each", path, err)
			}
			p.Do(`$("tokens").value = "0..1023"; $("prompt").requestSubmit()`)
			p.Await(`$("found").innerText.includes("Cache miss")`)
		}
	}
}

// TestPage_Tokens checks the UI with no API token, with an invalid one, and with one that lacks the required role.
func TestPage_Tokens(t *testing.T) {
	t.Parallel()
	b := Start(t)
	file := filepath.Join(t.TempDir(), "tokens.yaml")
	err := os.WriteFile(file,
		fmt.Appendf(nil, "tokens:\n- {name: viewer, role: read, sha256: %x}\n", sha256.Sum256([]byte("view"))), 0o600)
	if err != nil {
		t.Fatal(err)
	}
	r := e2e.Start(t, e2e.Options{Args: []string{"--auth-file", file}})
	p := b.Open(r.URL("/"), 390, 844)
	p.Await(`!$("sign-in").hidden && $("all").hidden`)
	checkAccessibility(t, p)
	p.Do(`$("token").value = "wrong"; $("sign-in").requestSubmit()`)
	p.Await(`$("sign-in-error").textContent === "Invalid API token."`)
	p.Do(`$("token").value = "view"; $("sign-in").requestSubmit()`)
	p.Await(`$("sign-in").hidden && document.querySelector("#nodes button")`)
	p.Do(`document.querySelector("#nodes button").click(); $("act-yes").click()`)
	p.Await(`["admin", "viewer"].every(word => $("act-outcome").querySelector(".bad")?.innerText.includes(word))`)
	p.Do(`location.reload()`)
	p.Await(`document.querySelector("#nodes button")`) // the tab remembers the token
}
