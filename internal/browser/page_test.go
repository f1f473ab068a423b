//go:build !race

package browser

import (
	"compress/gzip"
	"crypto/sha256"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/e2e"
)

var shots = flag.String("shots", "", "write screenshots into this folder")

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

// rows is the text of a table's rows, spaces and lines joined.
func rows(id string) string {
	return fmt.Sprintf(`[...document.querySelectorAll("#%s tr")].map(r => r.innerText.replace(/\s+/g, " "))`, id)
}

// remembers waits for plots that begin before the page was opened, with different times at their axis.
func remembers(p *Page) {
	p.Await(`hour?.time_ms[0] < performance.timeOrigin && hour.events_per_second.some(v => v > 0)`)
	p.Await(`charts.every(c => {
		const x = c.plot.scales.x, times = named(null, moments(c.plot, 0, x.min, x.max));
		return times.length > 1 && new Set(times).size === times.length &&
			c.plot.data[0].length === hour.time_ms.length;
	})`)
}

// accessible runs axe-core, and once more in the dark for what colours can change.
func accessible(t *testing.T, p *Page) {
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
		p.Dark(dark)
		var faults []string
		err := p.Eval(`axe.run(`+options+
			`).then(r => r.violations.flatMap(v => v.nodes.map(n => v.id + ": " + n.html + " " + n.failureSummary)))`,
			&faults)
		if err != nil {
			t.Fatal(err)
		}
		if len(faults) > 0 {
			t.Errorf("dark: %v: %d faults:\n%s", dark, len(faults), strings.Join(faults, "\n"))
		}
	}
	p.Dark(false)
}

func shoot(t *testing.T, p *Page, name string) {
	t.Helper()
	if *shots == "" {
		return
	}
	if err := p.Shoot(filepath.Join(*shots, name)); err != nil {
		t.Fatal(err)
	}
}

// TestPage_Engines: every panel with a living fleet whose names are markup; a command; and the
// page's replica is killed.
func TestPage_Engines(t *testing.T) {
	t.Parallel()
	b := Start(t)
	c := e2e.StartCluster(t, 3, e2e.ClusterOptions{})
	all := append(c.Followers(), c.Leader()) // a follower learns of the end of a command after the leader
	name := "<b>sim</b>-"
	if *shots != "" {
		name = "vllm-"
	}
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
	p.Await(`document.querySelector("#verdict strong")?.textContent === "All is well"`)
	p.Await(rows("nodes") + `.filter(r => /ok/.test(r)).length === 3`)
	p.Await(rows("fleet") + `.filter(r => r.startsWith("` + name +
		`") && /CPU \d+ chunks alive, complete/.test(r)).length === 4`)
	p.Await(`document.querySelector("#leader").textContent.includes("leads since")`)

	p.Do(`$("tokens").value = "0..1099"; $("prompt").requestSubmit()`)
	p.Await(`$("found").innerText.includes("` + name +
		`0 CPU") && $("found").innerText.includes("1,024 of 1,100") && $("found").querySelector("li")`)
	p.Do(`$("found").querySelector("button").click()`)
	p.Await(`$("act").open && $("act-says").textContent.startsWith("` + name +
		`0 keeps the chunks of these 1,100 tokens")`)
	accessible(t, p)
	shoot(t, p, "page-command.png")
	p.Do(`$("act-yes").click()`)
	p.Await(`$("act-outcome").innerText.includes("` + name + `0, workers 0 and 1: done, 1,024 tokens")`)
	p.Do(`$("act-no").click()`)
	p.Await(rows("commands") + `.some(r => r.includes("pin ` + name +
		`0 LocalCPUBackend") && r.includes("0, workers 0 and 1: done, 1,024 tokens"))`)
	accessible(t, p)

	p.Do(`$("as-text").click(); $("tokens").value = "a b"; $("prompt").requestSubmit()`)
	p.Await(`/Choose the tokenizer.json/.test($("found").innerText)`)
	p.Choose("#tokenizer", "../tokenizer/testdata/gpt2.json")
	p.Do(`$("prompt").requestSubmit()`)
	p.Await(`/the prompt has 2 tokens|2 tokens/.test($("found").innerText)`)
	p.Do(`$("as-text").form.elements.as[0].click(); $("tokens").value = "0..1099"; $("prompt").requestSubmit()`)
	if *shots != "" {
		ids, err := json.Marshal(slices.Collect(func(yield func(int) bool) {
			for i := 0; i < 1100 && yield(i); i++ {
			}
		}))
		if err != nil {
			t.Fatal(err)
		}
		for began := time.Now(); time.Since(began) < 5*time.Minute; { // something for the plots
			resp, err := http.Post(all[0].URL("/lookup"), "application/json",
				strings.NewReader(`{"tokens":`+string(ids)+`}`))
			if err == nil {
				resp.Body.Close()
			}
			busy := 1.2 + math.Sin(time.Since(began).Minutes()*2.5)
			time.Sleep(time.Duration(float64(rand.IntN(50)) / busy * float64(time.Millisecond)))
		}
		p.Do(`scrollTo(0, 0)`)
		shoot(t, p, "page.png")
		proxied.Dark(true)
		shoot(t, proxied, "page-phone.png")
	}
	proxied.Await(`document.documentElement.scrollWidth <= innerWidth && $("place").textContent`)
	remembers(p)

	all[0].Kill()
	p.Await(`document.body.classList.contains("old") || !location.href.startsWith("` + all[0].URL("") + `")`)
	p.Await(`!location.href.startsWith("` + all[0].URL("") + `") && /stopped answering/.test($("place").textContent)`)
	p.Await(`/1 problem/.test($("verdict").innerText) && /does not answer the others/.test($("verdict").innerText)`)
	remembers(p) // the other replica's
	proxied.Await(`document.body.classList.contains("old")`)
	to(all[1])
	proxied.Await(`!document.body.classList.contains("old") && location.href.startsWith("` + proxy.URL + `")`)
}

