package e2e

import (
	"fmt"
	"net/http"
	"sync"
	"testing"
	"time"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// A healthy fleet of 1,000 engines raises no problem or notice on any replica, and neither does its rolling restart.
// Each engine has its own IP address. A third of them keep their address and ID, a third get a new ID, and the rest a
// new address.
func TestEngines_LargeFleetIsQuiet(t *testing.T) {
	testutil.SkipUnlessLong(t)
	const engines, batch = 1000, 50
	c, peers := StartCluster(t, 3, ClusterOptions{}), new(simworker.Peers)
	sockets, err := zmq.NewContext()
	if err == nil {
		err = sockets.SetMaxSockets(8 * engines)
	}
	if err != nil {
		t.Fatal(err)
	}
	fleet, options := make([]*simworker.Worker, engines), make([]simworker.Options, engines)
	start := func(i int) {
		at := c.Replicas()[i%len(c.Replicas())]
		options[i].Pull, options[i].Reply = at.PullAddr(), at.ReplyAddr()
		w, err := simworker.New(options[i])
		if err == nil {
			err = w.Start(t.Context())
		}
		if err != nil {
			t.Errorf("engine %d: %v", i, err)
			return
		}
		fleet[i] = w
		w.Store(prompt(int64(i)))
	}
	t.Cleanup(func() {
		for _, w := range fleet {
			if w != nil {
				_ = w.Kill()
			}
		}
	})
	inBatches := func(step func(i int)) {
		for first := 0; first < engines && !t.Failed(); first += batch {
			var steps sync.WaitGroup
			for i := first; i < first+batch; i++ {
				steps.Go(func() { step(i) })
			}
			steps.Wait()
			c.wantNoProblems(t, time.Second)
		}
	}

	inBatches(func(i int) {
		options[i] = simworker.Options{Instance: fmt.Sprint("engine-", i), Peers: peers,
			IP: fmt.Sprintf("127.1.%d.%d", i/250, 1+i%250), Plugin: pluginwire.Current,
			HeartbeatInterval: 10 * time.Second, Context: sockets}
		start(i)
	})
	c.wantNoProblems(t, 20*time.Second) // until all addresses have been checked
	inBatches(func(i int) {
		options[i].Port = fleet[i].Port()
		if err := fleet[i].Kill(); err != nil {
			t.Error(err)
		}
		// Groups of three engines take turns among the three kinds of restart.
		switch group := i / 3; group % 3 {
		case 0: // The name and the address stay the same.
		case 1: // The name changes.
			options[i].Instance += "-new"
		case 2: // The address changes.
			options[i].IP, options[i].Port = fmt.Sprintf("127.2.%d.%d", i/250, 1+i%250), 0
		}
		start(i)
	})
	c.wantNoProblems(t, 40*time.Second) // until a forgotten predecessor would be suspect

	if s, err := c.Status(c.Leader()); err != nil || s.Workers != engines {
		t.Errorf("got %d workers and error %v, want %d", s.Workers, err, engines)
	}
	for i := 0; i < 9; i += 3 {
		c.mustPost(c.Leader(), http.StatusOK, "/move", map[string]any{"tokens": prompt(int64(i)),
			"old_position": []string{options[i].Instance, "local_cpu"},
			"new_position": []string{options[i+3].Instance, "local_cpu"}})
	}
}

// wantNoProblems watches the status of all replicas for some time, and fails at the first problem or notice.
func (c *Cluster) wantNoProblems(t *testing.T, period time.Duration) {
	t.Helper()
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	for end := time.Now().Add(period); time.Now().Before(end); <-tick.C {
		for _, r := range c.Replicas() {
			var status struct {
				Problems []struct{ Code, Detail string }
			}
			if err := c.get(r, "/admin/status", &status); err != nil || len(status.Problems) > 0 {
				t.Fatalf("got problems %+v and error %v, want none", status.Problems, err)
			}
		}
	}
}
