package loadgen

import (
	"context"
	"errors"
	"fmt"
	"time"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/internal/lmcache"
)

// maxPendingRegistrations limits the registrations that await a response.
const maxPendingRegistrations = 64

// register registers workers at a controller's ROUTER, over one socket: answers arrive in
// the order of the requests.
func register(ctx context.Context, zctx *zmq.Context, reply string, workers []*lmcache.RegisterMsg) error {
	sock, err := open(zctx, zmq.DEALER, reply)
	if err != nil {
		return err
	}
	defer sock.Close()
	if err := sock.SetRcvtimeo(60 * time.Second); err != nil {
		return err
	}
	asked := 0
	for answered, w := range workers {
		for ; asked < min(len(workers), answered+maxPendingRegistrations); asked++ {
			if _, err := sock.SendMessage("", lmcache.AppendWith(nil, workers[asked], lmcache.Options{})); err != nil {
				return fmt.Errorf("register %s at %s: %w", workers[asked].InstanceID, reply, err)
			}
		}
		frames, err := sock.RecvMessageBytes(0)
		if err != nil {
			return fmt.Errorf("register %s at %s: no response: %w", w.InstanceID, reply, err)
		}
		m, err := lmcache.Decode(frames[len(frames)-1])
		if err != nil {
			return fmt.Errorf("register %s at %s: %w", w.InstanceID, reply, err)
		}
		if _, ok := m.(*lmcache.RegisterRetMsg); !ok {
			return fmt.Errorf("register %s at %s: unexpected response %s", w.InstanceID, reply, m.Type())
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
	}
	return nil
}

// open creates a socket that is connected to host:port.
func open(zctx *zmq.Context, kind zmq.Type, addr string) (*zmq.Socket, error) {
	sock, err := zctx.NewSocket(kind)
	if err != nil {
		return nil, err
	}
	if err := errors.Join(sock.SetLinger(0), sock.Connect("tcp://"+addr)); err != nil {
		sock.Close()
		return nil, fmt.Errorf("connect to %s: %w", addr, err)
	}
	return sock, nil
}
