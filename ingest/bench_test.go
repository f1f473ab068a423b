package ingest

import (
	"testing"
	"time"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
)

// BenchmarkPull_Operations measures the throughput from one PULL socket to the state machine, with an in-memory log.
// One iteration is one operation.
func BenchmarkPull_Operations(b *testing.B) {
	log := memlog.New()
	s := New(Options{Submitter: log, State: log, Session: newSession(), Host: "127.0.0.1", PullPorts: []int{AnyPort},
		ReplyPort: AnyPort, PeerResponds: probeAlwaysSucceeds})
	if err := s.Open(); err != nil {
		b.Fatal(err)
	}
	served := make(chan error, 1)
	go func() { served <- s.Serve(b.Context()) }()
	defer func() { // Close ends Serve
		if err := s.Close(); err != nil {
			b.Error(err)
		}
		<-served
	}()
	sock, err := zmq.NewSocket(zmq.PUSH)
	if err != nil {
		b.Fatal(err)
	}
	defer sock.Close()
	if err := sock.Connect(endpoint(s.Ports().Pull[0])); err != nil {
		b.Fatal(err)
	}
	send := func(parts [][]byte) {
		if _, err := sock.SendMessage(parts); err != nil {
			b.Fatal(err)
		}
	}
	send([][]byte{lmcache.Append(nil, registerMsg("i"))})

	const opsPerPart, partsPerMessage = 50, 20
	var messages [][][]byte
	for seq := int64(0); seq < int64(b.N); {
		var parts [][]byte
		for range partsPerMessage {
			keys := make([]lmcache.Key, opsPerPart)
			for k := range keys {
				keys[k] = spreadKey(uint64(seq+int64(k)) % (1 << 20))
			}
			parts = append(parts, lmcache.Append(nil, admitMsg("i", "L", seq, keys...)))
			seq += opsPerPart
		}
		messages = append(messages, parts)
	}
	want := int64(len(messages) * opsPerPart * partsPerMessage)
	applied := func() int64 {
		w, _ := log.Registry().Worker(workerRef("i"))
		if len(w.Locations) == 0 {
			return 0
		}
		return w.Locations[0].NextSeq
	}
	poll := time.NewTicker(time.Millisecond)
	defer poll.Stop()
	b.ResetTimer()
	for _, m := range messages {
		send(m)
	}
	for applied() < want {
		<-poll.C
	}
	b.StopTimer()
	st := s.Stats()
	b.ReportMetric(float64(want)/b.Elapsed().Seconds()/1e6, "Mops/s")
	b.ReportMetric(st.BatchBytes.Sum/float64(want), "logB/op")
	b.ReportMetric(float64(want)/float64(st.BatchBytes.Count), "ops/entry")
}

// BenchmarkRouter_P2PLookup measures the round trip of a peer lookup of 100 hashes over one
// connection; all of them are held.
func BenchmarkRouter_P2PLookup(b *testing.B) {
	log := memlog.New()
	s := New(Options{Submitter: log, State: log, Session: newSession(), Host: "127.0.0.1", PullPorts: []int{AnyPort},
		ReplyPort: AnyPort, PeerResponds: probeAlwaysSucceeds})
	if err := s.Open(); err != nil {
		b.Fatal(err)
	}
	served := make(chan error, 1)
	go func() { served <- s.Serve(b.Context()) }()
	defer func() {
		if err := s.Close(); err != nil {
			b.Error(err)
		}
		<-served
	}()
	sock, err := zmq.NewSocket(zmq.DEALER)
	if err != nil {
		b.Fatal(err)
	}
	defer sock.Close()
	if err := sock.Connect(endpoint(s.Ports().Reply)); err != nil {
		b.Fatal(err)
	}
	call := func(frame []byte) {
		if _, err := sock.SendMessage("", frame); err != nil {
			b.Fatal(err)
		}
		if _, err := sock.RecvMessageBytes(0); err != nil {
			b.Fatal(err)
		}
	}
	call(lmcache.Append(nil, registerMsg("i")))
	keys := make([]lmcache.Key, 100)
	for i := range keys {
		keys[i] = spreadKey(uint64(i + 1))
	}
	p := &puller{s: s, name: "benchmark"}
	p.handleMessage(lmcache.Append(nil, admitMsg("i", "L", 0, keys...)), origin{})
	request := lmcache.Append(nil, &lmcache.BatchedP2PLookupMsg{Hashes: keys, InstanceID: "j"})
	poll := time.NewTicker(time.Millisecond)
	defer poll.Stop()
	for log.Registry().Totals().Keys < 100 {
		<-poll.C
	}
	for b.Loop() {
		call(request)
	}
}
