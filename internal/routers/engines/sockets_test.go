package engines

import (
	"testing"
	"time"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/kvevents"
)

// vLLM publishes through libzmq's PUB and ROUTER sockets, so this test uses them instead of the fake transport.
func TestServe_ReceivesFromLibzmqAcrossEngineRestart(t *testing.T) {
	engine := startZMQEngine(t, "tcp://127.0.0.1:*", "tcp://127.0.0.1:*")
	pods := map[string]Pod{"a:1": {Events: engine.events, Replay: engine.replay}}
	e, err := New(Options{File: writeEnginesFile(t, pods)})
	if err != nil {
		t.Fatal(err)
	}
	stop := startServing(t, e)
	defer stop()
	waitForGPUPrefix := func(prompt, tokens int) {
		t.Helper()
		got := 0
		for deadline := time.Now().Add(time.Minute); time.Now().Before(deadline); time.Sleep(10 * time.Millisecond) {
			got = 0
			for _, r := range e.Find(&routers.Query{Tokens: promptTokens(prompt)}, nil) {
				got = r.GPU
			}
			if got == tokens {
				return
			}
		}
		t.Fatalf("got %d tokens of prompt %d, want %d; stats: %+v", got, prompt, tokens, e.Stats())
	}
	engine.publish(storedBlock(1, 0)) // if this precedes the subscription, the replay delivers it
	for e.Stats().Connected == 0 {
		time.Sleep(time.Millisecond)
	}
	engine.publish(storedBlock(1, 1))
	waitForGPUPrefix(1, 8)
	engine.close()
	waitForGPUPrefix(1, 0) // the refused connection shows that the engine has exited
	engine = startZMQEngine(t, engine.events, engine.replay)
	defer engine.close()
	engine.publish(storedBlock(2, 0))
	waitForGPUPrefix(2, 4)
}

// zmqEngine imitates vLLM's event publisher with libzmq sockets on loopback.
type zmqEngine struct {
	events, replay string // endpoints of the PUB and ROUTER sockets
	batches        chan []kvevents.Event
	done           chan struct{}
}

// startZMQEngine binds the two sockets, and serves them until close is called. The port * selects a free port.
func startZMQEngine(t *testing.T, events, replay string) *zmqEngine {
	t.Helper()
	bind := func(socketType zmq.Type, endpoint string) (*zmq.Socket, string) {
		s, err := zmq.NewSocket(socketType)
		if err == nil {
			err = s.SetLinger(0)
		}
		if err == nil {
			err = s.Bind(endpoint)
		}
		if err == nil {
			endpoint, err = s.GetLastEndpoint()
		}
		if err != nil {
			t.Fatal(err)
		}
		return s, endpoint
	}
	e := &zmqEngine{batches: make(chan []kvevents.Event), done: make(chan struct{})}
	var pub, router *zmq.Socket
	pub, e.events = bind(zmq.PUB, events)
	router, e.replay = bind(zmq.ROUTER, replay)
	go func() { // like vLLM's publisher thread, one goroutine serves both sockets
		defer close(e.done)
		defer pub.Close()
		defer router.Close()
		var sent [][]byte
		publish := func(events []kvevents.Event) {
			payload := kvevents.AppendBatch(nil, 1, events, kvevents.Maps)
			_, _ = pub.SendMessage("", kvevents.SequenceFrame(int64(len(sent))), payload)
			sent = append(sent, payload)
		}
		replayPoll := time.NewTicker(time.Millisecond)
		defer replayPoll.Stop()
		// libzmq activates a new subscription up to a millisecond late, and drops the batches in between. The
		// periodic empty batch reveals such a gap to the subscriber.
		heartbeat := time.NewTicker(20 * time.Millisecond)
		defer heartbeat.Stop()
		for {
			select {
			case events, ok := <-e.batches:
				if !ok {
					return
				}
				publish(events)
			case <-heartbeat.C:
				publish(nil)
			case <-replayPoll.C:
				request, err := router.RecvMessageBytes(zmq.DONTWAIT)
				if err != nil || len(request) != 3 {
					continue
				}
				from, _, _ := kvevents.Split(append(request[2:], nil))
				for n := int(from); n < len(sent); n++ {
					_, _ = router.SendMessage(request[0], "", "", kvevents.SequenceFrame(int64(n)), sent[n])
				}
				_, _ = router.SendMessage(request[0], "", "", kvevents.SequenceFrame(kvevents.EndOfReplay), "")
			}
		}
	}()
	return e
}

func (e *zmqEngine) publish(events ...kvevents.Event) { e.batches <- events }

func (e *zmqEngine) close() {
	close(e.batches)
	<-e.done
}
