package repair

import (
	"context"
	"encoding/binary"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/registry"
)

// process is one process of the MP server "mp-1".
type process struct {
	leader           *leader
	incarnation, seq int64
	clockSkew        time.Duration
}

// report commits the process's next batch, which stores one chunk unless edit changes it.
func (p *process) report(edit ...func(*directory.Batch)) directory.Verdict {
	p.seq++
	b := directory.Batch{
		Instance: "mp-1", Incarnation: p.incarnation, Tier: chunks.L1, Backend: "dram",
		Seq: p.seq, Type: directory.Store, Sent: registry.Micros(time.Now().Add(p.clockSkew).UnixMicro()),
		Families: []chunks.Family{{Model: "m", Ranks: chunks.KVRank(1, 0), Width: 4}},
		Runs:     []chunks.Run{{Ranks: 1, Size: 1, Hashes: binary.BigEndian.AppendUint32(nil, uint32(p.seq))}},
	}
	for _, change := range edit {
		change(&b)
	}
	l := p.leader
	entry := mpfsm.EncodeReportsAt(l.dir, time.Now(), []directory.Batch{b})
	verdicts, err := mpfsm.DecodeVerdicts(l.log.Commit(l.t, entry))
	if err != nil {
		l.t.Fatal(err)
	}
	return verdicts[0]
}

// withRegisteredServer runs a test with a leader and a registration of "mp-1".
func withRegisteredServer(t *testing.T, test func(t *testing.T, l *leader)) {
	synctest.Test(t, func(t *testing.T) {
		l := newLeader(t, emptyStores{})
		l.commit(mpfsm.EncodeRegister(directory.Registration{ID: "mp-1", RegistrationID: 1}, 0))
		l.lead()
		synctest.Wait()
		test(t, l)
	})
}

func TestAdoption_TheProcessThatKeepsReportingGetsTheStreamBack(t *testing.T) {
	for _, skew := range []time.Duration{-24 * time.Hour, -10 * time.Second, 0, time.Hour} {
		withRegisteredServer(t, func(t *testing.T, l *leader) {
			running := &process{leader: l, incarnation: 1000, clockSkew: skew}
			ended := &process{leader: l, incarnation: 4600, clockSkew: time.Hour}
			running.report()
			ended.report()
			rejected := 0
			for running.report() == directory.Stale && rejected < 60 {
				rejected++
				time.Sleep(time.Second)
			}
			if rejected > 13 {
				t.Fatalf("skew %v: got %d rejected reports at one per second, want at most 13", skew, rejected)
			}
			if got := ended.report(); got != directory.Stale {
				t.Errorf("skew %v: another delayed report: got verdict %d, want Stale", skew, got)
			}
			if stream, _ := l.dir.StreamState("mp-1"); !stream.Gap {
				t.Errorf("skew %v: got no gap, want one for the rejected reports", skew)
			}
		})
	}
}

func TestAdoption_DelayedReportsDoNotTakeTheStream(t *testing.T) {
	for name, disturb := range map[string]func(running, ended *process){
		"a burst": func(_, ended *process) {
			for range 100 {
				ended.report()
			}
		},
		"two bursts": func(_, ended *process) {
			for range 2 {
				ended.report()
				ended.report()
				time.Sleep(15 * time.Second)
			}
		},
		"retries of one batch": func(_, ended *process) {
			for range 30 {
				ended.seq = 5
				ended.report()
				time.Sleep(time.Second)
			}
		},
		"a relay's backlog": func(_, ended *process) {
			for range 30 {
				ended.clockSkew += time.Minute
				ended.report()
				time.Sleep(time.Second)
			}
		},
		"both processes report": func(running, ended *process) {
			for range 30 {
				running.report()
				ended.report()
				time.Sleep(time.Second)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			withRegisteredServer(t, func(t *testing.T, l *leader) {
				running := &process{leader: l, incarnation: 1000, clockSkew: -10 * time.Second}
				running.report()
				disturb(running, &process{leader: l, incarnation: 999})
				time.Sleep(time.Minute)
				if got := l.dir.Chunks().L1Keys("mp-1"); l.dir.Incarnation("mp-1") != 1000 || got != running.seq {
					t.Errorf("got incarnation %d with %d keys, want 1000 with %d",
						l.dir.Incarnation("mp-1"), got, running.seq)
				}
			})
		})
	}
}

// serverClock is an MP server whose status reports only its time, which is skew ahead of the replica's time.
type serverClock struct {
	L1Servers
	skew time.Duration
}

func (s serverClock) CountL1(context.Context, directory.Server) (plan.L1Census, error) {
	return plan.L1Census{ServerTime: time.Now().Add(s.skew)}, nil
}

func (serverClock) ReadL1Counters(context.Context, directory.Server, string) (plan.L1Counters, error) {
	return plan.L1Counters{}, nil
}

func TestAdoption_ReportsThatAreOldByTheServersClockDoNotTakeTheStream(t *testing.T) {
	const serverSkew = -time.Hour
	for reportAge, wantIncarnation := range map[time.Duration]int64{0: 999, time.Minute: 1000} {
		synctest.Test(t, func(t *testing.T) {
			l := newLeader(t, emptyStores{})
			l.repairer.opts.L1Servers = serverClock{skew: serverSkew}
			l.commit(mpfsm.EncodeRegister(directory.Registration{ID: "mp-1", RegistrationID: 1}, 0))
			l.lead()
			synctest.Wait()

			idle := &process{leader: l, incarnation: 1000, clockSkew: serverSkew}
			idle.report()
			other := &process{leader: l, incarnation: 999, clockSkew: serverSkew - reportAge}
			for range 30 {
				other.report()
				time.Sleep(time.Second)
			}
			if got := l.dir.Incarnation("mp-1"); got != wantIncarnation {
				t.Errorf("reports that are %v old: got incarnation %d, want %d", reportAge, got, wantIncarnation)
			}
		})
	}
}

func TestAdoption_ProgressReplacesAMissingDeclaration(t *testing.T) {
	withRegisteredServer(t, func(t *testing.T, l *leader) {
		p := &process{leader: l, incarnation: 1000}
		p.report(func(b *directory.Batch) {
			b.Type = directory.Config
			b.Revision = 1
		})
		l.commit(mpfsm.EncodeRegister(directory.Registration{ID: "mp-1", RegistrationID: 2}, 0))
		p.report()
		if !l.dir.AwaitsReport("mp-1") {
			t.Fatal("a batch that may be older than the registration counted as a report of the registered process")
		}
		for range 12 {
			time.Sleep(time.Second)
			p.report()
		}
		if l.dir.AwaitsReport("mp-1") {
			t.Error("the server still counts as unheard after 12 s of reports")
		}
	})
}
