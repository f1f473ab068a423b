package loadgen

import (
	"context"
	"errors"
	"fmt"
	"time"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/internal/routers/kvevents"
)

// blockSize is the number of tokens per block in a router's index.
const blockSize = 16

// PublishPrompts creates prompts for POST /query, and publishes KV events that store them on a GPU. It binds addr, and
// waits until a router's index subscribes there.
func PublishPrompts(ctx context.Context, addr string, seed uint64, prompts, size int) (*StoredPrompts, error) {
	all := newStoredPrompts(seed, prompts, size, pathQuery, 1)
	zctx, err := zmq.NewContext()
	if err != nil {
		return nil, err
	}
	defer func() { _ = zctx.Term() }()
	sock, err := zctx.NewSocket(zmq.XPUB)
	if err != nil {
		return nil, err
	}
	defer sock.Close()
	if err := errors.Join(sock.SetSndhwm(0), sock.SetLinger(time.Second), sock.SetRcvtimeo(30*time.Second),
		sock.Bind(addr)); err != nil {
		return nil, fmt.Errorf("bind %s: %w", addr, err)
	}
	if _, err := sock.RecvBytes(0); err != nil {
		return nil, fmt.Errorf("no subscriber connected to %s: %w", addr, err)
	}
	began := time.Now() // An index drops messages whose sequence numbers go backward.
	var hash uint64
	for i, p := range all.Prompts {
		e := kvevents.Event{Kind: kvevents.Stored, BlockSize: blockSize, Medium: "GPU"}
		for at, token := range p.Tokens[:len(p.Tokens)/blockSize*blockSize] {
			e.Tokens = append(e.Tokens, uint32(token))
			if at%blockSize == 0 {
				hash++
				e.Hashes = append(e.Hashes, hash)
			}
		}
		batch := kvevents.AppendBatch(nil, float64(began.Unix()), []kvevents.Event{e}, kvevents.Maps)
		if _, err := sock.SendMessage("", kvevents.SequenceFrame(began.UnixMicro()+int64(i)), batch); err != nil {
			return nil, err
		}
	}
	return all, ctx.Err()
}
