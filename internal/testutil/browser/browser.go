// Package browser drives a headless Chromium through the DevTools protocol, over a pipe instead of a WebSocket. The
// package also contains the tests of the web UI.
//
// Goroutines: one goroutine reads the pipe until Chromium exits. The test's cleanup waits for that goroutine.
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
	callTimeout  = 2 * time.Minute // maximum wait for the response to one DevTools command
	awaitTimeout = 2 * time.Minute // maximum wait for a condition on a page to become true
)

// Browser is a running Chromium.
//
// Concurrency: only the test goroutine may call the methods of a Browser and its pages.
type Browser struct {
	t          testing.TB
	commands   *os.File      // write end of Chromium's command pipe
	readerDone chan struct{} // closed when readLoop returns

	mu         sync.Mutex           // guards the fields below
	lastID     int                  // ID of the most recent command
	pending    map[int]chan message // command ID -> channel that receives the response
	pageErrors []string             // uncaught exceptions and security log entries; each one fails the test
}

// message is a DevTools message from Chromium. A response has an ID and either Result or Error. An event has Method
// and Params.
type message struct {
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

// Start launches Chromium and closes it when the test ends. It skips the test if Chromium is not installed.
func Start(t testing.TB) *Browser {
	t.Helper()
	var path string
	// Prefer the headless shell, which is the fastest.
	for _, name := range []string{"chromium-headless-shell", "chromium", "chromium-browser", "google-chrome"} {
		if found, err := exec.LookPath(name); err == nil {
			path = found
			break
		}
	}
	if path == "" {
		t.Skip("chromium is not installed: scripts/need-chromium.sh installs Debian's")
	}
	commandReader, commandWriter, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	messageReader, messageWriter, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command(path, "--headless", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage",
		"--disable-background-networking", "--disable-component-update",
		"--disable-renderer-backgrounding", "--disable-backgrounding-occluded-windows",
		"--disable-background-timer-throttling",
		"--no-first-run", "--hide-scrollbars", "--remote-debugging-pipe", "--user-data-dir="+t.TempDir(), "about:blank")
	// Chromium reads commands from file descriptor 3 and writes messages to file descriptor 4.
	cmd.ExtraFiles = []*os.File{commandReader, messageWriter}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	commandReader.Close()
	messageWriter.Close()
	b := &Browser{t: t, commands: commandWriter, pending: map[int]chan message{}, readerDone: make(chan struct{})}
	go b.readLoop(messageReader)
	t.Cleanup(func() {
		b.mustCall("", "Browser.close", nil, nil)
		commandWriter.Close()
		_ = cmd.Wait()
		<-b.readerDone
		for _, pageError := range b.pageErrors {
			t.Errorf("in the browser: %s", pageError)
		}
	})
	return b
}

// readLoop reads NUL-terminated messages until the pipe closes. It delivers each response to the waiting caller, and
// collects page errors from events.
func (b *Browser) readLoop(pipe *os.File) {
	defer close(b.readerDone)
	defer pipe.Close()
	reader := bufio.NewReader(pipe)
	for {
		line, err := reader.ReadBytes(0)
		if err != nil {
			return
		}
		var msg message
		if json.Unmarshal(line[:len(line)-1], &msg) != nil {
			continue
		}
		b.mu.Lock()
		switch {
		case msg.ID != 0:
			if response := b.pending[msg.ID]; response != nil {
				response <- msg
			}
		case msg.Method == "Runtime.exceptionThrown":
			b.pageErrors = append(b.pageErrors, msg.Params.Exception.Text+" "+msg.Params.Exception.Thrown.Description)
		case msg.Method == "Log.entryAdded" && msg.Params.Entry.Source == "security":
			b.pageErrors = append(b.pageErrors, msg.Params.Entry.Text)
		}
		b.mu.Unlock()
	}
}

// mustCall is like call, but fails the test on an error.
func (b *Browser) mustCall(session, method string, params map[string]any, result any) {
	b.t.Helper()
	if err := b.call(session, method, params, result); err != nil {
		b.t.Fatalf("%s: %v", method, err)
	}
}

// call sends a DevTools command and waits for the response, which it decodes into result unless result is nil. The
// command goes to the page with the given session ID, or to the browser if session is empty.
func (b *Browser) call(session, method string, params map[string]any, result any) error {
	response := make(chan message, 1)
	b.mu.Lock()
	b.lastID++
	id := b.lastID
	b.pending[id] = response
	b.mu.Unlock()
	defer func() {
		b.mu.Lock()
		delete(b.pending, id)
		b.mu.Unlock()
	}()
	request := map[string]any{"id": id, "method": method}
	if params != nil {
		request["params"] = params
	}
	if session != "" {
		request["sessionId"] = session
	}
	line, err := json.Marshal(request)
	if err != nil {
		return err
	}
	if _, err := b.commands.Write(append(line, 0)); err != nil {
		return err
	}
	select {
	case msg := <-response:
		if msg.Error != nil {
			return errors.New(msg.Error.Message)
		}
		if result == nil {
			return nil
		}
		return json.Unmarshal(msg.Result, result)
	case <-b.readerDone:
		return errors.New("the browser has ended")
	case <-time.After(callTimeout):
		return errors.New("no answer")
	}
}

// Page is a browser tab with its own cookies and storage.
type Page struct {
	b       *Browser
	session string // DevTools session ID
}

// fastClockScript makes setTimeout and performance.now run five times as fast in a page, so that tests wait less for
// the web UI's next poll.
const fastClockScript = `{
	const later = setTimeout, now = performance.now.bind(performance);
	setTimeout = (does, ms, ...rest) => later(does, ms / 5, ...rest);
	performance.now = () => 5 * now();
}`

// Open opens url in a new tab with a viewport of width by height pixels. A width below 600 emulates a mobile device.
func (b *Browser) Open(url string, width, height int) *Page {
	b.t.Helper()
	var ids struct {
		Context string `json:"browserContextId"`
		Target  string `json:"targetId"`
		Session string `json:"sessionId"`
	}
	b.mustCall("", "Target.createBrowserContext", nil, &ids)
	b.mustCall("", "Target.createTarget",
		map[string]any{"url": "about:blank", "browserContextId": ids.Context}, &ids)
	b.mustCall("", "Target.attachToTarget", map[string]any{"targetId": ids.Target, "flatten": true}, &ids)
	p := &Page{b: b, session: ids.Session}
	for _, domain := range []string{"Page", "Runtime", "Log"} {
		b.mustCall(p.session, domain+".enable", nil, nil)
	}
	b.mustCall(p.session, "Emulation.setDeviceMetricsOverride",
		map[string]any{"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600}, nil)
	b.mustCall(p.session, "Page.addScriptToEvaluateOnNewDocument", map[string]any{"source": fastClockScript}, nil)
	b.mustCall(p.session, "Page.navigate", map[string]any{"url": url}, nil)
	return p
}

// SetDarkMode sets the emulated prefers-color-scheme of the page to dark or light.
func (p *Page) SetDarkMode(dark bool) {
	p.b.t.Helper()
	scheme := map[bool]string{false: "light", true: "dark"}[dark]
	p.b.mustCall(p.session, "Emulation.setEmulatedMedia",
		map[string]any{"features": []map[string]string{{"name": "prefers-color-scheme", "value": scheme}}}, nil)
}

// Eval evaluates a JavaScript expression and decodes the result into value, unless value is nil. If the result is a
// promise, Eval waits for it to settle. A JavaScript exception is returned as an error.
func (p *Page) Eval(expression string, value any) error {
	var response struct {
		Result struct {
			Value json.RawMessage `json:"value"`
		} `json:"result"`
		Thrown *struct {
			Exception struct {
				Description string `json:"description"`
			} `json:"exception"`
		} `json:"exceptionDetails"`
	}
	if err := p.b.call(p.session, "Runtime.evaluate",
		map[string]any{"expression": expression, "awaitPromise": true, "returnByValue": true}, &response); err != nil {
		return err
	}
	if response.Thrown != nil {
		return errors.New(response.Thrown.Exception.Description)
	}
	if value == nil || response.Result.Value == nil {
		return nil
	}
	return json.Unmarshal(response.Result.Value, value)
}

// Do evaluates a JavaScript expression and fails the test on an error.
func (p *Page) Do(expression string) {
	p.b.t.Helper()
	if err := p.Eval(expression, nil); err != nil {
		p.b.t.Fatalf("%s: %v", expression, err)
	}
}

// Await polls a JavaScript expression until it is truthy. After awaitTimeout, Await fails the test and reports the
// text of the page.
func (p *Page) Await(expression string) {
	p.b.t.Helper()
	var err error
	deadline := time.Now().Add(awaitTimeout)
	for ; time.Now().Before(deadline); time.Sleep(50 * time.Millisecond) {
		var satisfied bool
		if err = p.Eval("Boolean("+expression+")", &satisfied); satisfied {
			return
		}
	}
	var text string
	_ = p.Eval("location.href + '\\n' + document.body.innerText", &text)
	p.b.t.Fatalf("it did not come to %s (%v); the page says:\n%s", expression, err, text)
}

// SetInputFile selects a file in the file input that matches a CSS selector.
func (p *Page) SetInputFile(selector, file string) {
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
	p.b.mustCall(p.session, "DOM.getDocument", nil, &input)
	p.b.mustCall(p.session, "DOM.querySelector",
		map[string]any{"nodeId": input.Root.Node, "selector": selector}, &input)
	p.b.mustCall(p.session, "DOM.setFileInputFiles",
		map[string]any{"nodeId": input.Node, "files": []string{file}}, nil)
}

// Screenshot saves the viewport as a PNG file.
func (p *Page) Screenshot(file string) error {
	var response struct {
		Data string `json:"data"`
	}
	if err := p.b.call(p.session, "Page.captureScreenshot", map[string]any{"format": "png"}, &response); err != nil {
		return err
	}
	img, err := png.Decode(base64.NewDecoder(base64.StdEncoding, strings.NewReader(response.Data)))
	if err != nil {
		return fmt.Errorf("screenshot: %w", err)
	}
	out, err := os.Create(file)
	if err != nil {
		return err
	}
	encoder := &png.Encoder{CompressionLevel: png.BestCompression}
	return errors.Join(encoder.Encode(out, quantize(img)), out.Close())
}

// quantize reduces an image to its 256 most frequent colors, which shrinks the PNG file to about a third.
func quantize(img image.Image) *image.Paletted {
	bounds, count := img.Bounds(), map[color.Color]int{}
	for y := bounds.Min.Y; y < bounds.Max.Y; y++ {
		for x := bounds.Min.X; x < bounds.Max.X; x++ {
			count[img.At(x, y)]++
		}
	}
	colors := slices.Collect(maps.Keys(count))
	slices.SortFunc(colors, func(a, b color.Color) int { return count[b] - count[a] })
	quantized := image.NewPaletted(bounds, colors[:min(len(colors), 256)])
	paletteIndex := map[color.Color]uint8{}
	for _, c := range colors {
		paletteIndex[c] = uint8(quantized.Palette.Index(c))
	}
	for y := bounds.Min.Y; y < bounds.Max.Y; y++ {
		for x := bounds.Min.X; x < bounds.Max.X; x++ {
			quantized.SetColorIndex(x, y, paletteIndex[img.At(x, y)])
		}
	}
	return quantized
}
