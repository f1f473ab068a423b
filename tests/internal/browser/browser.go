// Package browser drives a headless Chromium through the DevTools protocol, over a pipe instead of a WebSocket.
//
// Goroutines: one goroutine reads the pipe until Chromium exits. The test's cleanup waits for that goroutine.
package browser

import (
	"bufio"
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"sync"
	"testing"
	"time"
)

const (
	callTimeout  = 2 * time.Minute // maximum wait for the response to one DevTools command
	AwaitTimeout = 2 * time.Minute // maximum wait for a condition on a page to become true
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
