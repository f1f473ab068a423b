package e2e

import (
	"encoding/hex"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/tests/internal/browser"
)

const (
	largeFleet = 3000
	// The servers gpu-100 to gpu-144 have the problem same_id.
	firstDuplicate, duplicates = 100, 45

	kvRank = 0x01000100 // LMCache's kv_rank of the only rank of an engine

	markup        = `<img src=x onerror="injected=1">`
	hostileModel  = markup + "/model"
	hostileTenant = markup + "?#&%"
)

// hostileIDs are the instance IDs of the last servers of a fleet.
var hostileIDs = []string{
	markup, "</script><marquee>", "a/../b?c=d#e&f%2F", "..", "__proto__", "line\nbreak \u202eright-to-left",
	"名前 🙂", strings.Repeat("long", 200),
}

// forEach calls do for 0 to n-1, several at a time.
func forEach(n int, do func(i int)) {
	const concurrency = 50
	var workers sync.WaitGroup
	for first := range concurrency {
		workers.Go(func() {
			for i := first; i < n; i += concurrency {
				do(i)
			}
		})
	}
	workers.Wait()
}

// listenAsServers returns n ports on which mock MP servers respond until the test ends.
func listenAsServers(t testing.TB, n int) (ports []int) {
	mock := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/metrics" {
			_, _ = io.WriteString(w, "{}")
		}
	})}
	t.Cleanup(func() { _ = mock.Close() })
	for range n {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		ports = append(ports, listener.Addr().(*net.TCPAddr).Port)
		go func() { _ = mock.Serve(listener) }() // Owner: mock, until Close.
	}
	return ports
}

// startFleet starts a coordinator with n mock MP servers, named gpu-0, gpu-1 and so on, and then hostileIDs. Server i
// has i+1 MiB in L1, a disk, and an engine in the pod map. All servers hold the prompt 0..255. There are two models,
// 200 tenants and 200 pins.
func startFleet(t testing.TB, n int) *Replica {
	var ids []string
	for i := range n - len(hostileIDs) {
		ids = append(ids, fmt.Sprint("gpu-", i))
	}
	ids = append(ids, hostileIDs...)
	podMap := []byte("servers:\n")
	for i, id := range ids {
		podMap = fmt.Appendf(podMap, "  %s: {pods: [{address: \"vllm-%d:8000\"}]}\n", browser.Quote(id), i)
	}
	podMapFile := filepath.Join(t.TempDir(), "pods.yaml")
	if err := os.WriteFile(podMapFile, podMap, 0o600); err != nil {
		t.Fatal(err)
	}
	ports := listenAsServers(t, n+duplicates)
	r := Start(t, Options{Coordinator: true, DataDir: testutil.MemoryDir(t),
		Args: []string{"--instance-timeout", "3600", "--kv-events-map", podMapFile}})

	register := func(id string, port int) error {
		return trySend("POST", r.URL("/instances"), jsonMap{"instance_id": id, "ip": "127.0.0.1", "http_port": port,
			"p2p_advertised_url": fmt.Sprint("127.0.0.1:", port), "metadata": jsonMap{markup: markup}})
	}
	const tenants = 200
	scope := func(i int) (model, salt string) {
		if i%tenants == 0 {
			return hostileModel, hostileTenant
		}
		return "llama", fmt.Sprint("team-", i%tenants)
	}
	forEach(n, func(i int) {
		retry(t, func() error {
			err := register(ids[i], ports[i])
			if k := i - firstDuplicate; err == nil && k >= 0 && k < duplicates {
				err = register(ids[i], ports[n+k])
			}
			return err
		})
	})
	hasher, err := tokens.New(tokens.Blake3, 256)
	if err != nil {
		t.Fatal(err)
	}
	sharedChunk := jsonMap{"size_bytes": 1, "key": jsonMap{"model_name": "llama", "kv_rank": kvRank,
		"cache_salt": "team-1", "chunk_hash_hex": hex.EncodeToString(hasher.Hashes(nil, tokenRange(0, 256)))}}
	const serversPerRequest = 100
	for first := 0; first < n; first += serversPerRequest {
		var batches []jsonMap
		for i := first; i < min(first+serversPerRequest, n); i++ {
			model, salt := scope(i)
			key := jsonMap{"chunk_hash_hex": fmt.Sprintf("%064x", i), "model_name": model, "kv_rank": kvRank,
				"cache_salt": salt}
			for k, holder := range [][2]string{{"l1", "dram"}, {"l2", "fs"}} {
				batches = append(batches, jsonMap{"instance_id": ids[i], "incarnation": 1, "seq": k + 1,
					"event_type": "store", "tier": holder[0], "backend": holder[1],
					"entries": []jsonMap{{"key": key, "size_bytes": (i + 1) << 20}, sharedChunk}})
			}
		}
		send(t, "POST", r.URL("/events"), jsonMap{"batches": batches})
	}
	send(t, "PUT", r.URL("/config/chunk-size"), jsonMap{"chunk_size": 256})
	forEach(tenants, func(i int) {
		model, salt := scope(i)
		send(t, "POST", r.URL("/cache/pins"), jsonMap{"pin_id": fmt.Sprint("pin-", i), "model_name": model,
			"world_size": 1, "cache_salt": salt, "token_ids": tokenRange(i, 256)})
	})

	var heartbeats sync.WaitGroup
	t.Cleanup(heartbeats.Wait)
	heartbeats.Go(func() {
		for {
			forEach(n, func(i int) { // A lost heartbeat only adds a problem, on which no test depends.
				if t.Context().Err() == nil {
					_ = trySend("PUT", r.URL("/instances/"+url.PathEscape(ids[i])+"/heartbeat"), nil)
				}
			})
			select {
			case <-t.Context().Done():
				return
			case <-time.After(12 * time.Second):
			}
		}
	})
	if t.Failed() {
		t.FailNow()
	}
	return r
}

