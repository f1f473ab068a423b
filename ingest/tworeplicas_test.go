package ingest

import (
	"net"
	"strconv"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/registry"
)

// startCluster starts three servers with real sockets on a fakeCluster. Node 0 is the leader.
func startCluster(t *testing.T) (*fakeCluster, [3]*testServer) {
	c := newFakeCluster(t, 1, noFaults)
	var servers [3]*testServer
	c.elect(0)
	for id, n := range c.nodes {
		servers[id] = startServer(t, func(o *Options) {
			o.Submitter, o.State, o.Leader, o.LastSeenInterval = n, n, n, 20*time.Millisecond
		})
		n.server = servers[id].server
	}
	return c, servers
}

// worker returns this replica's view of an instance's worker.
func (n *fakeNode) worker(instance string) registry.WorkerInfo {
	w, _ := n.Registry().Worker(workerRef(instance))
	return w
}

// TestReplicas_WorkerUsesThreeReplicas tests that a worker can register at one replica, send events to another and
// heartbeats to the third, as it may behind a load balancer.
func TestReplicas_WorkerUsesThreeReplicas(t *testing.T) {
	c, servers := startCluster(t)
	servers[0].register("i")
	push, heartbeat := servers[1].dialPull(), servers[2].dialHeartbeat()
	for i := range int64(20) {
		seq := 5 * i
		key := lmcache.Key(seq)
		push.send(admitMsg("i", "LocalCPUBackend", seq, key, key+1, key+2, key+3, key+4))
		if resp, ok := heartbeat.call(heartbeatMsg("i")).(*lmcache.HeartbeatRetMsg); !ok || len(resp.Commands) != 0 {
			t.Fatalf("heartbeat response = %+v, want one without commands", resp)
		}
	}
	for _, n := range c.nodes {
		eventually(t, "its keys are on every replica", func() bool { return n.worker("i").Keys == 100 })
		w := n.worker("i")
		totals := n.Registry().Totals()
		if totals.Workers != 1 || w.Locations[0].Gaps != 0 || w.Locations[0].Lossy || w.SyncState != "none" {
			t.Errorf("replica %d: got %d workers and %+v, want one without gaps or syncs", n.id, totals.Workers, w)
		}
	}
	eventually(t, "both followers have forwarded their contacts", func() bool {
		return servers[0].server.Stats().LastSeenTaken >= 2 && servers[1].server.Stats().LastSeenSent >= 1 &&
			servers[2].server.Stats().LastSeenSent >= 1
	})
}

