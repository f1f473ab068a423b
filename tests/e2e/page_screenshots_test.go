package e2e

import (
	"bufio"
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/tests/internal/browser"
)

var (
	shots     = flag.String("shots", "", "write the manual's screenshots into this directory")
	shotsLoad = flag.Duration("shots-load", 3*time.Minute, "how long the demo runs before the screenshots")
)

// startDemo starts what make run starts with a value of MP, and returns the address of the last web UI that it prints.
func startDemo(t *testing.T, mp string) (url string) {
	t.Helper()
	demo := exec.Command("../../scripts/run.sh")
	demo.Env, demo.Stderr = append(os.Environ(), "KVCTRLD="+Binary(t), "MP="+mp), t.Output()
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
	for lines := bufio.NewScanner(out); lines.Scan() && !strings.Contains(lines.Text(), "Ctrl-C"); {
		if match := regexp.MustCompile(`^Web UI.* (http://[\d.:]+)$`).FindStringSubmatch(lines.Text()); match != nil {
			url = match[1]
		}
	}
	if url == "" {
		t.Fatal("the demo printed no address")
	}
	return url
}

// TestPage_Screenshots takes the manual's screenshots of the demo.
func TestPage_Screenshots(t *testing.T) {
	if *shots == "" {
		t.Skip("runs only with -shots")
	}
	t.Run("controller", takeControllerScreenshots)
	t.Run("coordinator", takeCoordinatorScreenshots)
}

func takeControllerScreenshots(t *testing.T) {
	engines := startDemo(t, "")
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
	saveScreenshot(t, b.Open(engines, 1440, 610), "page-controller.png")
	p := b.Open(engines+"/#/lookup", 1440, 680)
	lookUpInPage(p, "0..1023")
	p.Await(`$("tbody tr")`)
	saveScreenshot(t, p, "page-engines.png")
}

func takeCoordinatorScreenshots(t *testing.T) {
	servers := startDemo(t, "1")
	time.Sleep(*shotsLoad)
	send(t, "POST", servers+"/instances/mp-1/drain", jsonMap{})
	time.Sleep(*shotsLoad / 6)

	b := browser.Start(t)
	p := b.Open(servers, 1440, 880)
	saveScreenshot(t, p, "page.png")
	p.Resize(1440, 520)
	visit(p, "servers")
	saveScreenshot(t, p, "page-servers.png")
	p.Click(`[aria-label="Actions for MP server mp-3"]`, "")
	p.Await(`$("dialog").open`)
	saveScreenshot(t, p, "page-command.png")

	phone := b.Open(servers, 390, 844)
	phone.SetDarkMode(true)
	saveScreenshot(t, phone, "page-phone.png")
}

func saveScreenshot(t *testing.T, p *browser.Page, name string) {
	t.Helper()
	p.Await(`$(".view") && !$(".plot-idle")`)
	p.Do(`new Promise(resolve => requestAnimationFrame(() => requestAnimationFrame(resolve)))`)
	if err := p.Screenshot(filepath.Join(*shots, name)); err != nil {
		t.Fatal(err)
	}
}
