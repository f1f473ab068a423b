package simworker

import (
	"cmp"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/go-hclog"
	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/internal/lmcache"
)

// The locations that LMCache's backends report.
const (
	LocalCPU  = "LocalCPUBackend"
	LocalDisk = "LocalDiskBackend"
)

// Options configures a Worker. Instance, Pull and Reply are required.
type Options struct {
	Instance string
	Rank     int64
	// Ranks is the number of ranks that the worker reports for its engine. With 0, it reports none.
	Ranks int
	// Pull and Reply are the controller's sockets, host:port.
	Pull, Reply string
	// heartbeatAddr, if set, replaces the address that the controller advertises for heartbeats.
	heartbeatAddr string

	// IP is the address that the worker registers and binds its command port to. Default
	// 127.0.0.1.
	IP string
	// Port is the command port. 0 selects a free one.
	Port int
	// Deaf makes the worker register a command port on which nothing listens. Port must then be set.
	Deaf bool
	// PeerInitURL is the P2P address that the worker registers. If it is nil and Peers is set, the worker registers its
	// command port, so that probes succeed. If both are nil, P2P is disabled.
	PeerInitURL *string
	// Peers are the workers to which chunks can be moved.
	Peers *Peers

	// Plugin is the protocol version of the engine plugin that the worker announces and follows; see package
	// pluginwire. 0 is an unmodified engine.
	Plugin int64

	// HeartbeatInterval is the time between heartbeats; 0 means none, which is LMCache's
	// default. HeartbeatDelay is the time before the first one; default HeartbeatInterval.
	HeartbeatInterval, HeartbeatDelay time.Duration

	// Capacity is how many chunks each location holds. 0: no limit.
	Capacity int
	// Keep lists prompts whose chunks are exempt from eviction, as far as Capacity allows. Commands can still remove
	// them. One that is shorter than a chunk is stored as a partial chunk, as with LMCache's save_unfull_chunk.
	Keep [][]int64
	// ChunkSize, in tokens, and Profile determine the chunk hashes. Default 256 and
	// builtin@0.
	ChunkSize int
	Profile   string

	// BatchOps and BatchDelay: events are sent when there are this many, or after this
	// time. Default 50 and 10ms, as in LMCache.
	BatchOps   int
	BatchDelay time.Duration
	// MaxQueued is how many operations may be queued before Store blocks. LMCache has no
	// limit. Default 1 000 000.
	MaxQueued int
	// ResponseTimeout is how long to wait for the controller's answer. Default 30s.
	ResponseTimeout time.Duration
	// RegisterTimeout replaces ResponseTimeout for the registration, which is never repeated. Default ResponseTimeout.
	RegisterTimeout time.Duration

	Sync SyncOptions
	// Script replaces the answers to commands, by message type; "*" stands for any type.
	Script map[string]Scripted
	// DiscardCommands keeps no commands for Received, which saves memory if their prompts are long.
	DiscardCommands bool

	// Seed determines what LMCache chooses at random: sync ids and delays.
	Seed uint64
	// Context is the ZeroMQ context. Default: a new one.
	Context *zmq.Context
	Logger  hclog.Logger // default: none
}

// SyncOptions are LMCache's full_sync_* settings, with the same defaults. A negative
// duration means none.
type SyncOptions struct {
	Delay     time.Duration // maximum random delay before the start. 5s
	Poll      time.Duration // between status requests. 5s
	Pause     time.Duration // between batches. 5ms
	Retry     time.Duration // between attempts to start. 1s
	BatchKeys int           // 2000
	Starts    int           // attempts to start. 3
	Polls     int           // status requests. 60
	Resends   int           // rounds in which missing batches are sent again. 3
	// Lose selects the batches of the first round that do not reach the controller.
	Lose func(batch int) bool
	// LoseEnd means that the first end message does not reach the controller.
	LoseEnd bool
}

// Scripted is a response to a command that replaces the simulated response.
type Scripted struct {
	Delay   time.Duration
	Message lmcache.Message // nil: use Raw
	Raw     []byte          // if Message is nil too: the simulated answer, after Delay
	Silent  bool            // no answer at all
}

func (o Options) withDefaults() Options {
	o.IP = cmp.Or(o.IP, "127.0.0.1")
	o.ChunkSize = cmp.Or(o.ChunkSize, lmcache.DefaultChunkSize)
	o.Profile = cmp.Or(o.Profile, "builtin@0")
	o.BatchOps = cmp.Or(o.BatchOps, 50)
	o.BatchDelay = cmp.Or(o.BatchDelay, 10*time.Millisecond)
	o.MaxQueued = cmp.Or(o.MaxQueued, 1_000_000)
	o.ResponseTimeout = cmp.Or(o.ResponseTimeout, 30*time.Second)
	o.RegisterTimeout = cmp.Or(o.RegisterTimeout, o.ResponseTimeout)
	o.HeartbeatDelay = cmp.Or(o.HeartbeatDelay, o.HeartbeatInterval)
	o.Sync.Delay = cmp.Or(o.Sync.Delay, 5*time.Second)
	o.Sync.Poll = cmp.Or(o.Sync.Poll, 5*time.Second)
	o.Sync.Pause = cmp.Or(o.Sync.Pause, 5*time.Millisecond)
	o.Sync.Retry = cmp.Or(o.Sync.Retry, time.Second)
	o.Sync.BatchKeys = cmp.Or(o.Sync.BatchKeys, 2000)
	o.Sync.Starts = cmp.Or(o.Sync.Starts, 3)
	o.Sync.Polls = cmp.Or(o.Sync.Polls, 60)
	o.Sync.Resends = cmp.Or(o.Sync.Resends, 3)
	if o.Logger == nil {
		o.Logger = hclog.NewNullLogger()
	}
	return o
}

func (o Options) validate() error {
	var faults []error
	if o.Instance == "" || o.Pull == "" || o.Reply == "" {
		faults = append(faults, fmt.Errorf("simulated worker: instance %q, pull %q, reply %q: all three are needed",
			o.Instance, o.Pull, o.Reply))
	}
	if o.Deaf && o.Port == 0 {
		faults = append(faults, errors.New("simulated worker: deaf, so the port to register must be given"))
	}
	if o.BatchOps < 1 || o.Sync.BatchKeys < 1 || o.MaxQueued < 1 || o.Capacity < 0 {
		faults = append(faults,
			fmt.Errorf("simulated worker: batch of %d operations, sync batch of %d keys, queue of %d, capacity %d: "+
				"want at least 1 (capacity: 0)", o.BatchOps, o.Sync.BatchKeys, o.MaxQueued, o.Capacity))
	}
	return errors.Join(faults...)
}
