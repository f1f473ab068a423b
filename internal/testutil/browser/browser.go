// Package browser drives a headless Chromium over its debugging pipe (the DevTools protocol
// without a websocket), for tests of the web page. The tests are here, too.
//
// Goroutines: one reads the pipe until Chromium ends, which the test's cleanup waits for.
package browser

import (
	"bufio"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"image"
	"image/color"
	"image/png"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
)

const (
	callLimit  = 2 * time.Minute // for one answer of the browser
	awaitLimit = 2 * time.Minute // for something to appear
)

// Browser is a running Chromium.
//
// Concurrency: one goroutine.
type Browser struct {
	t  testing.TB
	to *os.File

	mu       sync.Mutex
	last     int
	awaited  map[int]chan answer
	troubles []string
	ended    chan struct{}
}

type answer struct {
	ID     int             `json:"id"`
	Result json.RawMessage `json:"result"`
	Error  *struct {
		Message string `json:"message"`
	} `json:"error"`
	Method string `json:"method"`
	Params struct {
		Entry struct {
			Source string `json:"source"`
			Text   string `json:"text"`
		} `json:"entry"`
		Exception struct {
			Text   string `json:"text"`
			Thrown struct {
				Description string `json:"description"`
			} `json:"exception"`
		} `json:"exceptionDetails"`
	} `json:"params"`
}

// Start starts Chromium, or skips the test where there is none.
func Start(t testing.TB) *Browser {
	t.Helper()
	var path string
	// the first is the quickest
	for _, name := range []string{"chromium-headless-shell", "chromium", "chromium-browser", "google-chrome"} {
		if found, err := exec.LookPath(name); err == nil {
			path = found
			break
		}
	}
	if path == "" {
		t.Skip("chromium is not installed: scripts/need-chromium.sh installs Debian's")
	}
	theirs, to, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	from, ours, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command(path, "--headless", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage",
		"--disable-background-networking", "--disable-component-update",
		"--disable-renderer-backgrounding", "--disable-backgrounding-occluded-windows",
		"--disable-background-timer-throttling",
		"--no-first-run", "--hide-scrollbars", "--remote-debugging-pipe", "--user-data-dir="+t.TempDir(), "about:blank")
	cmd.ExtraFiles = []*os.File{theirs, ours}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	theirs.Close()
	ours.Close()
	b := &Browser{t: t, to: to, awaited: map[int]chan answer{}, ended: make(chan struct{})}
	go b.read(from)
	t.Cleanup(func() {
		b.call("", "Browser.close", nil, nil)
		to.Close()
		_ = cmd.Wait()
		<-b.ended
		for _, what := range b.troubles {
			t.Errorf("in the browser: %s", what)
		}
	})
	return b
}

func (b *Browser) read(from *os.File) {
	defer close(b.ended)
	defer from.Close()
	in := bufio.NewReader(from)
	for {
		line, err := in.ReadBytes(0)
		if err != nil {
			return
		}
		var a answer
		if json.Unmarshal(line[:len(line)-1], &a) != nil {
			continue
		}
		b.mu.Lock()
		switch {
		case a.ID != 0:
			if c := b.awaited[a.ID]; c != nil {
				c <- a
			}
		case a.Method == "Runtime.exceptionThrown":
			b.troubles = append(b.troubles, a.Params.Exception.Text+" "+a.Params.Exception.Thrown.Description)
		case a.Method == "Log.entryAdded" && a.Params.Entry.Source == "security":
			b.troubles = append(b.troubles, a.Params.Entry.Text)
		}
		b.mu.Unlock()
	}
}

// call sends a command to the browser, or to a page if there is a session.
func (b *Browser) call(session, method string, params map[string]any, result any) {
	b.t.Helper()
	if err := b.try(session, method, params, result); err != nil {
		b.t.Fatalf("%s: %v", method, err)
	}
}

func (b *Browser) try(session, method string, params map[string]any, result any) error {
	c := make(chan answer, 1)
	b.mu.Lock()
	b.last++
	id := b.last
	b.awaited[id] = c
	b.mu.Unlock()
	defer func() {
		b.mu.Lock()
		delete(b.awaited, id)
		b.mu.Unlock()
	}()
	ask := map[string]any{"id": id, "method": method}
	if params != nil {
		ask["params"] = params
	}
	if session != "" {
		ask["sessionId"] = session
	}
	line, err := json.Marshal(ask)
	if err != nil {
		return err
	}
	if _, err := b.to.Write(append(line, 0)); err != nil {
		return err
	}
	select {
	case a := <-c:
		if a.Error != nil {
			return errors.New(a.Error.Message)
		}
		if result == nil {
			return nil
		}
		return json.Unmarshal(a.Result, result)
	case <-b.ended:
		return errors.New("the browser has ended")
	case <-time.After(callLimit):
		return errors.New("no answer")
	}
}

// Page is a tab with cookies and storage of its own.
type Page struct {
	b       *Browser
	session string
}

// hurry makes the clock of a page run five times as fast, so that nobody waits for its next look.
const hurry = `{
	const later = setTimeout, now = performance.now.bind(performance);
	setTimeout = (does, ms, ...rest) => later(does, ms / 5, ...rest);
	performance.now = () => 5 * now();
}`

