package engines

import (
	"context"

	"github.com/kvctrl/kvctrl/internal/netutil/zmtp"
	"github.com/kvctrl/kvctrl/routers/kvevents"
)

// network reaches the sockets of engines.
type network interface {
	// Subscribe returns what a publisher sends from now on.
	Subscribe(ctx context.Context, address string) (messages, error)
	// Replay returns what a publisher still has from a number on, and then kvevents.End.
	Replay(ctx context.Context, address string, from int64) (messages, error)
}

// messages arrive until ctx ends, with which they were asked for.
type messages interface {
	Receive() (frames [][]byte, err error)
	Close()
}

// sockets is the network of ZeroMQ.
type sockets struct{}

// maxMessage is the size of the largest batch in bytes. One token takes at most 5.
const maxMessage = 64 << 20

func (sockets) Subscribe(ctx context.Context, address string) (messages, error) {
	return connect(ctx, zmtp.Sub, address, func(l *zmtp.Link) error { return l.Subscribe("") })
}

func (sockets) Replay(ctx context.Context, address string, from int64) (messages, error) {
	return connect(ctx, zmtp.Dealer, address, func(l *zmtp.Link) error { return l.Send(nil, kvevents.Number(from)) })
}

func connect(ctx context.Context, kind zmtp.Type, address string, ask func(*zmtp.Link) error) (messages, error) {
	l, err := zmtp.Dial(ctx, kind, address, maxMessage)
	if err != nil {
		return nil, err
	}
	if err := ask(l); err != nil {
		l.Close()
		return nil, err
	}
	return l, nil
}
