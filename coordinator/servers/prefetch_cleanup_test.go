package servers

import (
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/registry"
)

// jobsToServer1 starts each kind of job, so that it copies prompt 1 from server 0 to server 1.
var jobsToServer1 = map[string]struct {
	start func(f *jobFleet) string
	want  string
}{
	"drain":   {func(f *jobFleet) string { return f.drain(0) }, "done, copied 400, saved 1.00"},
	"warm-up": {func(f *jobFleet) string { return f.warm(1) }, "done, copied 400"},
	"move":    {func(f *jobFleet) string { return f.move(0, 1, testPrompt(1)) }, "done, deleted 4, skipped 0"},
}

func TestJob_CleansUpAbandonedPrefetches(t *testing.T) {
	for name, job := range jobsToServer1 {
		t.Run(name, func(t *testing.T) {
			withJobFleet(t, 2, nil, func(f *jobFleet) {
				f.onServer(0).store(onePrompt(1))
				f.sim.Server(1).HangPrefetches(true)
				f.Await(job.start(f))
				f.sim.Server(1).HangPrefetches(false)
				f.wantPrefetchRecords(2*time.Minute, 0)
			})
		})
	}
}

// wantPrefetchRecords checks how many records the servers keep after some time.
func (f *jobFleet) wantPrefetchRecords(after time.Duration, want int) {
	f.t.Helper()
	time.Sleep(after)
	if got := int(f.sim.Stats().OpenPrefetchJobs); got != want {
		f.t.Errorf("after %v: the servers keep %d prefetch records, want %d", after, got, want)
	}
}

func TestJob_CleansUpThePrefetchesOfAnEarlierTerm(t *testing.T) {
	for name, job := range jobsToServer1 {
		t.Run(name, func(t *testing.T) {
			withJobFleet(t, 2, nil, func(f *jobFleet) {
				f.onServer(0).store(onePrompt(1))
				f.sim.Server(1).HangPrefetches(true)
				id := job.start(f)
				for f.sim.Stats().OpenPrefetchJobs == 0 {
					time.Sleep(100 * time.Millisecond)
				}
				time.Sleep(time.Second)
				f.elect()
				f.sim.Server(1).HangPrefetches(false)
				f.Await(id)
				f.wantPrefetchRecords(client.ResultTTL+time.Minute, 0)
			})
		})
	}
}

// A client has ten minutes to ask for the result, and each poll extends that.
func TestPrefetch_IsCleanedUpOnceItsClientStopsPolling(t *testing.T) {
	withJobFleet(t, 1, nil, func(f *jobFleet) {
		f.onServer(0).store(onePrompt(1))
		server := f.opts.Directory.State().Servers[0]
		prompt := f.newMove("", 0, 0, testPrompt(1)).Prompt
		f.sim.Server(0).HangPrefetches(true)
		submitted, err := f.Prefetch(f.t.Context(),
			Request{EventID: "p", Kind: registry.CommandPrefetch, Server: server.ID, Prompt: prompt})
		if err != nil {
			t.Fatal(err)
		}
		time.Sleep(client.ResultTTL / 2)
		if _, ended := client.Poll(f.t.Context(), f.opts.Client, server, submitted.ID); ended {
			t.Fatal("the prefetch has ended, want it to hang")
		}
		f.sim.Server(0).HangPrefetches(false)
		f.wantPrefetchRecords(client.ResultTTL-time.Minute, 1)
		f.wantPrefetchRecords(2*time.Minute, 0)
	})
}

// A replica stops waiting for a slow command, so the cleanup must not depend on the caller.
func TestPrefetch_UnpolledIsCleanedUpAtOnce(t *testing.T) {
	withJobFleet(t, 1, nil, func(f *jobFleet) {
		f.onServer(0).store(onePrompt(1))
		m := f.newMove("", 0, 0, testPrompt(1))
		request := Request{EventID: "p", Kind: registry.CommandPrefetch, Server: m.To, Prompt: m.Prompt, Unpolled: true}
		if submitted, err := f.Prefetch(f.t.Context(), request); err != nil || submitted.ID == "" {
			t.Fatalf("got %+v and the error %v, want a request ID", submitted, err)
		}
		f.wantPrefetchRecords(2*client.CleanupInterval, 0)
	})
}

func TestProbeL1_IsCleanedUpAfterItsTimeout(t *testing.T) {
	withJobFleet(t, 1, nil, func(f *jobFleet) {
		f.onServer(0).store(onePrompt(1))
		f.sim.Server(0).HangPrefetches(true)
		server := f.opts.Directory.State().Servers[0]
		prompt := f.newMove("", 0, 0, testPrompt(1)).Prompt
		if _, err := f.opts.Client.ProbeL1(f.t.Context(), server, prompt); err == nil {
			t.Fatal("the probe has succeeded, want a timeout")
		}
		f.sim.Server(0).HangPrefetches(false)
		f.wantPrefetchRecords(2*client.CleanupInterval, 0)
	})
}
