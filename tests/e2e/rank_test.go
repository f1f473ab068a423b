package e2e

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/netutil/zmtp"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// scriptedReply is a rank's reply to a type of command.
type scriptedReply struct {
	frame  []byte
	silent bool
	delay  time.Duration
	after  *rank // if set, the reply also waits until this rank has received a command
}

// receivedCommand is a command that has reached a rank.
type receivedCommand struct {
	instance string
	worker   int64
	message  any
	at       time.Time
	replied  time.Time // zero until the rank has replied
}

// rank is a worker's command port with scripted replies. It executes one command at a time,
// as LMCache's worker does.
type rank struct {
	instance string
	worker   int64

	mu       sync.Mutex
	replies  map[string]scriptedReply
	received []receivedCommand
}

// listen opens a rank's command port; the test's cleanup closes it.
func listen(t *testing.T, instance string, worker int64, port int, replies map[string]scriptedReply) *rank {
	t.Helper()
	sock, err := zmtp.Listen(zmtp.Router, "tcp", addr(port), 64<<20)
	if err != nil {
		t.Fatalf("command port of %s/%d: %v", instance, worker, err)
	}
	k := &rank{instance: instance, worker: worker, replies: replies}
	ctx, stop := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() {
		for m := range sock.Messages() {
			if reply, ok := k.handle(ctx, m.Parts); ok {
				_ = sock.Send(m.Peer, nil, reply)
			}
		}
	})
	t.Cleanup(func() {
		stop()
		sock.Close()
		running.Wait()
	})
	return k
}

// handle records a command and returns its reply, after the scripted delay.
func (k *rank) handle(ctx context.Context, parts [][]byte) ([]byte, bool) {
	h := receivedCommand{instance: k.instance, worker: k.worker, at: time.Now()}
	var err error
	if len(parts) != 2 || len(parts[0]) != 0 {
		h.message = fmt.Sprintf("%d frames where a REQ socket sends two", len(parts))
	} else if h.message, err = unpack(parts[1]); err != nil {
		h.message = err.Error()
	}
	kind := ""
	if m, ok := h.message.(object); ok {
		kind = m.text("type")
		if strings.HasPrefix(m.text("worker_event_id"), "CacheCheck") { // The leader's own check is in no script.
			return mustPack(`{"type":"HealthWorkerRetMsg","error_code":0}`), true
		}
	}
	k.mu.Lock()
	script, ok := k.replies[kind]
	if !ok {
		script, ok = k.replies["*"]
	}
	k.received = append(k.received, h)
	n := len(k.received) - 1
	k.mu.Unlock()
	if !ok || script.silent || !backoff.Sleep(ctx, script.delay) {
		return nil, false
	}
	for script.after != nil && script.after.count() == 0 {
		if !backoff.Sleep(ctx, 5*time.Millisecond) {
			return nil, false
		}
	}
	k.mu.Lock()
	k.received[n].replied = time.Now()
	k.mu.Unlock()
	return script.frame, true
}

// setReply replaces all scripts by one.
func (k *rank) setReply(s scriptedReply) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.replies = map[string]scriptedReply{"*": s}
}

// replyAfter delays all replies until the other rank has received a command.
func (k *rank) replyAfter(other *rank) {
	k.mu.Lock()
	defer k.mu.Unlock()
	for kind, script := range k.replies {
		script.after = other
		k.replies[kind] = script
	}
}

// since returns the commands after the first n.
func (k *rank) since(n int) []receivedCommand {
	k.mu.Lock()
	defer k.mu.Unlock()
	return append([]receivedCommand(nil), k.received[n:]...)
}

func (k *rank) count() int {
	k.mu.Lock()
	defer k.mu.Unlock()
	return len(k.received)
}

func (k *rank) String() string { return k.instance + "/" + strconv.FormatInt(k.worker, 10) }
