package engines

import (
	"context"
	"errors"
	"sync"

	"github.com/kvctrl/kvctrl/internal/routers/kvevents"
)

// fakePublisher is an in-memory transport that imitates the PUB socket and the replay socket of one engine process. It
// serves every address.
type fakePublisher struct {
	// Tests set these fields before they connect.
	bufferSize       int  // number of recent batches that can be replayed
	replayOmitsTopic bool // as in vLLM up to 0.24
	// replayLimit is the number of messages after which a replay response drops the rest, or 0 for no limit.
	replayLimit int
	// strayFromEnd selects one batch that such a response delivers anyway: 1 is the last batch, and 0 is none.
	strayFromEnd int

	mu          sync.Mutex
	payloads    [][]byte // all published batches, by sequence number
	dialErr     error    // the result of new connection attempts
	subscribers map[*fakeConnection]bool
}

// fakeTopic is the topic of all messages. It names the model "llama".
const fakeTopic = "kv@10.0.0.1:8000@llama"

func newFakePublisher(bufferSize int) *fakePublisher {
	return &fakePublisher{bufferSize: bufferSize, subscribers: map[*fakeConnection]bool{}}
}

// fakeConnection is a connection to a fakePublisher.
type fakeConnection struct {
	publisher *fakePublisher
	ctx       context.Context
	queue     chan [][]byte // messages that were sent but not yet received
	closed    chan struct{}
	closeOnce sync.Once
}

// Receive delivers the queued messages before it reports that the connection is closed.
func (c *fakeConnection) Receive() ([][]byte, error) {
	select {
	case frames := <-c.queue:
		return frames, nil
	default:
	}
	select {
	case frames := <-c.queue:
		return frames, nil
	case <-c.closed:
		return nil, errors.New("connection closed")
	case <-c.ctx.Done():
		return nil, c.ctx.Err()
	}
}

func (c *fakeConnection) Close() {
	c.publisher.mu.Lock()
	defer c.publisher.mu.Unlock()
	delete(c.publisher.subscribers, c)
	c.markClosed()
}

func (c *fakeConnection) markClosed() { c.closeOnce.Do(func() { close(c.closed) }) }

// dialLocked returns a new connection, or the error that disconnect has set.
func (p *fakePublisher) dialLocked(ctx context.Context) (*fakeConnection, error) {
	if p.dialErr != nil {
		return nil, p.dialErr
	}
	return &fakeConnection{publisher: p, ctx: ctx, queue: make(chan [][]byte, 1000), closed: make(chan struct{})}, nil
}

func (p *fakePublisher) Subscribe(ctx context.Context, _ string) (connection, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	conn, err := p.dialLocked(ctx)
	if err != nil {
		return nil, err
	}
	p.subscribers[conn] = true
	return conn, nil
}

func (p *fakePublisher) Replay(ctx context.Context, _ string, fromSeq int64) (connection, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	conn, err := p.dialLocked(ctx)
	if err != nil {
		return nil, err
	}
	send := func(seq int64, payload []byte) {
		message := kvevents.Message(fakeTopic, seq, payload)
		if p.replayOmitsTopic {
			message = message[1:]
		}
		conn.queue <- append([][]byte{nil}, message...) // a ROUTER socket's reply starts with an empty frame
	}
	first := max(int(fromSeq), len(p.payloads)-p.bufferSize)
	for seq := first; seq < len(p.payloads); seq++ {
		if p.replayLimit == 0 || seq < first+p.replayLimit || seq == len(p.payloads)-p.strayFromEnd {
			send(int64(seq), p.payloads[seq])
		}
	}
	if p.replayLimit == 0 || len(p.payloads)-first <= p.replayLimit {
		send(kvevents.EndOfReplay, nil)
	}
	return conn, nil
}

// publish sends one batch to all subscribers, and adds it to the replay buffer.
func (p *fakePublisher) publish(events ...kvevents.Event) {
	p.mu.Lock()
	defer p.mu.Unlock()
	payload := kvevents.AppendBatch(nil, 1, events, kvevents.Maps)
	for conn := range p.subscribers {
		conn.queue <- kvevents.Message(fakeTopic, int64(len(p.payloads)), payload)
	}
	p.payloads = append(p.payloads, payload)
}

// publishAndDrop adds one batch to the replay buffer, but delivers it to no subscriber.
func (p *fakePublisher) publishAndDrop(events ...kvevents.Event) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.payloads = append(p.payloads, kvevents.AppendBatch(nil, 1, events, kvevents.Maps))
}

// disconnect closes all subscriptions, and makes new connections fail with dialErr. If dialErr is nil, they succeed.
func (p *fakePublisher) disconnect(dialErr error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.dialErr = dialErr
	for conn := range p.subscribers {
		conn.markClosed()
	}
}

// restart imitates a new engine process, whose sequence numbers start at 0.
func (p *fakePublisher) restart() {
	p.disconnect(nil)
	p.mu.Lock()
	defer p.mu.Unlock()
	p.payloads = nil
}
