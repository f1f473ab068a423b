package simserver

import (
	"fmt"
	"strings"
	"testing"
	"time"
)

func pollForPeers(_ int, o *Options) { o.PeerDiscovery = 5 * time.Second }

func (f *virtualFleet) withdraw(s *Server) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.withdrawn = s.ID()
}

func TestStoppedPeer_BlocksThePrefetchThreadUntilItIsDropped(t *testing.T) {
	withFleet(t, pollForPeers, func(f *virtualFleet, a, b *Server) {
		cached := sequence(0, 8)
		a.Store(cached)
		time.Sleep(6 * time.Second)
		f.withdraw(b)
		f.want("kill", b.Kill(), nil)

		f.want("stall of a hit", a.Lookup(cached).Stall, time.Duration(0))
		f.want("stall of the first miss", a.Lookup(sequence(100, 4)).Stall, 3*time.Second)
		f.want("stall of the second miss", a.Lookup(sequence(200, 4)).Stall, 6*time.Second)
		f.want("stall of a hit behind them", a.Lookup(cached).Stall, 6*time.Second)
		poll := f.prefetch(a, "sim", cached)
		time.Sleep(5 * time.Second)
		f.want("prefetch behind them", poll(), "pending")
		time.Sleep(time.Second)
		f.want("prefetch after the timeouts", poll(), "2/2")

		time.Sleep(12 * time.Second) // past the polls at 10, 15 and 20 s
		f.wantStatus(a, map[string]string{"p2p_peers": "[mp-1]"})
		time.Sleep(2 * time.Second)
		f.wantStatus(a, map[string]string{"p2p_peers": "[]"})
		f.want("stall after the fourth poll", a.Lookup(sequence(300, 4)).Stall, time.Duration(0))
		f.want("timeouts", a.Stats().PeerTimeouts, 2)
	})
}

func TestPeerWithoutMQPort_ServesUntilItIsDroppedAndKeepsItsOwnPeers(t *testing.T) {
	withFleet(t, pollForPeers, func(f *virtualFleet, a, b *Server) {
		b.Store(sequence(0, 8))
		b.Store(sequence(100, 8))
		time.Sleep(6 * time.Second)
		f.withdraw(b)
		time.Sleep(15 * time.Second)
		f.want("prefetch after three polls", f.prefetch(a, "sim", sequence(0, 8))(), "2/2")
		time.Sleep(5 * time.Second)
		f.want("prefetch after four polls", f.prefetch(a, "sim", sequence(100, 8))(), "0/2")
		f.wantStatus(b, map[string]string{"p2p_state": "registered", "p2p_peers": "[mp-0]"})
	})
}

func TestLoadTimeout_FailsTransfersThatShareALinkAndDoesNotCancelThem(t *testing.T) {
	withFleet(t, func(_ int, o *Options) { o.Link = 10 }, func(f *virtualFleet, a, b *Server) {
		first, second := sequence(0, 8), sequence(100, 8) // 20 s each, if it had the link alone
		a.Store(first)
		a.Store(second)
		polls := []func() string{f.prefetch(b, "sim", first), f.prefetch(b, "sim", second)}
		time.Sleep(30 * time.Second)
		f.want("concurrent prefetches", polls[0]()+" "+polls[1](), "0/2 0/2")
		f.want("timeouts", b.Stats().LoadTimeouts, 2)

		// The abandoned transfers have 50 bytes left each, which delays the retry by 10 s.
		poll := f.prefetch(b, "sim", first[:4])
		time.Sleep(19 * time.Second)
		f.want("retry after 19 s", poll(), "pending")
		time.Sleep(2 * time.Second)
		f.want("retry after 21 s", poll(), "1/1")
	})
}

func TestLazyL1_EvictsAtTheWatermarkOfItsCurrentSize(t *testing.T) {
	configure := func(_ int, o *Options) {
		o.Capacity = 100
		o.InitialCapacity = 10
		o.Growth = 1
	}
	withFleet(t, configure, func(f *virtualFleet, a, _ *Server) {
		f.wantStatus(a, map[string]string{
			"storage_manager.l1_manager.memory_total_bytes":      "1000",
			"storage_manager.l1_manager.memory_configured_bytes": "10000",
		})
		f.want("tokens stored beyond the current size", a.Store(sequence(0, 44)), 0)
		a.Store(sequence(0, 40))
		time.Sleep(time.Second)
		f.want("evicted objects", a.Stats().Evicted, 2)
		time.Sleep(time.Hour)
		f.wantStatus(a, map[string]string{"storage_manager.l1_manager.memory_total_bytes": "10000"})
	})
}

func TestDisconnectedEngine_BlocksPrefetchesButNotPeers(t *testing.T) {
	withFleet(t, nil, func(f *virtualFleet, a, b *Server) {
		prompt := sequence(0, 8)
		a.Store(prompt)
		a.Engine("sim").Disconnect()
		f.wantStatus(a, map[string]string{"registered_gpu_ids": "[]", "cache_context_meta": "map[]"})
		response := f.call(a, "POST", "/cache/prefetches",
			map[string]any{"model_name": "sim", "world_size": 1, "token_ids": prompt})
		f.want("rejected", strings.HasPrefix(fmt.Sprint(response["detail"]), "no layout registered"), true)
		f.want("prefetch by a peer", f.prefetch(b, "sim", prompt)(), "2/2")
		a.Engine("sim").Connect()
		f.want("prefetch with the engine", f.prefetch(a, "sim", prompt)(), "2/2")
	})
}

func TestRecurrentModel_AccessesStateThatWasNeverStored(t *testing.T) {
	withFleet(t, func(_ int, o *Options) { o.RecurrentModels = []string{"sim"} }, func(f *virtualFleet, a, b *Server) {
		prompt := sequence(0, 12)
		a.Serve(prompt)
		f.wantEvents(a, "store l1 4, access l1 6")
		f.want("usable tokens of the prompt", a.Holds(prompt), 12)
		f.want("usable tokens of a prefix without state", a.Holds(prompt[:8]), 0)
		f.want("hit tokens of a continuation", a.Lookup(sequence(0, 20)).HitTokens, 12)
		f.want("prefetch", f.prefetch(b, "sim", prompt)(), "0/6")
	})
}
