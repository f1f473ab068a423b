package e2e

import (
	"bufio"
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"syscall"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/tests/internal/browser"
)

var (
	shots     = flag.String("shots", "", "write the manual's screenshots into this directory")
	shotsLoad = flag.Duration("shots-load", 3*time.Minute, "how long the demo runs before the screenshots")
)

// startDemo starts what make run starts, and returns the addresses of its two web UIs.
func startDemo(t *testing.T) (servers, engines string) {
	t.Helper()
	demo := exec.Command("../../scripts/run.sh")
	demo.Env, demo.Stderr = append(os.Environ(), "KVCTRLD="+Binary(t)), t.Output()
	out, err := demo.StdoutPipe()
	if err == nil {
		err = demo.Start()
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = demo.Process.Signal(syscall.SIGTERM)
		_ = demo.Wait()
	})
	var urls []string
	for lines := bufio.NewScanner(out); lines.Scan(); {
		if match := regexp.MustCompile(`[Ww]eb UI.* (http://[\d.:]+)$`).FindStringSubmatch(lines.Text()); match != nil {
			urls = append(urls, match[1])
		}
		if len(urls) == 2 {
			return urls[1], urls[0]
		}
	}
	t.Fatal("the demo printed no address")
	return "", ""
}

// TestPage_Screenshots takes the manual's screenshots of the demo.
func TestPage_Screenshots(t *testing.T) {
	if *shots == "" {
		t.Skip("runs only with -shots")
	}
	servers, engines := startDemo(t)
	time.Sleep(*shotsLoad / 2) // The charts fill in real time.
	prompt := tokenRange(0, 1024)
	send(t, "POST", engines+"/clear", jsonMap{"instance_id": "lmcache_instance_1", "location": "local_cpu"})
	send(t, "POST", engines+"/move", jsonMap{
		"old_position": []string{"sim-0", "local_cpu"}, "new_position": []string{"sim-1", "local_cpu"},
		"tokens": prompt, "should_copy": true,
	})
	send(t, "POST", engines+"/pin", jsonMap{"instance_id": "sim-1", "location": "local_cpu", "tokens": prompt})
	time.Sleep(*shotsLoad / 2)
	b := browser.Start(t)
	save := func(p *browser.Page, name string) {
		t.Helper()
		p.Await(`$(".view") && !$(".plot-idle")`)
		p.Do(`new Promise(resolve => requestAnimationFrame(() => requestAnimationFrame(resolve)))`)
		if err := p.Screenshot(filepath.Join(*shots, name)); err != nil {
			t.Fatal(err)
		}
	}

	save(b.Open(engines, 1440, 660), "page-controller.png")
	p := b.Open(engines+"/#/lookup", 1440, 680)
	lookUpInPage(p, "0..1023")
	p.Await(`$("tbody tr")`)
	save(p, "page-engines.png")

	send(t, "POST", servers+"/instances/mp-1/drain", jsonMap{}) // Its notice would show in the controller's UI too.
	time.Sleep(*shotsLoad / 6)
	p = b.Open(servers, 1440, 880)
	save(p, "page.png")
	p.Resize(1440, 520)
	visit(p, "servers")
	save(p, "page-servers.png")
	p.Click(`[aria-label="Actions for MP server mp-3"]`, "")
	p.Await(`$("dialog").open`)
	save(p, "page-command.png")

	phone := b.Open(servers, 390, 844)
	phone.SetDarkMode(true)
	save(phone, "page-phone.png")
}
