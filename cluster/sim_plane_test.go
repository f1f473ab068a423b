package cluster_test

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/heal"
	"github.com/kvctrl/kvctrl/coordinator/outbox"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/registry"
)

// The simulated replicas have the real outbox, the real repairs, and leases that really end. Both import package
// cluster, whose own tests therefore cannot.
func init() {
	cluster.NewSimOutbox = func(n *cluster.Node, d *directory.Directory) cluster.SimOutbox {
		return simOutbox{
			outbox.New(outbox.Options{Log: n, Directory: d, TokenMemory: 2 << 10, DrainTimeout: time.Millisecond}),
		}
	}
	cluster.NewSimCommander = newSimCommander
	cluster.NewSimTasks = func(log cluster.SimLog, d *directory.Directory, f cluster.SimFleet) []cluster.LeaderTask {
		tasks := servers.NewCommander(servers.Options{Log: log, Directory: d}).LeaderTasks()
		tasks = slices.DeleteFunc(tasks, func(t cluster.LeaderTask) bool { return t.Name != "leases" })
		return append(tasks, heal.New(heal.Options{Log: log, Directory: d, Servers: simServers{f}}).LeaderTask())
	}
}

// simCommander has the drains, warm-ups and moves of one replica.
type simCommander struct {
	*servers.Commander
	directory *directory.Directory
}

func newSimCommander(log cluster.SimLog, r func() *registry.Registry, d *directory.Directory,
	f cluster.SimMemory) cluster.SimCommander {
	o := servers.Options{Log: log, Registry: r, Directory: d, Client: servers.NewClient("", f),
		Texts: func() (servers.TokenReader, error) { return f, nil }}
	return simCommander{servers.NewCommander(o), d}
}

func (c simCommander) Move(ctx context.Context, event, from, to string, prompt chunks.Prompt, tokens []rune) error {
	m := servers.Move{EventID: event, From: from, To: to, Timeout: time.Minute}
	m.Prompt = servers.Prompt{Model: prompt.Model, WorldSize: int64(prompt.World)}
	for _, token := range tokens {
		chunk := make([]int64, max(c.directory.ChunkSize(), 1)) // one letter, padded with zeros
		chunk[0] = int64(token)
		m.Prompt.Tokens = append(m.Prompt.Tokens, chunk...)
	}
	m.Chunks = prompt
	for hash := range slices.Chunk(prompt.Hashes, prompt.Width) {
		m.Keys = append(m.Keys, chunks.Key{Hash: hash, Model: prompt.Model, Rank: chunks.KVRank(prompt.World, 0)})
	}
	return c.Commander.Move(ctx, m)
}

type simOutbox struct{ *outbox.Outbox }

func (o simOutbox) Put(ctx context.Context, b directory.Batch) (directory.Verdict, error) {
	a, err := o.Outbox.Put(ctx, []directory.Batch{b})
	if err != nil {
		return 0, err
	}
	return a.Verdicts[0], nil
}

func (o simOutbox) Serve(end <-chan struct{}) {
	ctx, cancel := context.WithCancelCause(context.Background())
	go func() { <-end; cancel(errors.New("killed")) }()
	_ = o.Outbox.Serve(ctx)
}

// simServers list what they have, all on one page.
type simServers struct{ cluster.SimFleet }

func (simServers) Adapters(context.Context, directory.Server) ([]string, error) {
	return []string{"fs", "s3"}, nil
}

func (s simServers) List(_ context.Context, from directory.Server, adapter, _ string, _ int) (servers.Page, error) {
	<-time.After(20 * time.Millisecond)
	keys, sizes, shared := s.SimFleet.List(from.ID, adapter)
	p := servers.Page{Adapter: adapter, Shared: shared}
	for i, k := range keys {
		p.Entries = append(p.Entries, servers.Object{Key: k, Size: sizes[i]})
	}
	<-time.After(20 * time.Millisecond)
	return p, nil
}
