package executor

import (
	"context"
	"fmt"
	"testing"
	"time"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/internal/health/addresses"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

func (f *fixture) wantOccupant(instance string, want addresses.Occupant) {
	f.t.Helper()
	ctx, cancel := context.WithTimeout(f.t.Context(), time.Second)
	defer cancel()
	if got := f.exec.Identify(ctx, f.log.Registry().Workers(instance)[0]); got != want {
		f.t.Errorf("got the occupant %d at the address of %s, want %d", got, instance, want)
	}
}

func TestIdentify(t *testing.T) {
	replaceWith := func(hasPlugin bool) func(*engine) {
		return func(e *engine) { e.name, e.ranks[0].fences = "stranger", hasPlugin }
	}
	for name, test := range map[string]struct {
		change             func(*engine)
		plugin, unmodified addresses.Occupant
	}{
		"the worker":                     {func(*engine) {}, addresses.Worker, addresses.Worker},
		"the worker is busy":             {func(e *engine) { e.pause(false) }, addresses.Unknown, addresses.Unknown},
		"another engine with the plugin": {replaceWith(true), addresses.Stranger, addresses.Stranger},
		"another unmodified engine":      {replaceWith(false), addresses.Mismatch, addresses.Worker},
		"another rank": {func(e *engine) { e.ranks[0].id, e.ranks[0].fences = 1, true },
			addresses.Stranger, addresses.Stranger},
	} {
		withFleet(t, name, func(t *testing.T, f *fleet) {
			f.locked(func() {
				test.change(f.engines["plugin-a"])
				test.change(f.engines["a"])
			})
			f.wantOccupant("plugin-a", test.plugin)
			f.wantOccupant("a", test.unmodified)
		})
	}
}

// Any ZeroMQ socket greets, such as the one on which vLLM publishes its KV events.
func TestIdentify_OtherKindOfSocket(t *testing.T) {
	t.Parallel()
	f := newFixture(t, Options{})
	s, err := zmq.NewSocket(zmq.PUB)
	testutil.Must(t, err)
	defer s.Close()
	testutil.Must(t, s.Bind("tcp://127.0.0.1:*"))
	endpoint, err := s.GetLastEndpoint()
	testutil.Must(t, err)
	var port int64
	_, err = fmt.Sscanf(endpoint, "tcp://127.0.0.1:%d", &port)
	testutil.Must(t, err)
	f.register("a", 0, port, "")
	f.wantOccupant("a", addresses.Mismatch)
}
