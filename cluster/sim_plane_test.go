//go:build !nosim

package cluster_test

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/outbox"
	"github.com/kvctrl/kvctrl/coordinator/repair"
	"github.com/kvctrl/kvctrl/coordinator/servers"
)

// The simulated replicas run the real outbox, L2 repair and lease expiry. Those import package cluster, so its internal
// tests cannot import them. L1 repair is off, because these servers have no prompts to probe; TestSim_Jobs covers it.
//
// make test runs no simulated cluster, and sets the tag nosim. The other tests of this package then do not import the
// coordinator, which go test would have to compile again for them.
func init() {
	cluster.NewSimOutbox = func(n *cluster.Node, d *directory.Directory) cluster.SimOutbox {
		return simOutbox{
			outbox.New(outbox.Options{
				Log: n, Clock: n.Clock(), Directory: d, TokenMemory: 2 << 10, DrainTimeout: time.Millisecond,
			}),
		}
	}
	cluster.NewSimTasks = func(log *cluster.Node, d *directory.Directory, f cluster.SimFleet) []cluster.LeaderTask {
		commander := servers.NewCommander(servers.Options{Log: log, Leader: log, Clock: log.Clock(), Directory: d})
		tasks := slices.DeleteFunc(commander.LeaderTasks(),
			func(t cluster.LeaderTask) bool { return t.Name != "leases" })
		repairer := repair.New(repair.Options{Log: log, Clock: log.Clock(), Directory: d, Servers: simServers{f}})
		return append(tasks, repairer.LeaderTask())
	}
}

// simOutbox adapts the real outbox to cluster.SimOutbox.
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

// simServers serves the listings for L2 repair. Each takes 40 ms and fits on one page.
type simServers struct{ cluster.SimFleet }

func (simServers) Adapters(context.Context, directory.Server) ([]string, error) {
	return []string{"fs", "s3"}, nil
}

func (simServers) DiskPaths(context.Context, directory.Server) (map[string][]string, error) {
	return nil, errors.New("not supported")
}

func (s simServers) List(_ context.Context, from directory.Server, adapter, _ string, _ int) (client.Page, error) {
	time.Sleep(20 * time.Millisecond)
	keys, sizes, shared := s.SimFleet.List(from.ID, adapter)
	p := client.Page{Adapter: adapter, Shared: shared}
	for i, k := range keys {
		p.Entries = append(p.Entries, client.Object{Key: k, Size: sizes[i]})
	}
	time.Sleep(20 * time.Millisecond)
	return p, nil
}
