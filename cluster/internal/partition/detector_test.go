package partition

import (
	"context"
	"net"
	"os"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
)

// fakeCluster is a follower in a cluster whose other members have fixed statuses.
type fakeCluster struct {
	peers   []Peer
	quorum  int
	onProbe func()
}

func (*fakeCluster) IsLeader() bool { return false }

func (c *fakeCluster) ProbePeers(context.Context) ([]Peer, int) {
	if c.onProbe != nil {
		c.onProbe()
	}
	return c.peers, c.quorum
}

// voters returns a cluster whose other voters are named a, b, c and so on.
func voters(statuses ...PeerStatus) *fakeCluster {
	c := &fakeCluster{quorum: (len(statuses)+1)/2 + 1}
	for i, status := range statuses {
		id := string(rune('a' + i))
		c.peers = append(c.peers, Peer{ID: id, Addr: id + ":9400", Voter: true, Status: status})
	}
	return c
}

// fakeDNS resolves the name "ready" to ready, and any other name to itself.
type fakeDNS struct {
	ready []string
	down  bool
}

func (d *fakeDNS) LookupHost(_ context.Context, host string) ([]string, error) {
	switch {
	case d.down:
		return nil, &net.DNSError{IsTimeout: true}
	case host != "ready":
		return []string{host}, nil
	case len(d.ready) == 0:
		return nil, &net.DNSError{IsNotFound: true}
	}
	return d.ready, nil
}

func newDetector(c *fakeCluster, dns *fakeDNS) *Detector {
	config := Config{Cluster: c, GracePeriod: 5 * time.Second, Logger: hclog.NewNullLogger()}
	if dns != nil {
		config.ReadyDNS = ReadyDNS{Name: "ready", Resolver: dns}
	}
	return NewDetector(config)
}

// TestClassify_AppliesTheFirstMatchingRule tests that a replica without a leader counts as partitioned only if its
// peers have, or could have, a leader without it.
func TestClassify_AppliesTheFirstMatchingRule(t *testing.T) {
	const lost, stopped = HostUnreachable, NotResponding
	withNonVoter := voters(lost, stopped)
	withNonVoter.peers = append(withNonVoter.peers, Peer{ID: "edge", Status: lost})
	for _, tt := range []struct {
		name    string
		cluster *fakeCluster
		dns     *fakeDNS
		want    State
	}{
		{"not in a cluster yet", &fakeCluster{}, nil, Leaderless},
		{"a peer has a leader", voters(lost, HasLeader), nil, Partitioned},
		{"a peer has a leader although DNS lists nobody", voters(lost, HasLeader), &fakeDNS{}, Partitioned},
		{"a majority has no leader", voters(lost, HasNoLeader), nil, Leaderless},
		{"the other of two voters is lost", voters(lost), nil, Leaderless},
		{"both peers are stopped", voters(stopped, stopped), nil, Leaderless},
		{"one peer is stopped and one is lost", voters(stopped, lost), nil, Leaderless},
		{"non-voters cannot elect a leader", withNonVoter, nil, Leaderless},
		{"both peers are unreachable", voters(lost, lost), nil, Partitioned},
		{"three of five are unreachable", voters(HasNoLeader, lost, lost, lost), nil, Partitioned},
		{"DNS lists both peers", voters(stopped, stopped), &fakeDNS{ready: []string{"a", "b"}}, Partitioned},
		{"DNS lists one peer and this replica", voters(lost, lost), &fakeDNS{ready: []string{"a", "self"}}, Leaderless},
		{"DNS lists nobody", voters(lost, lost), &fakeDNS{}, Leaderless},
		{"DNS and both peers are unreachable", voters(lost, lost), &fakeDNS{down: true}, Partitioned},
		{"DNS is unreachable and both peers are stopped", voters(stopped, stopped), &fakeDNS{down: true}, Leaderless},
	} {
		if got, reason := newDetector(tt.cluster, tt.dns).classify(t.Context()); got != tt.want {
			t.Errorf("%s: got %v (%s), want %v", tt.name, got, reason, tt.want)
		}
	}
}

// TestClassify_MutuallyIsolatedReplicasStayReadyOnceNoneWas tests that once DNS has listed no ready replica, the outage
// counts as a lost quorum until the next contact with a leader.
func TestClassify_MutuallyIsolatedReplicasStayReadyOnceNoneWas(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dns := &fakeDNS{}
		d := newDetector(voters(HostUnreachable, HostUnreachable), dns)
		d.classify(t.Context())
		dns.ready = []string{"a", "b"} // The peers have drawn the same conclusion.
		if got, _ := d.classify(t.Context()); got != Leaderless {
			t.Errorf("without contact with a leader: got %v, want %v", got, Leaderless)
		}
		time.Sleep(24 * time.Hour)
		if got, _ := d.classify(t.Context()); got != Leaderless {
			t.Errorf("a day later: got %v, want %v", got, Leaderless)
		}
		d.RecordLeaderContact()
		if got, _ := d.classify(t.Context()); got != Partitioned {
			t.Errorf("in the next outage: got %v, want %v", got, Partitioned)
		}
	})
}

// TestHasRecentContact_EndsBeforeTheGracePeriod tests that a replica stops claiming to have a leader before its peers
// start to probe it.
func TestHasRecentContact_EndsBeforeTheGracePeriod(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDetector(voters(HasNoLeader, HasNoLeader), nil)
		if d.HasRecentContact() {
			t.Error("after the start: got recent contact, want none")
		}
		d.RecordLeaderContact()
		if !d.HasRecentContact() {
			t.Error("after contact with the leader: got no recent contact, want it")
		}
		time.Sleep(d.config.GracePeriod - checkInterval)
		if d.HasRecentContact() {
			t.Error("shortly before the peers probe this replica: got recent contact, want none")
		}
	})
}

// TestRun_LeaderContactDuringAProbeDiscardsItsResult tests that an outdated probe does not mark a reconnected replica
// as partitioned.
func TestRun_LeaderContactDuringAProbeDiscardsItsResult(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := voters(HasLeader, HasLeader)
		d := newDetector(c, nil)
		c.onProbe = func() { time.AfterFunc(checkInterval/2, d.RecordLeaderContact) }
		ctx, cancel := context.WithCancel(t.Context())
		var running sync.WaitGroup
		running.Go(func() { d.Run(ctx) })
		defer running.Wait()
		defer cancel()
		for range 200 {
			time.Sleep(100 * time.Millisecond)
			if got := d.State(); got != Connected {
				t.Fatalf("got %v, want %v", got, Connected)
			}
		}
	})
}

// TestStatusAfterDial_OnlySilenceMeansUnreachable tests that a host counts as unreachable after a timeout or a routing
// error, but not after a refusal or an unknown name.
func TestStatusAfterDial_OnlySilenceMeansUnreachable(t *testing.T) {
	for err, want := range map[error]PeerStatus{
		nil:                                       NotResponding,
		&net.OpError{Err: syscall.ECONNREFUSED}:   NotResponding,
		&net.DNSError{IsNotFound: true}:           NotResponding,
		&net.DNSError{IsTimeout: true}:            HostUnreachable,
		&net.OpError{Err: syscall.EHOSTUNREACH}:   HostUnreachable,
		&net.OpError{Err: os.ErrDeadlineExceeded}: HostUnreachable,
	} {
		if got := StatusAfterDial(err); got != want {
			t.Errorf("%v: got status %d, want %d", err, got, want)
		}
	}
}
