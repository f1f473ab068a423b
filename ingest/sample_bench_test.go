package ingest

import (
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/ingest/reports"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
)

// BenchmarkPull_Samples reports the CPU time of ingesting events with samples, divided by that without. It has no
// sockets, disk or followers, which would lower the ratio.
//
// An engine that computes 10,000 tokens a second sends 80 events for each rank and tier, and samples one chunk. Here,
// it has one rank and one tier, and another engine holds every other sampled chunk.
func BenchmarkPull_Samples(b *testing.B) {
	const opsPerMessage, messagesPerSample, messagesPerRound, heldKeys = 20, 4, 200, 1 << 18
	log := memlog.New()
	collector := reports.New(reports.Options{Registry: log.Registry, IsCurrent: func() bool { return true }})
	s := New(Options{Submitter: log, State: log, Session: newSession(), Host: "127.0.0.1", PullPorts: []int{AnyPort},
		ReplyPort: AnyPort, PeerResponds: probeAlwaysSucceeds, OnSample: collector.ReceiveSample})
	testutil.Must(b, s.Open())
	served := make(chan error, 1)
	go func() { served <- s.Serve(b.Context()) }()
	defer func() {
		testutil.Must(b, s.Close())
		<-served
	}()

	p := &puller{s: s, name: "benchmark"}
	sent := map[string]int64{}
	// ingest returns the CPU time of a round.
	ingest := func(instance string, withSamples bool) time.Duration {
		var frames [][]byte
		for i := range messagesPerRound {
			m := &lmcache.BatchedKVOperationMsg{InstanceID: instance, WorkerID: workerRef(instance).Worker,
				Location: "L"}
			for range opsPerMessage / 2 {
				seq := sent[instance]
				key := uint64(seq / 2)
				if instance == "holder" {
					key *= 2
				}
				m.Operations = append(m.Operations,
					lmcache.KVOp{Kind: lmcache.Admit, Key: spreadKey(key % heldKeys), Seq: seq},
					lmcache.KVOp{Kind: lmcache.Evict, Key: spreadKey((key + heldKeys/2 + 1) % heldKeys), Seq: seq + 1})
				sent[instance] += 2
			}
			if withSamples && i%messagesPerSample == 0 {
				admitted := m.Operations[i/messagesPerSample%2*2]
				m.Sample = pluginwire.SampledChunk{Key: uint64(admitted.Key), Tokens: 256}.String()
			}
			frames = append(frames, lmcache.Append(nil, m))
		}
		began := cpuTime(b)
		for _, frame := range frames {
			p.handleMessage(frame, origin{})
		}
		for {
			if w, _ := log.Registry().Worker(workerRef(instance)); len(w.Locations) > 0 &&
				w.Locations[0].NextSeq == sent[instance] {
				return cpuTime(b) - began
			}
			time.Sleep(time.Millisecond)
		}
	}
	for _, instance := range []string{"holder", "i"} {
		p.handleMessage(lmcache.Append(nil, registerMsg(instance)), origin{})
		for sent[instance] < 2*heldKeys {
			ingest(instance, false)
		}
		collector.Receive(workerRef(instance), pluginwire.Report{Kind: "model", Usage: &pluginwire.Usage{}})
	}
	var ratios []float64
	for b.Loop() {
		without, with := ingest("i", false), ingest("i", true)
		with, without = with+ingest("i", true), without+ingest("i", false)
		ratios = append(ratios, float64(with)/float64(without))
	}
	slices.Sort(ratios)
	b.ReportMetric(ratios[len(ratios)/2], "cpu-ratio")
}

func cpuTime(b *testing.B) time.Duration {
	var usage syscall.Rusage
	testutil.Must(b, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}
