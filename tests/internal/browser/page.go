package browser

import (
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"testing"
	"time"
)

// Page is a browser tab with its own cookies and storage.
type Page struct {
	b       *Browser
	session string // DevTools session ID
	context string // DevTools browser context ID
}

// fastClockScript makes setTimeout and performance.now run five times as fast in a page, so that tests wait less for
// the web UI's next poll.
const fastClockScript = `{
	const later = setTimeout, now = performance.now.bind(performance);
	setTimeout = (does, ms, ...rest) => later(does, ms / 5, ...rest);
	performance.now = () => 5 * now();
}`

// queryScript defines functions for the expressions of tests. $ and $$ find elements, texts returns the text of each
// match with white space collapsed, and text joins those.
const queryScript = `
	var $ = selector => document.querySelector(selector), $$ = selector => [...document.querySelectorAll(selector)];
	var texts = selector => $$(selector).map(e => e.innerText.replace(/\s+/g, " ").trim());
	var text = selector => texts(selector).join(" ");`

// Open opens url in a new tab with a viewport of width by height pixels.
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
	p := &Page{b: b, session: ids.Session, context: ids.Context}
	for _, domain := range []string{"Page", "Runtime", "Log"} {
		b.mustCall(p.session, domain+".enable", nil, nil)
	}
	p.Resize(width, height)
	b.mustCall(p.session, "Page.addScriptToEvaluateOnNewDocument",
		map[string]any{"source": fastClockScript + queryScript}, nil)
	b.mustCall(p.session, "Page.navigate", map[string]any{"url": url}, nil)
	return p
}

// TB returns the test that owns the page.
func (p *Page) TB() testing.TB { return p.b.t }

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

// Await polls a JavaScript expression until it is truthy. After AwaitTimeout, Await fails the test and reports the
// text of the page.
func (p *Page) Await(expression string) {
	p.b.t.Helper()
	var err error
	deadline := time.Now().Add(AwaitTimeout)
	for ; time.Now().Before(deadline); time.Sleep(50 * time.Millisecond) {
		var satisfied bool
		err = p.Eval("Boolean("+expression+")", &satisfied)
		if satisfied {
			return
		}
	}
	var text string
	_ = p.Eval("location.href + '\\n' + document.body.innerText", &text)
	p.b.t.Fatalf("timed out waiting for %s (error %v); the page shows:\n%s", expression, err, text)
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

// Expect fails the test unless a JavaScript expression has the given value as a string.
func (p *Page) Expect(expression, want string) {
	p.b.t.Helper()
	var got string
	if err := p.Eval("(async () => String(await ("+expression+")))()", &got); err != nil || got != want {
		p.b.t.Errorf("%s: got %q (error %v), want %q", expression, got, err, want)
	}
}

// Quote returns a string as a JavaScript literal.
func Quote(s string) string {
	literal, _ := json.Marshal(s) // Encoding a string cannot fail.
	return string(literal)
}

// Click waits for an element that matches a CSS selector and contains a text, and clicks it.
func (p *Page) Click(selector, text string) {
	p.b.t.Helper()
	p.Await(fmt.Sprintf(`(e => e && (e.focus(), e.click(), true))($$(%s).find(e => e.textContent.includes(%s)))`,
		Quote(selector), Quote(text)))
}

// Fill waits for a form control that matches a CSS selector, and sets its value.
func (p *Page) Fill(selector, value string) {
	p.b.t.Helper()
	p.Await(fmt.Sprintf(`(e => e && (e.focus(), e.value = %s,
		["input", "change"].every(type => e.dispatchEvent(new Event(type)))))($(%s))`, Quote(value), Quote(selector)))
}

// Press presses and releases the key Tab, Enter or Escape.
func (p *Page) Press(key string) {
	p.b.t.Helper()
	event := map[string]any{
		"key": key, "windowsVirtualKeyCode": map[string]int{"Tab": 9, "Enter": 13, "Escape": 27}[key],
		"text": map[string]string{"Enter": "\r"}[key],
	}
	for _, kind := range []string{"keyDown", "keyUp"} {
		event["type"] = kind
		p.b.mustCall(p.session, "Input.dispatchKeyEvent", event, nil)
	}
}

// Center returns the position of the element that matches a CSS selector.
func (p *Page) Center(selector string) (x, y float64) {
	p.b.t.Helper()
	var box struct{ X, Y, Width, Height float64 }
	if err := p.Eval(`$(`+Quote(selector)+`).getBoundingClientRect().toJSON()`, &box); err != nil {
		p.b.t.Fatalf("%s: %v", selector, err)
	}
	return box.X + box.Width/2, box.Y + box.Height/2
}

// DoubleClick clicks a position twice with the mouse. Each click reaches the element that is there at that time.
func (p *Page) DoubleClick(x, y float64) {
	p.b.t.Helper()
	for count := 1; count <= 2; count++ {
		for _, kind := range []string{"mousePressed", "mouseReleased"} {
			p.b.mustCall(p.session, "Input.dispatchMouseEvent",
				map[string]any{"type": kind, "x": x, "y": y, "button": "left", "clickCount": count}, nil)
		}
	}
}

// Resize sets the size of the viewport. A width below 600 emulates a mobile device.
func (p *Page) Resize(width, height int) {
	p.b.t.Helper()
	p.b.mustCall(p.session, "Emulation.setDeviceMetricsOverride",
		map[string]any{"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600}, nil)
}

// Close closes the tab.
func (p *Page) Close() {
	p.b.t.Helper()
	p.b.mustCall("", "Target.disposeBrowserContext", map[string]any{"browserContextId": p.context}, nil)
}