// TestReplicas_WorkerSwitchesReplica tests that events that are still queued at a worker's old replica are dropped once
// newer ones have been applied, and that a full sync repairs the loss.
func TestReplicas_WorkerSwitchesReplica(t *testing.T) {
	c, servers := startCluster(t)
	servers[2].register("i")
	const cpu = registry.CPULocation
	first := servers[1].dialPull()
	first.send(admitMsg("i", cpu, 0, 100, 101, 102))
	eventually(t, "three keys are indexed", func() bool { return c.nodes[0].worker("i").Keys == 3 })

	// The admit of key 7 is held at replica 1, and its evict overtakes it through replica 0.
	resume := c.nodes[1].hold()
	first.send(admitMsg("i", cpu, 3, 7, 103))
	eventually(t, "two more admits are queued", func() bool { return servers[1].server.Stats().Admits == 5 })
	evict := admitMsg("i", cpu, 5, 7)
	evict.Operations[0].Kind = lmcache.Evict
	servers[0].dialPull().send(evict, admitMsg("i", cpu, 6, 104))
	eventually(t, "the newer events are applied", func() bool {
		return len(c.nodes[2].Registry().Holders(104)) == 1
	})
	resume()
	eventually(t, "the late batch is in the log", func() bool { return servers[1].server.Stats().QueueBytes == 0 })
	w := c.nodes[2].worker("i")
	if n := len(c.nodes[2].Registry().Holders(7)); n != 0 || w.Keys != 4 || !w.Locations[0].Lossy {
		t.Fatalf("got %d holders of key 7 and worker %+v, want none, and 4 keys in a lossy stream", n, w)
	}

	// The sync is requested by replica 1, started at replica 2, and sent to replica 0.
	resp := servers[1].dialHeartbeat().call(heartbeatMsg("i")).(*lmcache.HeartbeatRetMsg)
	if len(resp.Commands) != 1 || *resp.Commands[0].Reason != registry.ReasonEventsLost {
		t.Fatalf("heartbeat commands = %+v, want full_sync for lost events", resp.Commands)
	}
	d, p := servers[2].dialReply(), servers[0].dialPull()
	start := &lmcache.FullSyncStartMsg{
		InstanceID: "i", WorkerID: 1, Location: cpu, SyncID: "s", TotalKeys: 5, BatchCount: 1,
	}
	if resp := d.call(start).(*lmcache.FullSyncStartRetMsg); !resp.Accepted {
		t.Fatalf("sync start = %+v, want it accepted", resp)
	}
	p.send(&lmcache.FullSyncBatchMsg{InstanceID: "i", WorkerID: 1, Location: cpu, SyncID: "s",
		Keys: []lmcache.Key{100, 101, 102, 103, 104}},
		&lmcache.FullSyncEndMsg{InstanceID: "i", WorkerID: 1, Location: cpu, SyncID: "s", ActualTotalKeys: 5},
		admitMsg("i", cpu, 7, 105))
	eventually(t, "the sync is complete", func() bool {
		status := &lmcache.FullSyncStatusMsg{InstanceID: "i", WorkerID: 1, SyncID: "s"}
		return d.call(status).(*lmcache.FullSyncStatusRetMsg).IsComplete
	})
	eventually(t, "the stream is repaired", func() bool {
		w := c.nodes[1].worker("i")
		return w.Keys == 6 && !w.Locations[0].Lossy
	})
}

// TestReplicas_SyncStatusFromAnotherReplica tests that batches that are queued at one replica are reported as missing
// by another, and that resending them still results in a single sync.
func TestReplicas_SyncStatusFromAnotherReplica(t *testing.T) {
	c, servers := startCluster(t)
	w := startSimWorker(t, servers[1].server.Ports(), func(o *simworker.Options) {
		// Events go to replica 1; requests and heartbeats go to replica 2.
		o.Reply = net.JoinHostPort("127.0.0.1", strconv.Itoa(servers[2].server.Ports().Reply))
		o.HeartbeatInterval = 30 * time.Millisecond
		o.Sync.BatchKeys, o.Sync.Polls = 100, 1000
	})
	state := func() registry.WorkerInfo {
		info, _ := c.nodes[2].Registry().Worker(registry.WorkerRef{Instance: "sim"})
		return info
	}
	w.StoreKeys(simworker.LocalCPU, sequentialKeys(300))
	eventually(t, "the keys are indexed", func() bool { return state().Keys == 300 })

	// Cause a gap, and delay the sync's start until replica 1 is set to hold its batches.
	allowSync := c.nodes[2].hold()
	w.LoseNext(1)
	w.StoreKeys(simworker.LocalCPU, []lmcache.Key{1001})
	mustFlush(t, w)
	w.StoreKeys(simworker.LocalCPU, []lmcache.Key{1002})
	eventually(t, "the gap is detected", func() bool { return c.nodes[2].Registry().Totals().WantedWorkers == 1 })
	resume := c.nodes[1].hold()
	allowSync()
	eventually(t, "its sync has begun", func() bool { return state().SyncState == "syncing" })
	// The worker has sent its events and two rounds of four batches.
	eventually(t, "batches are sent again", func() bool { return w.Stats().Sent.Messages > 2*4+3 })
	if n := c.nodes[2].Registry().Totals().MissingBatches; n != 4 {
		t.Errorf("got %d missing batches, want 4", n)
	}

	resume()
	eventually(t, "the sync is complete", func() bool {
		return w.Stats().SyncsGood == 1 && state().SyncState == "completed"
	})
	if info := state(); info.Keys != 302 || info.Locations[0].Lossy || w.Stats().Syncs != 1 {
		t.Errorf("got %+v after %d syncs, want 302 keys and no loss after 1", info, w.Stats().Syncs)
	}
}
