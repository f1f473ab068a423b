package members

import (
	"errors"
	"fmt"
	"net"
	"net/url"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
)

// This file chooses the advice for a replica that cannot form or join a cluster.

// adviceFollowRejection is the advice for a replica that the leader has refused. Each refusal names its own remedy.
const adviceFollowRejection = "resolve the conflict that the leader has named; this replica keeps trying"

// adviceCheckPeers is the advice for a replica that has found its cluster, but was not added to it.
const adviceCheckPeers = "check that the cluster has a leader, and that the leader and this replica can reach each " +
	"other's Raft addresses (--peer-addr)"

// The advice for the other reasons to wait.
const (
	adviceAwaitLeader  = "if this lasts, " + adviceCheckPeers
	adviceSameSettings = "if this lasts, check that all replicas have the same --join and --bootstrap-expect, and " +
		"can reach each other"
	adviceCheckRaftPorts = "check that the replicas can reach each other's Raft addresses (--peer-addr)"
	adviceCheckDisk      = "check that this replica can write to its data directory"
)

// ErrNeedsToken says that a replica in --join has rejected this one's credentials.
var ErrNeedsToken = errors.New("it requires a valid API token in --token-file")

// adviceAuthenticate names all settings at once, because a replica does not start with only some of them.
const adviceAuthenticate = "configure authentication as on the other replicas: --auth-file and --token-file, or " +
	"their API key, and either peer TLS (--peer-tls-cert, --peer-tls-key, --peer-tls-ca) or --trust-peer-network"

// adviceForTooFew returns the advice if fewer replicas were found than --bootstrap-expect requires.
func (d discovery) adviceForTooFew() string {
	if len(d.missing) == 0 {
		return "list all replicas in --join, or lower --bootstrap-expect to their number"
	}
	return "start the missing replicas; if they are running, check their URLs in --join, and that this replica can " +
		"reach their REST and Raft ports"
}

// advisedError is an error with a remedy. The status of a replica shows the remedy instead of its default advice.
type advisedError struct {
	error
	advice string
}

func (e advisedError) Unwrap() error  { return e.error }
func (e advisedError) Advice() string { return e.advice }

// areDifferentReplicas reports whether two responses with one node ID come from different replicas. Replicas on
// different machines can have the same loopback Raft address, so their URLs are compared too.
func areDifferentReplicas(a, b peer.Identity) bool { return a.PeerAddr != b.PeerAddr || a.URL != b.URL }

// duplicateError describes two replicas that have the same node ID.
func duplicateError(a, b peer.Identity) advisedError {
	return advisedError{
		error: fmt.Errorf("duplicate node id %q, at %s (Raft address %s) and at %s (Raft address %s)",
			a.NodeID, a.URL, a.PeerAddr, b.URL, b.PeerAddr),
		advice: "give each replica its own --node-id (KVCTRL_NODE_ID); a data directory keeps its first ID, so " +
			"empty that of the new replica whose ID you change",
	}
}

// isLocalOnly reports whether a replica was found at the REST URL of another machine, but has a Raft address that only
// that machine can reach. This is the state of a replica that was started with the default --peer-addr.
func isLocalOnly(restURL, peerAddr string) bool {
	u, err := url.Parse(restURL)
	return err == nil && !loopback.Is(u.Hostname()) && hasLoopbackHost(peerAddr)
}

func hasLoopbackHost(addr string) bool {
	host, _, err := net.SplitHostPort(addr)
	return err == nil && loopback.Is(host)
}

// localOnlyError describes a replica for which isLocalOnly is true.
func localOnlyError(restURL string, who peer.Identity) advisedError {
	u, _ := url.Parse(restURL)
	_, port, _ := net.SplitHostPort(who.PeerAddr)
	addr := net.JoinHostPort(u.Hostname(), port)
	return advisedError{
		error: fmt.Errorf("the replica at %s has the Raft address %s, which only its own machine can reach",
			restURL, who.PeerAddr),
		advice: fmt.Sprintf("restart that replica with a reachable address, such as --peer-addr %s "+
			"(KVCTRL_PEER_ADDR=%[1]s); it keeps its data, and this replica keeps trying", addr),
	}
}

// explainFailedJoin returns the reason why a join request to a cluster has failed with err. A loopback address counts
// as the cause only after a failure, because replicas on one machine may use it.
func explainFailedJoin(d discovery, self peer.Identity, cluster string, err error) advisedError {
	if d.localOnly != nil {
		return *d.localOnly
	}
	reason := advisedError{fmt.Errorf("trying to join cluster %q: %w", cluster, err), adviceCheckPeers}
	if errors.Is(err, peer.ErrConflict) {
		reason.advice = adviceFollowRejection
		return reason
	}
	for _, member := range d.members {
		if hasLoopbackHost(self.PeerAddr) && !hasLoopbackHost(member.PeerAddr) {
			reason.advice = "restart this replica with a --peer-addr (KVCTRL_PEER_ADDR) that the other machines can " +
				"reach, instead of " + self.PeerAddr
		}
	}
	return reason
}
