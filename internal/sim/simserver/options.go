package simserver

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// Options configure a Server. ID and Coordinators are required. Defaults follow LMCache's defaults.
type Options struct {
	ID string
	// Coordinators are URLs of replicas. An LMCache server knows one URL, whose host name may resolve to several
	// addresses. Likewise, a Server stays with one replica until that replica is unreachable.
	Coordinators []string
	// RetryLost also sends a request to the next replica if its connection breaks, as an agent or HAProxy does.
	// LMCache itself would drop the request's events.
	RetryLost bool
	// Key is the API key, or "".
	Key string
	// TLS configures HTTPS connections to coordinators. If nil, the system's CAs are trusted.
	TLS *tls.Config
	// IP is the address that the server registers and listens on. Default 127.0.0.1.
	IP string
	// Transport, if set, carries all requests to coordinators, and the server opens no socket. Clients then reach the
	// server through Server.RoundTrip or Fleet.RoundTrip. This lets a server run in a testing/synctest bubble.
	Transport http.RoundTripper
	// Port is the HTTP port that a server with a Transport registers. Default 8080.
	Port int

	Model     string // model of the default engine. Default "sim"
	Salt      string // cache salt (tenant) of all requests
	Ranks     int    // world size of every engine. Default 1
	ChunkSize int    // tokens per chunk. Default 256
	Algorithm string // chunk hash algorithm, as in tokens.New. Default blake3
	// ExtraModels are the models of additional engines. See Server.Engine.
	ExtraModels []string
	// HybridModels are models with two object groups, one of which has a sliding window (--separate-object-groups).
	// LMCache's prefetch loads nothing of such a model. Each has an engine, and the list may include Model.
	HybridModels []string
	// RecurrentModels are like HybridModels, but their second object group has recurrent state, which is stored only
	// for the last chunk of each store. Accesses name the group for every chunk.
	RecurrentModels []string
	// Shard identifies the part of a multi-node engine's KV data that this server holds. See Span.
	Shard int
	// NoTokenIDs omits token IDs from all store events, as LMCache's engine_driven transfer mode does.
	NoTokenIDs bool

	// Capacity is the size of L1 in chunks of an ordinary model. L2 holds four times as many. 0 means no limit.
	Capacity int
	// InitialCapacity, unless it is 0, is the size in chunks with which a lazily allocated L1 starts
	// (--l1-init-size-gb). L1 then grows to Capacity by Growth chunks per second.
	InitialCapacity int
	Growth          float64
	// ChunkBytes is the size of one object, which is one rank's part of a chunk. Default 32 MiB divided by Ranks.
	ChunkBytes int64
	// MemoryOnly removes L2.
	MemoryOnly bool
	// BufferOnly deletes stored chunks from L1 as soon as L2 has them, and never evicts from L1
	// (--l2-store-policy skip_l1 --eviction-policy noop). Prefetched chunks therefore stay until they are deleted.
	BufferOnly bool
	// Adapter is the type of the L2 adapter. Only s3 can list its keys, as in LMCache. Default "fs".
	Adapter string
	// Watermark is the L1 usage at which eviction starts (--eviction-trigger-watermark). Default 0.8.
	Watermark float64
	// EvictionRatio is the share of L1 objects that one eviction removes (--eviction-ratio). Default 0.2.
	EvictionRatio float64
	// EvictionInterval is the time between checks of the watermark. Default 1 s. A store or load that does not fit is
	// dropped. If negative, the watermark is checked after every store and load, and none is dropped.
	EvictionInterval time.Duration
	// Keep lists prompts that are exempt from eviction, up to Capacity. Delete requests still remove them.
	Keep [][]int64
	// RetainLookups keeps what an engine's lookup fetches from L2 or a peer (--l2-prefetch-policy retain). By default
	// such a copy is temporary, and is deleted when the engine has read it.
	RetainLookups bool

	// Peers returns the servers of the P2P group, which may include this server. A Fleet sets it, and
	// FleetOptions.Configure can disable P2P by resetting it to nil.
	Peers func() []*Server
	// PeerDiscovery is the interval at which the server polls GET /instances for peers, starting one interval after
	// its own registration. Default Heartbeat. If negative, the server does not poll, and its peers are always exactly
	// the running servers.
	PeerDiscovery time.Duration
	// PeerUnlockDelay is how long objects stay read-locked after a peer has fetched them. LMCache sends the unlock
	// request without waiting for it.
	PeerUnlockDelay time.Duration
	// Link is the bandwidth in bytes per second that all prefetches from this server share equally. 0 means no limit.
	Link int64
	// LoadTimeout fails a prefetch's transfer from a peer if it takes longer (--p2p-load-timeout). Default 30 s.
	LoadTimeout time.Duration
	// LocalLookups restricts engine lookups to this server, so that only prefetches use P2P. LMCache has no such
	// setting. It lets a benchmark measure routing alone.
	LocalLookups bool

	Heartbeat time.Duration // interval between heartbeats. Default 5 s
	// Flush is the interval between event reports. Default 1 s. If negative, no events are reported, as without
	// LMCache's --coordinator-event-reporting.
	Flush time.Duration
	// Patience is the timeout of an event report. Default 2 s, as in LMCache. Tests that assert that no report is lost
	// raise it, so that a slow machine does not fail them.
	Patience time.Duration
	// Incarnation identifies the process. Default: the Unix time of its creation, as in LMCache.
	Incarnation int64
	// ClockSkew is added to the timestamps of event reports and to the Date header of GET /status.
	ClockSkew time.Duration
	// Clock times reports, transfers, eviction and peer discovery. Default: real time.
	Clock Clock
}