const firstScreenReady = `$$(".tile").length === 5 && $$("canvas").length === 6 && $(".attention")`

// TestPage_LargeFleetWithHostileNames checks every view of the coordinator plane. It runs alone, because its mock
// servers would starve those of other tests.
func TestPage_LargeFleetWithHostileNames(t *testing.T) {
	b, r := browser.Start(t), startFleet(t, largeFleet)
	p := b.Open(r.URL("/"), 1440, 900)

	// The first screen needs no scrolling, and nothing that lists the fleet.
	p.Await(firstScreenReady)
	awaitText(p, ".tiles", "MP servers 3,000")
	awaitText(p, ".tiles", "Memory (L1) 4.3 TiB")
	awaitText(p, ".attention", "45 MP servers (gpu-")
	p.Expect(`$$(".tile, .chart, .attention h2").every(e => e.getBoundingClientRect().bottom <= 900)`, "true")
	p.Expect(`performance.getEntriesByType("resource").some(e => /servers|instances/.test(e.name))`, "false")
	checkLayout(p)

	// A problem links to the rows that have it, and each row says what kvctrld status says.
	visit(p, "problems?q=gpu-144")
	checkLayout(p)
	p.Click(`a[href="#/servers?problem=same_id"]`, "View 45 MP servers")
	awaitText(p, ".count", "45 of 3,000 servers")
	p.Expect(`texts("tbody tr").filter(row => /problem.* and shortly before from/.test(row)).length`, "45")
	p.Expect(`$$("tbody .badge.good").length`, "0")

	checkServerTable(p)
	for _, id := range hostileIDs {
		shown := strings.NewReplacer("\n", `\u000a`, "\u202e", `\u202e`).Replace(id)
		visit(p, "servers?sort=-l1")
		p.Click("tbody a", shown)
		awaitText(p, ".view", "Metadata "+markup+"="+markup)
		p.Expect(`text("h1")`, shown)
		p.Expect(`$$("#app :is(img, marquee)").length`, "0")
	}
	checkLayout(p)

	p.Click("button", "Warm up")
	confirmAction(p, "Started")
	for _, tt := range []struct{ view, count, row string }{
		{"servers?sort=-l1", "3,000 servers", markup},
		{"storage?sort=-used", "3,000 pools", markup + "/fs"},
		{"tenants?sort=name", "200 tenants", hostileTenant},
		{"models", "2 models", hostileModel},
		{"pins", "200 pins", "pin-0 named " + hostileModel + " " + hostileTenant},
		{"routers?sort=-name", "3,000 engines", "not subscribed " + markup},
		{"operations", "1 operation", "warm longlong"},
		{"cluster", "", "leader up"},
	} {
		visit(p, tt.view)
		p.Expect(`text(".count")`, tt.count)
		awaitText(p, "tbody", tt.row)
		checkLayout(p)
	}

	visit(p, "tenants?q=img")
	chooseAction(p, hostileTenant, "Set quota")
	p.Fill("[name=limit]", "500")
	confirmAction(p, "The quota is 500 GiB")
	awaitRow(p, "of 500 GiB")
	visit(p, "pins?q=img")
	chooseAction(p, "pin-0", "Release")
	confirmAction(p, "Unpinned")
	awaitText(p, ".card", "0 of 199 pins No pin matches")
	visit(p, "lookup?sort=name")
	lookUpInPage(p, "0..299")
	awaitText(p, ".count", "3,000 locations")
	awaitText(p, "tbody", markup+" model llama, 1 rank, tenant team-1 256 of 300")
	checkLayout(p)
}

// checkServerTable checks sorting, paging, filtering, the back button, and what a refresh preserves.
func checkServerTable(p *browser.Page) {
	const names = `texts("tbody td:first-child a")`
	visit(p, "servers?q=gpu-")
	p.Click("th button", "Server")
	p.Await(`location.hash === "#/servers?q=gpu-&sort=name" && ` + names + `.slice(1, 3).join() === "gpu-1,gpu-2"`)
	p.Click(".pager button", "Last")
	awaitText(p, ".pager", "2,901–2,992 of 2,992")
	p.Expect(names+`.at(-1)`, "gpu-2991")
	p.Fill("[type=search]", "GPU-299")
	p.Await(`location.hash === "#/servers?q=GPU-299&sort=name" && ` + names + `.join() === "gpu-299,gpu-2990,gpu-2991"`)
	p.Do(`history.back()`)
	p.Await(`$("[type=search]").value === "gpu-" && ` + names + `[0] === "gpu-0"`)

	p.Do(`window.link = $$("tbody a")[50]; link.focus(); getSelection().selectAllChildren(link); scrollTo(0, 2000)`)
	p.Do(call("lib/store.js", "refresh()"))
	p.Expect(`[document.activeElement === link, getSelection(), scrollY > 1500]`, "true,gpu-50,true")
	p.Do(`window.position = scrollY`)
	p.Press("Enter")
	p.Await(`text("h1") === "gpu-50" && $(".view") && scrollY === 0 && document.activeElement === $("h1")`)
	p.Do(`history.back()`)
	p.Await(`$(".pager") && scrollY > 1500`)
}
