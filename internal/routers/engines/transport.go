package engines

import (
	"context"

	"github.com/kvctrl/kvctrl/internal/netutil/zmtp"
	"github.com/kvctrl/kvctrl/internal/routers/kvevents"
)

// maxMessageBytes is the size limit of a received batch. One token ID takes at most 5 bytes.
const maxMessageBytes = 64 << 20

// transport opens connections to the sockets of an engine. Tests replace it with an in-memory fake.
type transport interface {
	// Subscribe connects to the PUB socket at address. The connection delivers the batches that the engine publishes
	// from now on.
	Subscribe(ctx context.Context, address string) (connection, error)
	// Replay connects to the replay socket at address. The connection delivers the batches that the engine has
	// buffered, starting at sequence number fromSeq, and then a message with the number kvevents.EndOfReplay.
	Replay(ctx context.Context, address string, fromSeq int64) (connection, error)
}

// connection receives ZeroMQ messages from one socket of an engine.
type connection interface {
	// Receive blocks until the next message arrives. It returns an error if the connection breaks, or when the context
	// that opened the connection ends.
	Receive() (frames [][]byte, err error)
	// Close releases the connection.
	Close()
}

// zmqTransport is the production transport, which speaks ZeroMQ's wire protocol over TCP.
type zmqTransport struct{}

// Subscribe implements transport. It subscribes to all topics.
func (zmqTransport) Subscribe(ctx context.Context, address string) (connection, error) {
	subscribeToAll := func(link *zmtp.Link) error { return link.Subscribe("") }
	return dialAndSend(ctx, zmtp.Sub, address, subscribeToAll)
}

// Replay implements transport. A replay request is an empty frame followed by the first sequence number.
func (zmqTransport) Replay(ctx context.Context, address string, fromSeq int64) (connection, error) {
	requestReplay := func(link *zmtp.Link) error { return link.Send(nil, kvevents.SequenceFrame(fromSeq)) }
	return dialAndSend(ctx, zmtp.Dealer, address, requestReplay)
}

// dialAndSend connects to address as a socket of the given type, and calls sendRequest to send the first message.
func dialAndSend(
	ctx context.Context, socketType zmtp.Type, address string, sendRequest func(*zmtp.Link) error,
) (connection, error) {
	link, err := zmtp.Dial(ctx, socketType, address, maxMessageBytes)
	if err != nil {
		return nil, err
	}
	if err := sendRequest(link); err != nil {
		link.Close()
		return nil, err
	}
	return link, nil
}
