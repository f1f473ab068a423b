package servers

import (
	"cmp"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/internal/leaderrpc"
	"github.com/kvctrl/kvctrl/internal/telemetry/loopstats"
	"github.com/kvctrl/kvctrl/registry"
)

// Options are the dependencies and limits of a Commander. The first five are required.
type Options struct {
	Log       lifecycle.Log // *cluster.Node
	Registry  func() *registry.Registry
	Directory *directory.Directory
	Client    *Client
	Eviction  Eviction

	// Texts opens the token IDs of the known chunks. The default is the directory's prefix store.
	Texts func() (Texts, error)
	// Leader is asked for the progress of jobs below format level 4. Without it, only their results are known.
	Leader leaderrpc.Leader
	// Deadline limits one request to a server. The default is DefaultDeadline.
	Deadline time.Duration
	Logger   hclog.Logger
	// Now is the clock of operations and evictions.
	Now func() time.Time
}

// Limits of commands.
const (
	logWait   = 10 * time.Second // longest wait for an entry to be committed
	maxOpen   = 1024             // commands in flight
	maxTokens = 16 << 20         // tokens and keys in the commands in flight
)

// Commander runs commands, jobs and eviction against MP servers while this replica leads.
type Commander struct {
	// Looks counts the passes in which eviction compared tenants with their quotas.
	Looks loopstats.Loop

	opts     Options
	gate     *gate // sends every delete
	cleaner  *prefetchCleaner
	commands *lifecycle.Runner
	jobs     *jobReconciler
	level3   *level3Jobs
	// evicted counts the copies that servers were asked to delete because of quotas.
	evicted struct{ confirmed, failed atomic.Int64 }
}

// NewCommander returns a commander. It works while its LeaderTasks run.
func NewCommander(o Options) *Commander {
	o.Logger = cmp.Or(o.Logger, hclog.NewNullLogger())
	if o.Now == nil {
		o.Now = time.Now
	}
	if o.Texts == nil {
		o.Texts = func() (Texts, error) { return storedTexts{o.Directory}, nil }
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
	c := &Commander{opts: o, commands: lifecycle.New(commands), Looks: loopstats.Loop{Interval: o.Eviction.Every}}
	c.gate = newGate(o.Log, o.Directory, o.Client, o.Now)
	c.cleaner = &prefetchCleaner{client: o.Client, servers: o.Directory}

	deps := &jobDeps{
		directory: o.Directory,
		log:       o.Log,
		client:    o.Client,
		gate:      c.gate,
		cleaner:   c.cleaner,
		tokens:    &tokenSource{open: o.Texts},
		logger:    o.Logger,
	}
	c.jobs = newJobReconciler(deps)
	c.level3 = newLevel3Jobs(o.Directory, c.jobs, commands, o.Leader)
	deps.jobsInMemory = c.level3.jobsInMemory
	return c
}

// LeaderTasks returns the tasks that the leader must run: commands, jobs, eviction, the cleanup of prefetches,
// lease expiry and the listing of shared pools.
func (c *Commander) LeaderTasks() []cluster.LeaderTask {
	return []cluster.LeaderTask{
		{Name: "commands to MP servers", Run: c.commands.Lead},
		{Name: "eviction", Run: c.evict},
		{Name: "jobs", Run: c.jobs.lead},
		{Name: "level 3 moves", Run: c.level3.moves.Lead},
		{Name: "level 3 drains and warm-ups", Run: c.level3.copies.Lead},
		{Name: "level 3 marks", Run: c.level3.lead},
		{Name: "prefetch cleanup", Run: c.cleaner.lead},
		{Name: "leases", Run: c.endLeases},
		{Name: "shared pools", Run: c.compareShared},
	}
}

// Open returns the number of operations in flight that a leader change would interrupt. Jobs at format
// level 4 are not among them.
func (c *Commander) Open() int {
	return c.commands.Open() + c.level3.moves.Open() + c.level3.copies.Open()
}