// Clock is a source of time. For sleeps for d, and returns false if ctx ended first.
type Clock interface {
	Now() time.Time
	For(ctx context.Context, d time.Duration) bool
}

type realTime struct{}

func (realTime) Now() time.Time                                { return time.Now() }
func (realTime) For(ctx context.Context, d time.Duration) bool { return backoff.Sleep(ctx, d) }

func (o Options) withDefaults() Options {
	o.Model = cmp.Or(o.Model, "sim")
	o.Ranks = cmp.Or(o.Ranks, 1)
	o.ChunkSize = cmp.Or(o.ChunkSize, lmcache.DefaultChunkSize)
	o.Algorithm = cmp.Or(o.Algorithm, tokens.Blake3)
	o.IP = cmp.Or(o.IP, "127.0.0.1")
	o.ChunkBytes = cmp.Or(o.ChunkBytes, 32<<20/int64(max(o.Ranks, 1)))
	o.Adapter = cmp.Or(o.Adapter, "fs")
	o.Heartbeat = cmp.Or(o.Heartbeat, 5*time.Second)
	o.Port = cmp.Or(o.Port, 8080)
	o.Watermark = cmp.Or(o.Watermark, 0.8)
	o.EvictionRatio = cmp.Or(o.EvictionRatio, 0.2)
	o.EvictionInterval = cmp.Or(o.EvictionInterval, time.Second)
	o.PeerDiscovery = cmp.Or(o.PeerDiscovery, o.Heartbeat)
	o.LoadTimeout = cmp.Or(o.LoadTimeout, 30*time.Second)
	o.Flush = cmp.Or(o.Flush, time.Second)
	o.Patience = cmp.Or(o.Patience, 2*time.Second)
	o.Incarnation = cmp.Or(o.Incarnation, time.Now().Unix())
	o.Clock = cmp.Or[Clock](o.Clock, realTime{})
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
	case o.Watermark < 0 || o.Watermark > 1 || o.EvictionRatio < 0 || o.EvictionRatio > 1:
		return fmt.Errorf("simulated MP server: watermark %v and eviction ratio %v must be between 0 and 1",
			o.Watermark, o.EvictionRatio)
	case o.InitialCapacity < 0 || o.InitialCapacity > o.Capacity || o.Growth < 0:
		return fmt.Errorf("simulated MP server: initial capacity %d, growth %v: want 0 to %d chunks, and no shrinking",
			o.InitialCapacity, o.Growth, o.Capacity)
	case o.BufferOnly && o.MemoryOnly:
		return errors.New("simulated MP server: a buffer-only server needs an L2")
	}
	return nil
}

// modelConfig returns the settings of the cache model, with an empty Keep.
func (o Options) modelConfig() mpmodel.Config {
	config := mpmodel.Config{
		ID:               o.ID,
		Incarnation:      o.Incarnation,
		ChunkSize:        o.ChunkSize,
		HashAlgorithm:    o.Algorithm,
		P2P:              o.Peers != nil,
		Shard:            o.Shard,
		ObjectBytes:      o.ChunkBytes,
		L1Objects:        o.Capacity * o.Ranks,
		L2Objects:        4 * o.Capacity * o.Ranks,
		InitialL1Objects: o.InitialCapacity * o.Ranks,
		L1Growth:         o.Growth * float64(o.Ranks),
		BufferOnly:       o.BufferOnly,
		Watermark:        o.Watermark,
		EvictionRatio:    o.EvictionRatio,
		EvictionInterval: o.EvictionInterval,
		Keep:             map[string]bool{},
		RetainLookups:    o.RetainLookups,
		Link:             o.Link,
		LoadTimeout:      o.LoadTimeout,
		PeerUnlockDelay:  o.PeerUnlockDelay,
		NoEvents:         o.Flush < 0,
		NoTokenIDs:       o.NoTokenIDs,
		RankByRank:       true,
	}
	if !o.MemoryOnly {
		config.Adapter = o.Adapter
	}
	for _, model := range slices.Concat([]string{o.Model}, o.ExtraModels, o.HybridModels, o.RecurrentModels) {
		engine := mpmodel.Engine{Model: model, Ranks: o.Ranks}
		if slices.Contains(o.HybridModels, model) {
			engine.Attention = mpmodel.SlidingWindow
		} else if slices.Contains(o.RecurrentModels, model) {
			engine.Attention = mpmodel.Recurrent
		}
		if !slices.Contains(config.Engines, engine) {
			config.Engines = append(config.Engines, engine)
		}
	}
	return config
}
