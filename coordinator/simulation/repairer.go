package simulation

import (
	"context"
	"errors"
	"maps"
	"slices"
	"testing/synctest"
	"time"

	raftcluster "github.com/kvctrl/kvctrl/cluster"
	mpclient "github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/repair"
)

// repairer connects the production repair.Repairer, which locates and lists stores, to the log and the servers of one
// term.
type repairer struct{ *leader }

// startRepairer runs a Repairer until the returned function is called.
func (l *leader) startRepairer() (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	options := repair.Options{Log: repairer{l}, Servers: repairer{l}, Directory: l.directory, Logger: l.logger("heal")}
	if l.w.configureRepairer != nil {
		l.w.configureRepairer(&options)
	}
	h := repair.New(options)
	term := l.term
	go func() { _ = h.LeaderTask().Run(ctx, term) }()
	synctest.Wait()
	return func() {
		cancel()
		synctest.Wait()
	}
}

func (h repairer) Propose(ctx context.Context, entry []byte) (raftcluster.Applied, error) {
	return callWorld(ctx, h.w.goroutines, "propose "+string(entry), func(respond func(raftcluster.Applied, error)) {
		if !h.ended {
			h.propose(entry, func(result any) {
				h.w.after(0, func() { respond(raftcluster.Applied{Result: result}, nil) })
			})
		}
	})
}

// ask sends a request that changes nothing on the server.
func ask[T any](ctx context.Context, h repairer, what, id string, handle func(*process) (T, error)) (T, error) {
	return callWorld(ctx, h.w.goroutines, what+" "+id, func(respond func(T, error)) {
		s := h.w.server(id)
		h.w.after(s.network.between(time.Millisecond, 40*time.Millisecond), func() {
			if s.process == nil || s.process.departing || s.partitioned || h.w.flaky && s.network.oneIn(50) {
				var none T
				respond(none, errors.New("no response"))
				return
			}
			respond(handle(s.process))
		})
	})
}

func (h repairer) Adapters(ctx context.Context, of directory.Server) ([]string, error) {
	return ask(ctx, h, "adapters", of.ID, func(p *process) ([]string, error) { return p.adapters(), nil })
}

func (h repairer) DiskPaths(ctx context.Context, of directory.Server) (map[string][]string, error) {
	return ask(ctx, h, "paths", of.ID, func(p *process) (map[string][]string, error) { return p.paths(), nil })
}

func (h repairer) List(ctx context.Context, from directory.Server, adapter, token string,
	size int) (mpclient.Page, error) {
	return ask(ctx, h, "list", from.ID, func(p *process) (mpclient.Page, error) {
		page := mpclient.Page{Adapter: adapter, Shared: p.config.SharedL2}
		switch {
		case adapter != p.config.Adapter:
			return page, &mpclient.Error{Failure: plan.Rejected, Why: "no such adapter"}
		case adapter != "s3":
			return page, &mpclient.Error{Failure: plan.Rejected, Why: "does not support listing"}
		}
		objects := p.l2Files()
		names := slices.Sorted(maps.Keys(objects))
		first, _ := slices.BinarySearch(names, token)
		names = names[first:]
		if len(names) > size {
			page.Next = names[size]
			names = names[:size]
		}
		for _, name := range names {
			page.Entries = append(page.Entries,
				mpclient.Object{Key: keyOf(objects[name], p.ranks()), Size: objectBytes})
		}
		return page, nil
	})
}