// TestPage_Servers: the page of MP servers.
func TestPage_Servers(t *testing.T) {
	t.Parallel()
	b := Start(t)
	r := e2e.Start(t, e2e.Options{Coordinator: true})
	simulate(t, "--coordinator", r.URL(""), "--instances", "3", "--prompt", "0..1023", "--name", "<b>mp</b>-")
	p := b.Open(r.URL("/"), 1440, 900)
	p.Await(rows("fleet") + `.filter(r => /^<b>mp<\/b>-\d .* of .* GiB .* of .* GiB alive/.test(r)).length === 3`)
	ask, err := http.NewRequest(http.MethodPut, r.URL("/quota/team-a"), strings.NewReader(`{"limit_gb":5}`))
	if err != nil {
		t.Fatal(err)
	}
	ask.Header.Set("Content-Type", "application/json")
	resp, err := http.DefaultClient.Do(ask)
	if err != nil {
		t.Fatal(err)
	}
	resp.Body.Close()
	p.Await(rows("tenants") + `.some(r => r === "team-a 0 B 5.0 GiB")`)
	p.Do(`$("tokens").value = "0..1099"; $("prompt").requestSubmit()`)
	p.Await(`$("found").innerText.includes("<b>mp</b>-0, model sim")`)
	choose := func(button string, choice int) {
		t.Helper()
		p.Do(fmt.Sprintf(`%s.click(); $("act-choice").value = %d; $("act-choice").dispatchEvent(new Event("change"))`,
			button, choice))
	}
	choose(`$("found").querySelector("button")`, 0)
	p.Do(`$("act-to").value = "<b>mp</b>-1"; $("act-to").dispatchEvent(new Event("change"))`)
	p.Await(`$("act-says").textContent.endsWith("over its quota. <b>mp</b>-1 loads them into memory, once.")`)
	p.Do(`$("act-yes").click()`)
	p.Await(`/Pinned \d+ key/.test($("act-outcome").innerText)`)
	p.Do(`$("act-no").click()`)
	p.Await(rows("commands") + `.some(r => /prefetch <b>mp<\/b>-1/.test(r))`)
	choose(`$("found").querySelector("button")`, 1)
	p.Do(`$("act-yes").click()`)
	p.Await(`/Unpinned \d+ key/.test($("act-outcome").innerText)`)
	p.Do(`$("act-no").click()`)

	choose(`$("found").querySelector("button")`, 2)
	p.Await(`$("act-says").textContent.startsWith("<b>mp</b>-1 loads the chunks of these 1,100 tokens (model sim, 1 ` +
		`rank) into memory. When it has all of them, <b>mp</b>-0 deletes them")`)
	p.Do(`$("act-keep").click()`)
	p.Await(`$("act-says").textContent.endsWith("into memory.")`)
	p.Do(`$("act-yes").click()`)
	p.Await(`/4 chunks on the way/.test($("act-outcome").innerText) && /<b>mp<\/b>-1: done, 4 ` +
		`keys/.test($("act-outcome").innerText)`)
	p.Do(`$("act-no").click()`)
	p.Await(rows("commands") + `.some(r => /move <b>mp<\/b>-0 l1 → <b>mp<\/b>-1 l1 .*done.* 4 keys/.test(r))`)

	choose(`$("found").querySelector("button")`, 4)
	p.Await(`$("act-says").textContent.startsWith("<b>mp</b>-0 deletes the chunks of these 1,100 tokens (model sim, ` +
		`1 rank) from L1 and L2")`)
	p.Do(`$("act-yes").click()`)
	p.Await(`/Deleted 4 keys|Deleted 8 keys/.test($("act-outcome").innerText)`)
	p.Do(`$("act-no").click()`)
	p.Await(rows("commands") + `.some(r => /delete <b>mp<\/b>-0 .*done.* <b>mp<\/b>-0: done, \d keys/.test(r))`)

	choose(`[...$("fleet").rows].find(r => r.innerText.startsWith("<b>mp</b>-2")).querySelector("button")`, 0)
	p.Await(`$("act-says").textContent.startsWith("What only <b>mp</b>-2 has is copied to others")`)
	p.Do(`$("act-yes").click()`)
	p.Await(`/B copied, .* left/.test($("act-outcome").innerText) && /<b>mp<\/b>-2: ` +
		`(done|partial|failed)/.test($("act-outcome").innerText)`)
	p.Do(`$("act-no").click()`)
	p.Await(rows("fleet") + `.some(r => /^<b>mp<\/b>-2 .*drained: it can stop .*B copied, .* left/.test(r))`)
	p.Await(`/is drained, so nothing is copied to it/.test($("verdict").innerText)`)
	remembers(p)
	accessible(t, p)
}

