package repair

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
)

// The repairs of L2 pools are tested on the simulation, in package heal_test.

// leader is a Repairer with the real state machine, in a synctest bubble.
type leader struct {
	t        *testing.T
	dir      *directory.Directory
	log      *memlog.Log
	repairer *Repairer
}

func newLeader(t *testing.T, mpServers Servers) *leader {
	l := &leader{t: t, dir: &directory.Directory{}}
	l.log = memlog.New(mpfsm.Plane{Directory: l.dir})
	l.repairer = New(Options{Log: l.log, Directory: l.dir, Servers: mpServers})
	return l
}

func (l *leader) commit(entry []byte) { l.log.Commit(l.t, entry) }

// lead runs the repairs until the test ends.
func (l *leader) lead() {
	done := make(chan error)
	go func() { done <- l.repairer.runRepairs(l.t.Context(), 1) }()
	l.t.Cleanup(func() {
		if err := <-done; err != nil {
			l.t.Error(err)
		}
	})
}

// emptyStores are servers with empty stores, of which only s3 can be listed. Those in the set are unreachable.
type emptyStores map[string]bool

func (unreachable emptyStores) Adapters(_ context.Context, of directory.Server) ([]string, error) {
	time.Sleep(200 * time.Millisecond)
	if unreachable[of.ID] {
		return nil, errors.New("connection refused")
	}
	return nil, nil
}

func (emptyStores) DiskPaths(context.Context, directory.Server) (map[string][]string, error) {
	return nil, errors.New("not supported")
}

func (emptyStores) List(_ context.Context, _ directory.Server, adapter, _ string, _ int) (client.Page, error) {
	time.Sleep(200 * time.Millisecond)
	if adapter != "s3" {
		return client.Page{}, &client.Error{Failure: plan.Rejected, Why: "does not support listing"}
	}
	return client.Page{Adapter: adapter}, nil
}

// In a fleet with private disks, unreachable servers do not delay the repair of the others, and the cost is not
// quadratic in the size of the fleet.
func TestRepairer_LargeFleet(t *testing.T) {
	const disks = 2000
	began := testutil.CPUTime()
	synctest.Test(t, func(t *testing.T) {
		unreachable := emptyStores{}
		l := newLeader(t, unreachable)
		for i := range disks + 1 {
			holder := chunks.Holder{Instance: fmt.Sprint("s", i), Tier: chunks.L2, Backend: "fs"}
			if i == disks { // The last server has a bucket, and comes last in the order of repairs.
				holder.Instance, holder.Backend = "z", "s3"
			} else if i%2 == 0 {
				unreachable[holder.Instance] = true
			}
			l.commit(mpfsm.EncodeRegister(directory.Registration{ID: holder.Instance, RegistrationID: uint64(i + 1)},
				0))
			config := directory.Batch{Holder: holder, Seq: 1, Type: directory.Config}
			l.commit(mpfsm.EncodeReportsAt(l.dir, time.Now(), []directory.Batch{config}))
		}
		l.lead()
		time.Sleep(20 * time.Minute)
		for _, mark := range l.dir.IncompletePools() {
			if !unreachable[mark.Instance] {
				t.Fatalf("still incomplete: %+v", mark)
			}
		}
	})
	if took := testutil.CPUTime() - began; took > time.Minute { // It needs 2 s, or 12 with the race detector.
		t.Errorf("got %v of CPU time, want at most a minute", took)
	}
}

// The IDs of the servers in hangingServers.
const (
	hangsAtOnce    = "hangs at once"
	hangsOnListing = "hangs on listing"
)

// hangingServers never respond, except that hangsOnListing returns its adapters.
type hangingServers struct{ Servers }

func (hangingServers) Adapters(ctx context.Context, of directory.Server) ([]string, error) {
	if of.ID == hangsOnListing {
		return nil, nil
	}
	<-ctx.Done()
	return nil, ctx.Err()
}

func (hangingServers) List(ctx context.Context, _ directory.Server, _, _ string, _ int) (client.Page, error) {
	<-ctx.Done()
	return client.Page{}, ctx.Err()
}

// The Repairer sets a deadline on each request itself, and does not rely on the implementation of Servers for that.
func TestRepairer_Deadlines(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		for _, id := range []string{hangsAtOnce, hangsOnListing} {
			from := directory.Server{ID: id}
			began := time.Now()
			err := New(Options{Servers: hangingServers{}}).repairPool(ctx, directory.Repair{}, from)
			if took := time.Since(began); err == nil || took != client.DefaultDeadline {
				t.Errorf("%s: got %v after %v, want an error after %v", id, err, took, client.DefaultDeadline)
			}
		}
	})
}
