package simserver

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/internal/pause"
)

// Options configure a Server. ID and Coordinators are required.
type Options struct {
	ID string
	// Coordinators are URLs of replicas. LMCache's servers know one URL, whose name may stand
	// for several addresses: like them, a Server stays with one until it cannot be reached.
	Coordinators []string
	// Key is the API key, or "".
	Key string
	// TLS is for coordinators with https; nil trusts the system's CAs.
	TLS *tls.Config

	Model     string // default "sim"
	Salt      string // the tenant
	Ranks     int    // of the engine. Default 1
	ChunkSize int    // default 256
	Algorithm string // of chunk hashes, as in tokens.New. Default blake3

	// IP is the address that the server registers, and on which its port listens. Default
	// 127.0.0.1.
	IP string
	// Capacity is the size of L1 in chunks. L2 holds four times as many. 0: no limit.
	Capacity   int
	MemoryOnly bool // there is no L2
	// Keep are prompts whose chunks are not evicted to make room, as far as Capacity allows. Deletes
	// that the coordinator asks for remove them like any others.
	Keep [][]int64
	// Peers are the servers that it loads from over P2P, itself included; nil: none.
	Peers func() []*Server
	// Link is how many bytes a second it sends to all others together; 0: what they load is there at once.
	Link int64
	// ChunkBytes is the size of one rank's part of a chunk. Default 32 MiB for all ranks
	// together.
	ChunkBytes int64
	// Adapter is the type of the L2. Only s3 can list its keys, as in LMCache. Default "fs".
	Adapter string

	Heartbeat time.Duration // default 5 s
	// Flush is the time between reports. Default 1 s; negative: there are none, as without
	// LMCache's flag --coordinator-event-reporting.
	Flush time.Duration
	// Patience is how long it waits until it gives up a report. Default 2 s, as LMCache. A longer one is for tests that
	// look for lost reports, and not for slow machines.
	Patience time.Duration
	// Incarnation is what LMCache takes from the clock: the second of the start.
	Incarnation int64
	// Clock is the time of reports and loads, if that is not real time.
	Clock Clock
}

// Clock tells the time, and waits for some of it. For reports whether ctx is still alive.
type Clock interface {
	Now() time.Time
	For(ctx context.Context, d time.Duration) bool
}

type realTime struct{}

func (realTime) Now() time.Time                                { return time.Now() }
func (realTime) For(ctx context.Context, d time.Duration) bool { return pause.For(ctx, d) }

func def[T comparable](v *T, d T) {
	var none T
	if *v == none {
		*v = d
	}
}

func (o Options) withDefaults() Options {
	def(&o.Model, "sim")
	def(&o.Ranks, 1)
	def(&o.ChunkSize, tokens.DefaultChunkSize)
	def(&o.Algorithm, tokens.Blake3)
	def(&o.IP, "127.0.0.1")
	def(&o.ChunkBytes, 32<<20/int64(max(o.Ranks, 1)))
	def(&o.Adapter, "fs")
	def(&o.Heartbeat, 5*time.Second)
	def(&o.Flush, time.Second)
	def(&o.Patience, 2*time.Second)
	def(&o.Incarnation, time.Now().Unix())
	def[Clock](&o.Clock, realTime{})
	return o
}

func (o Options) validate() error {
	switch {
	case o.ID == "":
		return errors.New("simulated MP server: no name")
	case len(o.Coordinators) == 0:
		return errors.New("simulated MP server: no coordinator to register with")
	case o.Ranks < 1 || o.Ranks > 255:
		return fmt.Errorf("simulated MP server: %d ranks: want 1 to 255", o.Ranks)
	case o.Capacity < 0 || o.Heartbeat < 0:
		return fmt.Errorf("simulated MP server: capacity %d, heartbeat %s: want none below 0", o.Capacity, o.Heartbeat)
	}
	return nil
}
