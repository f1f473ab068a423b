package e2e

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simserver"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

// recordedFleets are the simulated MP servers and engines of a recording. They serve a fixed number of requests,
// because under a constant load, the size of the files would depend on the speed of the machine.
type recordedFleets struct {
	c       *Cluster
	url     string // the port for MP servers, which only one replica has
	servers *simserver.Fleet
	engines *simworker.Fleet // nil until startEngines
	served  int              // requests so far
}

const recordedInstances, recordedRanks = 3, 2

// startRecordedFleets opens a replica's port for MP servers, and starts the servers. The first one holds
// releasedPrompt.
func startRecordedFleets(c *Cluster) *recordedFleets {
	c.t.Helper()
	port, r := FreePorts(c.t, 1), c.replicas[2]
	r.Terminate()
	r.Relaunch(append(slices.Clone(r.opts.Args), "--coordinator-port", fmt.Sprint(port))...)
	r.AwaitReady()

	url := "http://" + addr(port)
	servers, err := simserver.NewFleet(simserver.FleetOptions{
		Servers: recordedInstances,
		Server: simserver.Options{
			Coordinators: []string{url}, RetryLost: true, Patience: readyTimeout, Heartbeat: time.Second,
			Salt: "tenant", Ranks: recordedRanks, Capacity: 4096, Keep: [][]int64{releasedPrompt},
		},
	})
	if err == nil {
		err = servers.Start(c.t.Context())
	}
	if err != nil {
		c.t.Fatal(err)
	}
	f := &recordedFleets{c: c, url: url, servers: servers}
	c.t.Cleanup(f.kill)
	servers.Server(0).Serve(releasedPrompt)
	f.serve()
	return f
}

// startEngines starts the engines, and waits until lookups find releasedPrompt on the first one.
func (f *recordedFleets) startEngines() {
	t := f.c.t
	t.Helper()
	opts := simworker.FleetOptions{
		Instances: recordedInstances, Ranks: recordedRanks, Failover: true,
		Worker: simworker.Options{HeartbeatInterval: time.Second},
	}
	for _, r := range f.c.replicas {
		opts.Endpoints = append(opts.Endpoints, simworker.Endpoint{Pull: r.PullAddr(), Reply: r.ReplyAddr()})
	}
	engines, err := simworker.NewFleet(opts)
	if err == nil {
		err = engines.Start(t.Context())
	}
	if err != nil {
		t.Fatal(err)
	}
	f.engines = engines
	for rank := range recordedRanks {
		engines.Worker(0, rank).Store(releasedPrompt)
	}
	f.c.awaitPromptOn("sim-0", releasedPrompt)
}

// serve runs the next turn of a few conversations on each fleet, and sends the events. Conversations share their first
// two chunks with another one, and move to the next instance every few turns. Each chunk repeats one token ID, so that
// it compresses well.
func (f *recordedFleets) serve() {
	const conversations, requests = 6, 4
	for range requests {
		conversation, turn := f.served%conversations, f.served/conversations
		f.served++
		prompt := slices.Repeat([]int64{int64(conversation / 2)}, 2*256)
		for i := range turn + 1 {
			prompt = append(prompt, slices.Repeat([]int64{int64(10 + i*conversations + conversation)}, 256)...)
		}
		instance := (conversation + turn/4) % recordedInstances
		server := f.servers.Server(instance)
		server.Serve(prompt)
		server.Report(f.c.t.Context())
		if f.engines != nil {
			for rank := range recordedRanks {
				f.engines.Worker(instance, rank).Store(prompt)
			}
		}
	}
}

// kill ends both fleets, which stay registered. It is idempotent.
func (f *recordedFleets) kill() {
	var errs []error
	for i := range recordedInstances {
		errs = append(errs, f.servers.Server(i).Kill())
	}
	if f.engines != nil {
		for _, worker := range f.engines.Workers() {
			errs = append(errs, worker.Kill())
		}
		errs = append(errs, f.engines.Stop())
	}
	if err := errors.Join(errs...); err != nil {
		f.c.t.Error(err)
	}
}
