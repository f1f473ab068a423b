package servers

import (
	"cmp"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"golang.org/x/sync/singleflight"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/internal/alive"
	"github.com/kvctrl/kvctrl/internal/passes"
	"github.com/kvctrl/kvctrl/registry"
)

// Options are the dependencies and limits of a Commander. All are required but the last ones.
type Options struct {
	Log       lifecycle.Log // *cluster.Node
	Registry  func() *registry.Registry
	Directory *directory.Directory
	Client    *Client
	Eviction  Eviction

	Texts    func() (Texts, error) // of the chunks that are known; without it, drains and warm-ups fail
	Leader   alive.Leader          // who knows how far those and moves are; without it, only their end is known
	Deadline time.Duration         // for one request to a server (DefaultDeadline)
	Logger   hclog.Logger
	Now      func() time.Time // the clock of events and evictions
}

// Limits of commands.
const (
	logWait   = 10 * time.Second // for an entry to be committed
	maxOpen   = 1024             // commands
	maxTokens = 16 << 20         // tokens and keys of open commands
	maxMoves  = 256              // may be open, besides: each waits for minutes
)

// Commander sends commands to MP servers while this replica leads.
type Commander struct {
	opts     Options
	gate     *gate // sends every delete
	commands *lifecycle.Runner
	moves    *lifecycle.Runner
	// Looks counts how often tenants were compared with their quotas.
	Looks      passes.Loop
	submitting singleflight.Group // moves, by event
	emptying   sync.Mutex         // of the sources of moves
	copies     *lifecycle.Runner  // drains and warm-ups
	copiers    chan struct{}      // a semaphore
	underway   sync.Map           // how far moves, drains and warm-ups are, by event: Moved and Copied
	// evicted are the copies that servers were asked to delete because of quotas.
	evicted struct{ confirmed, failed atomic.Int64 }
}

// NewCommander returns a commander. It works while its LeaderTasks run.
func NewCommander(o Options) *Commander {
	o.Logger = cmp.Or(o.Logger, hclog.NewNullLogger())
	if o.Now == nil {
		o.Now = time.Now
	}
	if o.Texts == nil {
		o.Texts = func() (Texts, error) { return nil, errors.New("the tokens of chunks are not known here") }
	}
	if o.Client != nil {
		limited := *o.Client // with the same connections
		limited.deadline = cmp.Or(o.Deadline, DefaultDeadline)
		o.Client = &limited
	}
	commands := lifecycle.Options{
		Log: o.Log, Registry: o.Registry, Logger: o.Logger, Now: o.Now,
		LogWait: logWait, MaxOpen: maxOpen, MaxTokens: maxTokens,
	}
	c := &Commander{opts: o, commands: lifecycle.New(commands), Looks: passes.Loop{Interval: o.Eviction.Every}}
	c.gate = newGate(o.Log, o.Directory, o.Client, o.Now)
	commands.Ended = func(_ registry.CommandKind, ev registry.Event, _ error, _ time.Duration) {
		c.underway.Delete(ev.ID)
	}
	commands.MaxOpen = maxMoves
	c.moves = lifecycle.New(commands)
	commands.MaxOpen = maxCopying
	c.copies, c.copiers = lifecycle.New(commands), make(chan struct{}, maxCopiers)
	return c
}

// LeaderTasks carry out commands, evict, end leases, and have shared pools listed.
func (c *Commander) LeaderTasks() []cluster.LeaderTask {
	return []cluster.LeaderTask{
		{Name: "commands to MP servers", Run: c.commands.Lead}, {Name: "moves", Run: c.moves.Lead},
		{Name: "eviction", Run: c.evict},
		{Name: "drains and warm-ups", Run: c.copies.Lead}, {Name: "what is drained and warmed", Run: c.tendCopying},
		{Name: "leases", Run: c.endLeases}, {Name: "shared pools", Run: c.compareShared},
	}
}