// Open opens an address in a window of some size.
func (b *Browser) Open(url string, width, height int) *Page {
	b.t.Helper()
	var made struct {
		Context string `json:"browserContextId"`
		Target  string `json:"targetId"`
		Session string `json:"sessionId"`
	}
	b.call("", "Target.createBrowserContext", nil, &made)
	b.call("", "Target.createTarget", map[string]any{"url": "about:blank", "browserContextId": made.Context}, &made)
	b.call("", "Target.attachToTarget", map[string]any{"targetId": made.Target, "flatten": true}, &made)
	p := &Page{b: b, session: made.Session}
	for _, part := range []string{"Page", "Runtime", "Log"} {
		b.call(p.session, part+".enable", nil, nil)
	}
	b.call(p.session, "Emulation.setDeviceMetricsOverride",
		map[string]any{"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600}, nil)
	b.call(p.session, "Page.addScriptToEvaluateOnNewDocument", map[string]any{"source": hurry}, nil)
	b.call(p.session, "Page.navigate", map[string]any{"url": url}, nil)
	return p
}

// Dark changes between the light and the dark colours.
func (p *Page) Dark(dark bool) {
	p.b.t.Helper()
	scheme := map[bool]string{false: "light", true: "dark"}[dark]
	p.b.call(p.session, "Emulation.setEmulatedMedia",
		map[string]any{"features": []map[string]string{{"name": "prefers-color-scheme", "value": scheme}}}, nil)
}

// Eval returns the value of an expression, or what its promise brings.
func (p *Page) Eval(expression string, value any) error {
	var got struct {
		Result struct {
			Value json.RawMessage `json:"value"`
		} `json:"result"`
		Thrown *struct {
			Exception struct {
				Description string `json:"description"`
			} `json:"exception"`
		} `json:"exceptionDetails"`
	}
	if err := p.b.try(p.session, "Runtime.evaluate",
		map[string]any{"expression": expression, "awaitPromise": true, "returnByValue": true}, &got); err != nil {
		return err
	}
	if got.Thrown != nil {
		return errors.New(got.Thrown.Exception.Description)
	}
	if value == nil || got.Result.Value == nil {
		return nil
	}
	return json.Unmarshal(got.Result.Value, value)
}

// Do evaluates an expression that must not fail.
func (p *Page) Do(expression string) {
	p.b.t.Helper()
	if err := p.Eval(expression, nil); err != nil {
		p.b.t.Fatalf("%s: %v", expression, err)
	}
}

// Await waits until an expression is true.
func (p *Page) Await(expression string) {
	p.b.t.Helper()
	var err error
	for end := time.Now().Add(awaitLimit); time.Now().Before(end); time.Sleep(50 * time.Millisecond) {
		var is bool
		if err = p.Eval("Boolean("+expression+")", &is); is {
			return
		}
	}
	var text string
	_ = p.Eval("location.href + '\\n' + document.body.innerText", &text)
	p.b.t.Fatalf("it did not come to %s (%v); the page says:\n%s", expression, err, text)
}

// Choose puts a file into a file input.
func (p *Page) Choose(selector, file string) {
	p.b.t.Helper()
	file, err := filepath.Abs(file)
	if err != nil {
		p.b.t.Fatal(err)
	}
	var input struct {
		Root struct {
			Node int `json:"nodeId"`
		} `json:"root"`
		Node int `json:"nodeId"`
	}
	p.b.call(p.session, "DOM.getDocument", nil, &input)
	p.b.call(p.session, "DOM.querySelector", map[string]any{"nodeId": input.Root.Node, "selector": selector}, &input)
	p.b.call(p.session, "DOM.setFileInputFiles", map[string]any{"nodeId": input.Node, "files": []string{file}}, nil)
}

// Shoot writes what is in the window into a PNG file.
func (p *Page) Shoot(file string) error {
	var shot struct {
		Data string `json:"data"`
	}
	if err := p.b.try(p.session, "Page.captureScreenshot", map[string]any{"format": "png"}, &shot); err != nil {
		return err
	}
	full, err := png.Decode(base64.NewDecoder(base64.StdEncoding, strings.NewReader(shot.Data)))
	if err != nil {
		return fmt.Errorf("screenshot: %w", err)
	}
	out, err := os.Create(file)
	if err != nil {
		return err
	}
	return errors.Join((&png.Encoder{CompressionLevel: png.BestCompression}).Encode(out, paletted(full)), out.Close())
}

// paletted keeps the 256 most frequent colours, which makes a third of the file.
func paletted(full image.Image) *image.Paletted {
	area, count := full.Bounds(), map[color.Color]int{}
	for y := area.Min.Y; y < area.Max.Y; y++ {
		for x := area.Min.X; x < area.Max.X; x++ {
			count[full.At(x, y)]++
		}
	}
	all := slices.Collect(maps.Keys(count))
	slices.SortFunc(all, func(a, b color.Color) int { return count[b] - count[a] })
	few := image.NewPaletted(area, all[:min(len(all), 256)])
	nearest := map[color.Color]uint8{}
	for _, c := range all {
		nearest[c] = uint8(few.Palette.Index(c))
	}
	for y := area.Min.Y; y < area.Max.Y; y++ {
		for x := area.Min.X; x < area.Max.X; x++ {
			few.SetColorIndex(x, y, nearest[full.At(x, y)])
		}
	}
	return few
}
