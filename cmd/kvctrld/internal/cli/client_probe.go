package cli

import (
	"cmp"
	"context"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/order"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// Before its first request, a client command probes every address in --addr with GET /admin/status. This file runs the
// probes, ranks the replicas, and explains failed probes.

// probeTimeout is how long to wait for the first response to the status probe.
const probeTimeout = 10 * time.Second

// probeGrace is how long to wait for the remaining addresses once a replica has reported a leader. Tests raise it.
var probeGrace = time.Second

// errStarting is the probe error for a replica that is opening its log or waiting for its peers.
var errStarting = errors.New("the replica is starting or has not joined a cluster yet")

// probeResult is the outcome of GET /admin/status at one address.
type probeResult struct {
	addr           string // base URL that was probed
	replica.Status        // decoded response; zero if there was no successful response
	raw            []byte // response body, for --json
	err            error  // nil if the probe succeeded
}

// probe requests GET /admin/status from one address. It waits for at most probeTimeout, even if the client's timeout is
// longer.
func (c restClient) probe(ctx context.Context, addr string) probeResult {
	c.idleTimeout = min(probeTimeout, c.idleTimeout) // c is a copy.
	result := probeResult{addr: addr}
	result.raw, result.err = c.send(ctx, addr, restRequest{method: http.MethodGet, path: "/admin/status"})
	if result.err == nil && json.Unmarshal(result.raw, &result.Status) != nil {
		result.err = errors.New("the response is not from a kvctrl replica")
	}
	return result
}

// sendUnlessHung is like send, but probes the replica while it waits, and gives up if a probe times out. A request that
// is merely slow continues.
func (c *restClient) sendUnlessHung(ctx context.Context, addr string, req restRequest) ([]byte, error) {
	var watchdog sync.WaitGroup
	defer watchdog.Wait()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	prober := *c
	prober.idleTimeout = 2 * probeGrace
	watchdog.Go(func() {
		for backoff.Sleep(ctx, probeGrace) {
			if probe := prober.probe(ctx, addr); probe.timedOut() {
				cancel(probe.err)
			}
		}
	})
	return c.send(ctx, addr, req)
}

// probeAll probes all addresses and splits them into two lists. usable has the replicas that may receive requests, the
// preferred replica first. failed has the addresses that did not respond, or that are not in the preferred replica's
// cluster.
func (c *restClient) probeAll(ctx context.Context, addrs []string) (usable, failed []probeResult) {
	for _, result := range c.probeConcurrently(ctx, addrs) {
		// An error response counts as usable, because the command's own request will get a more specific error.
		isErrorResponse := asResponseError(result.err).status != 0 && !isPlaintextToTLS(result.err)
		if result.err == nil || isErrorResponse {
			usable = append(usable, result)
		} else {
			failed = append(failed, result)
		}
	}
	sortByPreference(usable, addrs)

	// A request for one cluster must never fail over to another cluster.
	for i := len(usable) - 1; i > 0; i-- {
		result := usable[i]
		clusterID := usable[0].ClusterID
		if clusterID == "" || result.err != nil || result.ClusterID == clusterID {
			continue
		}
		if result.ClusterID == "" {
			result.err = errStarting
		} else {
			result.err = fmt.Errorf("the replica belongs to another cluster, %s", result.ClusterID)
		}
		failed = append(failed, result)
		usable = slices.Delete(usable, i, i+1)
	}
	return usable, failed
}

// probeConcurrently returns one probe result per address, in the order of addrs. So that a hung replica does not delay
// the command, unfinished probes are canceled after probeGrace if a replica has reported a leader, and after three
// times probeGrace if any probe has succeeded.
func (c *restClient) probeConcurrently(ctx context.Context, addrs []string) []probeResult {
	timeout := min(probeTimeout, c.idleTimeout)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	finished := make(chan probeResult, len(addrs))
	for _, addr := range addrs {
		go func() { finished <- c.probe(ctx, addr) }() // The loop below waits for every goroutine.
	}

	start := time.Now()
	grace := probeGrace + c.extraGrace
	ticker := time.NewTicker(probeGrace / 10)
	defer ticker.Stop()
	var results []probeResult
	var anySucceeded, leaderKnown bool
	for len(results) < len(addrs) {
		select {
		case result := <-finished:
			results = append(results, result)
			anySucceeded = anySucceeded || result.err == nil
			leaderKnown = leaderKnown || result.knowsLeader()
		case <-ticker.C:
		}
		elapsed := time.Since(start)
		hasWaitedEnough := (leaderKnown && elapsed > grace) || (anySucceeded && elapsed > 3*grace)
		if hasWaitedEnough || elapsed > timeout {
			cancel(fmt.Errorf("%w within %s", errTimeout, elapsed.Round(time.Second)))
		}
	}
	slices.SortFunc(results, func(a, b probeResult) int {
		return slices.Index(addrs, a.addr) - slices.Index(addrs, b.addr)
	})
	return results
}

// sortByPreference sorts replicas so that the best target for a request comes first. The criteria are, in order: the
// replica's cluster includes the most of addrs, the replica knows a leader, it has the highest term, and it is the
// leader. Ties keep their order.
func sortByPreference(replicas []probeResult, addrs []string) {
	addrsInCluster := func(p probeResult) int {
		n := 0
		for _, addr := range addrs {
			if p.ClusterID != "" && p.clusterIncludes(addr, replicas) {
				n++
			}
		}
		return n
	}
	slices.SortStableFunc(replicas, func(a, b probeResult) int {
		return cmp.Or(
			cmp.Compare(addrsInCluster(b), addrsInCluster(a)),
			order.TrueFirst(a.knowsLeader(), b.knowsLeader()),
			cmp.Compare(b.Term, a.Term),
			order.TrueFirst(a.Role == "leader", b.Role == "leader"),
		)
	})
}

func (p probeResult) timedOut() bool { return errors.Is(p.err, errTimeout) }

func (p probeResult) isOtherReplica(other probeResult) bool {
	return other.err == nil && other.NodeID != p.NodeID
}

// knowsLeader reports whether the probed replica named a current leader.
func (p probeResult) knowsLeader() bool { return p.Leader.NodeID != "" }

// reportsPlane reports whether the status says which plane the probed port serves. It is false for a probe that
// got an error response.
func (p probeResult) reportsPlane() bool { return p.Plane != "" }

// clusterIncludes reports whether addr belongs to the cluster of the probed replica. If addr is in responders, the
// cluster ID that addr itself reported decides. Otherwise the member list of the probed replica decides.
func (p probeResult) clusterIncludes(addr string, responders []probeResult) bool {
	for _, responder := range responders {
		if responder.addr == addr {
			return responder.ClusterID == p.ClusterID
		}
	}
	return p.nodeIndex(addr) >= 0
}

// nodeIndex returns the index in p.Nodes of the member that has addr as the URL of either REST port, or -1.
func (p probeResult) nodeIndex(addr string) int {
	return slices.IndexFunc(p.Nodes, func(n cluster.NodeStatus) bool {
		return n.URL == addr || withPort(n.URL, p.Ports.Servers) == addr || withPort(n.URL, p.Ports.Engines) == addr
	})
}

// withPort returns the URL addr with its port replaced. It returns addr unchanged if port is 0 or addr is not a URL.
func withPort(addr string, port int) string {
	u, err := url.Parse(addr)
	if err != nil || port == 0 {
		return addr
	}
	u.Host = net.JoinHostPort(u.Hostname(), strconv.Itoa(port))
	return u.String()
}

// describeFailure returns a message that names the address of a failed probe and the cause.
func (p probeResult) describeFailure() string {
	opErr, isNetworkErr := errors.AsType[*net.OpError](p.err)
	if !isNetworkErr || !isDialError(p.err) {
		return fmt.Sprintf("%s: %v", p.addr, p.err)
	}
	cause := opErr.Err // The text of opErr would repeat the address.
	if syscallErr, ok := errors.AsType[*os.SyscallError](cause); ok {
		cause = syscallErr.Err
	}
	return fmt.Sprintf("replica at %s is unreachable (%v)%s", p.addr, cause, values.MissingPortHint(p.addr))
}

// connectionAdvice returns advice, in full sentences, for the error of a failed probe.
func connectionAdvice(err error) string {
	if certErr, ok := errors.AsType[x509.CertificateInvalidError](err); ok && certErr.Reason == x509.Expired {
		if time.Now().Before(certErr.Cert.NotBefore) {
			return "The server's certificate is not valid yet. Check the clocks of both machines."
		}
		return problem.RenewAdvice
	}
	if advice := tlsAdvice(err, "--addr", "--cacert", "--cert and --key"); advice != "" {
		if isTLSToPlaintext(err) {
			return "The replica does not use TLS. If it should, it has started without its files from kvctrld init: " +
				"see docs/in-process.md#2-start-the-replicas. Otherwise, use http:// in --addr."
		}
		if isPlaintextToTLS(err) || errors.As(err, new(x509.UnknownAuthorityError)) {
			advice += " For a cluster from kvctrld init, source the file operator/env in its directory."
		}
		return advice
	}
	switch {
	case isDialError(err):
		return "Check that the replica is running, and see its log."
	case errors.Is(err, errStarting):
		return "Wait for the replica to start. Its log shows what it is waiting for."
	case errors.Is(err, errTimeout):
		return "The replica or its machine is not responding. Check the network, or restart the replica."
	}
	return "Check --addr and KVCTRL_ADDR."
}
