package simworker

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// Command is a command that the worker has received.
type Command struct {
	At      time.Time
	Message lmcache.Message // nil if it could not be decoded
	Raw     []byte
}

// serveCommands executes commands, one at a time, as LMCache's worker does. Its port is a ROUTER, which the
// REQ or DEALER on the other side cannot distinguish from LMCache's REP, except that it can stay silent and
// still receive the next command. It is owned by the Worker and ends with ctx.
func (w *Worker) serveCommands(ctx context.Context) error {
	defer w.commands.Close()
	stop := context.AfterFunc(ctx, w.commands.Close)
	defer stop()
	for m := range w.commands.Messages() {
		if len(m.Parts) < 2 {
			continue // a REP drops messages without a delimiter
		}
		if answer, ok := w.respond(ctx, m.Parts[1]); ok {
			_ = w.commands.Send(m.Peer, nil, answer) // the controller may be gone
		}
	}
	return nil
}

// respond executes a command and returns the encoded response. It returns false if no response is to be sent.
func (w *Worker) respond(ctx context.Context, frame []byte) ([]byte, bool) {
	m, err := lmcache.Decode(frame)
	if !w.opts.DiscardCommands {
		w.mu.Lock()
		w.received = append(w.received, Command{time.Now(), m, frame})
		w.mu.Unlock()
	}
	if err != nil {
		return lmcache.Append(nil, &lmcache.ErrorMsg{Error: "Worker error: " + err.Error()}), true
	}
	if w.rejects(frame) {
		text := "Worker error: " + pluginwire.PhraseFenced + ": its address now belongs to another worker"
		return lmcache.Append(nil, &lmcache.ErrorMsg{Error: text}), true
	}
	script, _ := w.script(m.Type())
	switch {
	case !backoff.Sleep(ctx, script.Delay), script.Silent:
		return nil, false
	case script.Message != nil:
		return lmcache.Append(nil, script.Message), true
	case script.Raw != nil:
		return script.Raw, true
	}
	return lmcache.Append(nil, w.execute(m)), true
}

// rejects reports whether the worker's plugin rejects a command because it names another worker.
func (w *Worker) rejects(frame []byte) bool {
	if w.opts.Plugin < pluginwire.Fences {
		return false
	}
	f, _ := lmcache.DecodeFence(frame) // An invalid fence names no worker.
	return f.Instance != "" && (f.Instance != w.opts.Instance || f.Worker != w.opts.Rank)
}

// execute does what LMCache's engine does for a command.
func (w *Worker) execute(m lmcache.Message) lmcache.Message {
	switch m := m.(type) {
	case *lmcache.HealthWorkerMsg:
		return &lmcache.HealthWorkerRetMsg{}
	case *lmcache.ClearWorkerMsg:
		var cleared []lmcache.Key
		if m.Location == LocalCPU || m.Location == LocalDisk && w.opts.Plugin >= pluginwire.OldestSupported {
			cleared = w.store.clear(m.Location)
		}
		return &lmcache.ClearWorkerRetMsg{NumTokens: w.tokens(cleared)}
	case *lmcache.PinWorkerMsg:
		return w.pin(m)
	case *lmcache.CompressWorkerMsg:
		return w.compress(m)
	case *lmcache.DecompressWorkerMsg:
		return w.decompress(m)
	case *lmcache.MoveWorkerMsg:
		return w.move(m)
	default:
		return &lmcache.ErrorMsg{Error: "Unknown message: " + m.Type()}
	}
}

// toTokenIDs converts tokens to the type that the hash needs. No workload has ids above 2^63-1.
func toTokenIDs(tokens []lmcache.Token) []int64 {
	out := make([]int64, len(tokens))
	for i, t := range tokens {
		out[i], _ = t.Int64()
	}
	return out
}

// tokens returns the number of tokens in some chunks.
func (w *Worker) tokens(keys []lmcache.Key) (n int64) {
	for _, key := range keys {
		n += int64(cmp.Or(w.partialChunks[key], w.opts.ChunkSize))
	}
	return n
}

// compress removes the leading chunks that are held, and puts them back in another form.
func (w *Worker) compress(m *lmcache.CompressWorkerMsg) lmcache.Message {
	if m.Tokens == nil {
		return &lmcache.ErrorMsg{Error: "Worker error: "} // a failed assertion
	}
	keys, response := w.sparePins(m.Location, pluginwire.PromptDigest(toTokenIDs(*m.Tokens)), w.convertible(m))
	w.store.replace(m.Location, keys)
	return &response
}

func (w *Worker) decompress(m *lmcache.DecompressWorkerMsg) lmcache.Message {
	if m.Tokens == nil {
		return &lmcache.ErrorMsg{Error: "Worker error: "}
	}
	keys := w.convertible((*lmcache.CompressWorkerMsg)(m))
	w.store.replace(m.Location, keys)
	return &lmcache.DecompressWorkerRetMsg{NumTokens: w.tokens(keys)}
}

// convertible returns the chunks that a compression or a decompression acts on.
func (w *Worker) convertible(m *lmcache.CompressWorkerMsg) []lmcache.Key {
	if m.Method != "cachegen" {
		return nil
	}
	keys := w.Chunks(toTokenIDs(*m.Tokens))
	return keys[:w.store.prefix(m.Location, keys)]
}

// move copies the leading chunks that are held to another worker, which admits them, and
// removes them here unless it is a copy.
func (w *Worker) move(m *lmcache.MoveWorkerMsg) lmcache.Message {
	switch {
	case m.NewPosition[1] != LocalCPU:
		return &lmcache.ErrorMsg{Error: "Worker error: Only support moving to cpu for now."}
	case m.Tokens == nil:
		return &lmcache.ErrorMsg{Error: "Worker error: "}
	case w.opts.Peers == nil:
		return &lmcache.ErrorMsg{Error: "Worker error: 'P2PBackend'"}
	}
	keys := w.Chunks(toTokenIDs(*m.Tokens))
	keys = keys[:w.store.prefix(m.OldPosition, keys)]
	if len(keys) == 0 {
		return &lmcache.MoveWorkerRetMsg{}
	}
	target := w.opts.Peers.find(m.NewPosition[0])
	if target == nil {
		return &lmcache.ErrorMsg{Error: fmt.Sprintf("Worker error: no peer at %s", m.NewPosition[0])}
	}
	target.store.put(LocalCPU, keys) // LMCache ignores how many chunks the destination has stored.
	if m.Copy != nil && *m.Copy {
		return &lmcache.MoveWorkerRetMsg{NumTokens: w.tokens(keys)}
	}
	prompt := cmp.Or(m.PromptDigest, pluginwire.PromptDigest(toTokenIDs(*m.Tokens)))
	keys, response := w.sparePins(m.OldPosition, prompt, keys)
	w.store.remove(m.OldPosition, keys)
	return new(lmcache.MoveWorkerRetMsg(response))
}

// Peers is a set of workers that can move chunks to each other. The zero value is empty. It is safe for concurrent use.
type Peers struct {
	mu    sync.Mutex
	byURL map[string]*Worker
}

func (p *Peers) join(url string, w *Worker) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.byURL == nil {
		p.byURL = make(map[string]*Worker)
	}
	p.byURL[url] = w
}

func (p *Peers) leave(url string, w *Worker) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.byURL[url] == w {
		delete(p.byURL, url)
	}
}

func (p *Peers) find(url string) *Worker {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.byURL[url]
}