// TestPage_BelowAPath: a proxy serves the pages as one of several tools under its name.
func TestPage_BelowAPath(t *testing.T) {
	t.Parallel()
	b := Start(t)
	for _, coordinator := range []bool{false, true} {
		r := e2e.Start(t, e2e.Options{Coordinator: coordinator})
		to, err := url.Parse(r.URL(""))
		if err != nil {
			t.Fatal(err)
		}
		var cut atomic.Bool // the first question's connection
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
			p.Await(`$("leader").textContent.includes("leads") && $("verdict").className !== "verdict" && hour`)
			var linked bool
			err := p.Eval(`Promise.all([...document.querySelectorAll("footer a")].map(a => `+
				`fetch(a.href))).then(all => all.every(r => r.ok))`, &linked)
			if err != nil || !linked {
				t.Errorf("%s: the links at the end lead nowhere (%v)", path, err)
			}
			p.Do(`$("tokens").value = "0..1023"; $("prompt").requestSubmit()`)
			p.Await(`$("found").innerText.includes("Nobody holds its beginning.")`)
		}
	}
}

// TestPage_Tokens: no token, a wrong one, one that is not enough for a command.
func TestPage_Tokens(t *testing.T) {
	t.Parallel()
	b := Start(t)
	file := filepath.Join(t.TempDir(), "tokens.yaml")
	err := os.WriteFile(file,
		fmt.Appendf(nil, "tokens:\n- {name: looker, role: read, sha256: %x}\n", sha256.Sum256([]byte("look"))), 0o600)
	if err != nil {
		t.Fatal(err)
	}
	r := e2e.Start(t, e2e.Options{Args: []string{"--auth-file", file}})
	p := b.Open(r.URL("/"), 390, 844)
	p.Await(`!$("sign-in").hidden && $("all").hidden`)
	accessible(t, p)
	p.Do(`$("token").value = "wrong"; $("sign-in").requestSubmit()`)
	p.Await(`$("refused").textContent === "This token is unknown here."`)
	p.Do(`$("token").value = "look"; $("sign-in").requestSubmit()`)
	p.Await(`$("sign-in").hidden && document.querySelector("#nodes button")`)
	p.Do(`document.querySelector("#nodes button").click(); $("act-yes").click()`)
	p.Await(`$("act-outcome").innerText.includes('this needs the role admin, and the token "looker" has read')`)
	p.Do(`location.reload()`)
	p.Await(`document.querySelector("#nodes button")`) // the tab remembers the token
}
