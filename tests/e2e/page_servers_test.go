package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/kvctrl/kvctrl/tests/internal/browser"
)

// TestPage_Servers runs a pin, a move, a delete and a drain on simulated MP servers, and checks the accessibility of
// every view.
//
//test:tier gate
func TestPage_Servers(t *testing.T) {
	t.Parallel()
	b := browser.Start(t)
	engineFile := filepath.Join(t.TempDir(), "engines.yaml")
	closedPort := FreePorts(t, 1)
	engines := fmt.Appendf(nil, `pods: {vllm-0:8000: {events: "tcp://127.0.0.1:%d", model: m}}`, closedPort)
	if err := os.WriteFile(engineFile, engines, 0o600); err != nil {
		t.Fatal(err)
	}
	r := Start(t, Options{Coordinator: true, Args: []string{"--vllm-events", engineFile}})
	const name = "<b>mp</b>-"
	runFleet(t, "--coordinator", r.URL(""), "--instances", "3", "--prompt", "0..1023", "--name", name)
	p := b.Open(r.URL("/#/servers"), 1440, 900)
	p.Await(`texts("tbody tr").filter(row => /^<b>mp.* of .* GiB .* of .* GiB/.test(row)).length === 3`)

	p.Fill("[aria-label=Model]", "sim")
	p.Await(`texts("tbody tr").filter(row => / sim [\d.]+% /.test(row)).length === 3`)
	p.Click("tbody a", name+"0")
	p.Await(`/^Hit rate [\d.]+%/.test(text(".tiles")) && /tiers [\d.]+%.*requested \d/.test(text(".legend"))`)

	visit(p, "lookup")
	Eventually(t, browser.AwaitTimeout, "the prompt is cached", func() error {
		lookUpInPage(p, "0..1099")
		p.Await(`text(".lookup [role=status]").startsWith("Found")`)
		return p.Eval(`$("tbody tr").id`, nil)
	})
	awaitRow(p, name+"0 model sim, 1 rank 1,024 of 1,100")
	chooseAction(p, name+"0", "Pin")
	p.Fill("[name=to]", name+"1")
	awaitText(p, ".description", "Also loads them into L1 on "+name+"1, once.")
	checkAccessibility(t, p)
	confirmAction(p, `Pinned \d+ key`)
	checkAccessibility(t, p)
	visit(p, "pins")
	awaitRow(p, "counted sim")
	checkAccessibility(t, p)
	visit(p, "lookup")
	chooseAction(p, name+"0", "Unpin")
	confirmAction(p, "Released one pin")
	chooseAction(p, name+"0", "Unpin")
	confirmAction(p, "^Nothing was unpinned")
	send(t, "POST", r.URL("/cache/pins"), // As from the CLI, this pin has no world size.
		jsonMap{"pin_id": "any", "model_name": "sim", "token_ids": tokenRange(0, 1100)})
	chooseAction(p, name+"0", "Unpin")
	confirmAction(p, "Released one pin")
	chooseAction(p, name+"0", "Move to another server")
	awaitText(p, ".description", "into L1 on "+name+"1. Once the copy is confirmed, deletes them from L1 on "+name+"0.")
	p.Click("[name=keep]", "")
	p.Await(`!text(".description").includes("deletes")`)
	confirmAction(p, "Started moving 4 chunks.*"+name+"1: done, 4 keys")
	chooseAction(p, name+"0", "Delete")
	awaitText(p, ".description", "Deletes this prompt's chunks (model sim, 1 rank) from L1 and L2 on "+name+"0")
	confirmAction(p, "Deleted [48] keys")

	// The dialog works with the keyboard, and returns the focus to its button.
	visit(p, "servers?sort=name")
	p.Do(`$$("button.more")[2].focus()`)
	p.Press("Enter")
	awaitText(p, ".description", "Copies the chunks that only "+name+"2 holds")
	p.Press("Escape")
	p.Await(`!$("dialog") && document.activeElement.ariaLabel === "Actions for MP server ` + name + `2"`)
	p.Press("Enter")
	p.Click("[name=restart]", "")
	confirmAction(p, `done .*B copied.* \d+% saved`)
	p.Expect(call("lib/api.js", `get("/events", {kind: "drain"})`)+
		`.then(({events}) => JSON.parse(events[0].detail).restart)`, "true")
	visit(p, "servers?problem=drained")
	awaitRow(p, "^"+name+"2 .*drained.* so it is not used as a copy target")
	checkAccessibility(t, p)
	p.Click("tbody a", name+"2")
	awaitText(p, ".view", "kvctrld undrain "+name+"2")
	awaitText(p, ".view", "B copied")
	checkAccessibility(t, p)

	visit(p, "operations")
	awaitRow(p, "^prefetch "+name+"1")
	awaitRow(p, `^move \(copy\) `+name+"0 l1 → "+name+"1 l1 done.* 4 keys")
	awaitRow(p, "^delete "+name+`0 .*done.* \d keys`)
	awaitRow(p, "^drain "+name+"2 .*done .*B copied")
	checkAccessibility(t, p)
	p.Fill("[aria-label=Kind]", "drain")
	awaitText(p, ".count", "1 operation")
	p.Click("tbody a", "drain")
	awaitText(p, ".result", "% saved")

	visit(p, "routers")
	awaitRow(p, "^vllm-0:8000 m unreadable KV events cannot be read.*connection refused")
	awaitPredictedHitRate(t, p, "0%", r.URL("/directory/match"),
		jsonMap{"model_name": "sim", "token_ids": tokenRange(5, 4096)})
	visit(p, "")
	p.Await(`/^Served hit rate [\d.]+%/.test(text(".tiles")) && /all caches [\d.]+%/.test(text(".legend"))`)
	visit(p, "storage")
	awaitRow(p, "^"+name+"0/fs no problems Only reported files count")
	p.Await(`/^used [1-9]/.test(text(".legend")) && $(".mark-lines .drain")`)
	p.Click(".mark-list summary", "1 drain")
	awaitText(p, ".mark-list ul", "Drain of "+name+"2 began")
	for _, view := range []string{"storage", "", "problems", "tenants", "models", "routers", "cluster"} {
		visit(p, view)
		checkAccessibility(t, p)
	}
}
