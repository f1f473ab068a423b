package e2e

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"
)

// The agent's budget, which BenchmarkAgent enforces.
const (
	agentMaxAddedLatency = 50 * time.Millisecond
	agentMaxIdleMiB      = 64
	agentMaxScanMiB      = 200
)

// BenchmarkAgent sends events and heartbeats through an agent while it scans -scan.files files, and while its scan
// hangs. Run it with -benchtime 1x on a quiet machine.
func BenchmarkAgent(b *testing.B) {
	b.Run("scan", func(b *testing.B) {
		r := Start(b, Options{Coordinator: true})
		dir := b.TempDir()
		writeChunkFiles(b, dir, 0, *scanFiles)
		agent := newAgentProcess(b, r.URL(""))
		agent.start()
		server := startDiskServer(b, agent.url, "", dir)
		started := time.Now()
		measureAgent(b, r, server, func() bool { return strings.Contains(agent.log(), "scanned") })
		b.ReportMetric(time.Since(started).Seconds(), "scan-s")
		if want := fmt.Sprint("added=", *scanFiles); !strings.Contains(agent.log(), want) {
			b.Errorf("the agent did not log %q", want)
		}
		agent.wantMemoryBelow(b, "VmHWM", "peak-MiB", agentMaxScanMiB)

		time.Sleep(5 * time.Second) // The agent is idle now.
		agent.wantMemoryBelow(b, "VmRSS", "idle-MiB", agentMaxIdleMiB)
	})

	b.Run("hang", func(b *testing.B) {
		r := Start(b, Options{Coordinator: true})
		dir := b.TempDir()
		// Every access to a FUSE mount without a daemon blocks, like one to a dead NFS server. Only the agent sees it.
		// The server's process is hidden, because the agent would otherwise scan the directory as the server sees it.
		deadMount := []string{"unshare", "--mount", "sh", "-c",
			`mount -t tmpfs hidden /proc/$PPID && exec 3<>/dev/fuse && ` +
				`mount -i -t fuse -o fd=3,rootmode=40000,user_id=0,group_id=0 dead "$0" && exec "$@"`, dir}
		if output, err := exec.Command(deadMount[0], append(deadMount[1:], "true")...).CombinedOutput(); err != nil {
			b.Skipf("cannot mount a FUSE file system: %v: %s", err, output)
		}
		agent := newAgentProcess(b, r.URL(""))
		agent.start(deadMount...)
		server := startDiskServer(b, agent.url, "", dir)
		measureAgent(b, r, server, func() bool { return agent.hasMetric("kvctrl_agent_failing_disks 1") == nil })
		agent.wantMemoryBelow(b, "VmHWM", "peak-MiB", agentMaxIdleMiB)
		started := time.Now()
		agent.stop()
		b.ReportMetric(time.Since(started).Seconds(), "shutdown-s")
	})
}

// measureAgent sends 50 events and heartbeats per second until done returns true. It then checks that no event is lost,
// and that the agent has added little latency. The agent acknowledges events itself, so all of their latency counts.
func measureAgent(b *testing.B, r *Replica, server *diskServer, done func() bool) {
	var events, heartbeats, directHeartbeats []time.Duration
	timed := func(samples *[]time.Duration, request func() error) {
		started := time.Now()
		if err := request(); err != nil {
			b.Fatal(err)
		}
		*samples = append(*samples, time.Since(started))
	}
	deadline := time.Now().Add(10 * time.Minute)
	for ticks := time.Tick(20 * time.Millisecond); len(events)%25 != 0 || !done(); <-ticks {
		if time.Now().After(deadline) {
			b.Fatal("timed out")
		}
		timed(&events, func() error {
			return server.sendEvent(fmt.Sprintf(`"event_type":"store","tier":"l1","backend":"dram","entries":`+
				`[{"key":{"chunk_hash_hex":"%064x","model_name":"m","kv_rank":16777472}}]`, len(events)))
		})
		timed(&heartbeats, func() error { return server.heartbeat(server.coordinator) })
		timed(&directHeartbeats, func() error { return server.heartbeat(r.URL("")) })
	}
	Eventually(b, formTimeout, "the delivery of all events", func() error {
		body, err := callWithKey(http.MethodGet, r.URL("/directory/stats"), "", "")
		if err == nil && !strings.Contains(body, fmt.Sprintf(`"l1_count":%d,`, len(events))) {
			err = errors.New(body)
		}
		return err
	})

	p99 := func(samples []time.Duration) time.Duration {
		slices.Sort(samples)
		return samples[len(samples)*99/100]
	}
	b.ReportMetric(float64(len(events)), "events")
	for name, added := range map[string]time.Duration{
		"event-p99-ms": p99(events), "heartbeat-added-p99-ms": p99(heartbeats) - p99(directHeartbeats),
	} {
		b.ReportMetric(added.Seconds()*1000, name)
		if added >= agentMaxAddedLatency {
			b.Errorf("%s is %s, want less than %s", name, added, agentMaxAddedLatency)
		}
	}
}

// wantMemoryBelow reports a field of the agent's /proc/PID/status, and fails if it reaches limitMiB.
func (a *agentProcess) wantMemoryBelow(b *testing.B, field, unit string, limitMiB float64) {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", a.proc.cmd.Process.Pid))
	if err != nil {
		b.Fatal(err)
	}
	kib, _ := strconv.ParseFloat(string(regexp.MustCompile(field + `:\s*(\d+)`).FindSubmatch(status)[1]), 64)
	b.ReportMetric(kib/1024, unit)
	if kib/1024 >= limitMiB {
		b.Errorf("%s is %.0f, want less than %.0f", unit, kib/1024, limitMiB)
	}
}
