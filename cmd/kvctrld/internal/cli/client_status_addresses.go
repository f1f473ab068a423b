package cli

import (
	"crypto/tls"
	"errors"
	"net"
	"net/http"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// This file tells a wrong address in --addr from the address of a replica that is restarting. A failed probe is a
// suspect while it could be either: its address may belong to a member that the cluster still considers reachable.

// restartNoticeTime is how long a replica that stops or starts can fail to respond while the cluster considers it
// reachable. Tests change it.
var restartNoticeTime = 10 * time.Second

// findUnusableAddresses connects to the cluster, and returns the failed probes that a restart does not explain. While
// an address is down and the cluster has not noticed, it repeats the probes for up to restartNoticeTime. Probes that
// time out are expensive, so they are repeated at most once.
func (c *clientCommand) findUnusableAddresses() ([]probeResult, error) {
	if err := c.connect(); err != nil {
		return nil, err
	}
	wrong, suspects := c.classifyFailedProbes()
	suspects = c.withoutFrozen(suspects)
	c.client.extraGrace = probeGrace // A replica that has just started can be slow.
	for deadline := time.Now().Add(restartNoticeTime); len(suspects) > 0 && time.Now().Before(deadline); {
		if !allTimedOut(suspects) && !backoff.Sleep(c.Context(), restartNoticeTime/20) {
			return nil, errInterrupted
		}
		if err := c.probeReplicas(); err != nil {
			return nil, err
		}
		earlier := suspects
		wrong, suspects = c.classifyFailedProbes()
		// Keep only the earlier suspects. In a rolling restart, the next replica may have stopped in the meantime.
		suspects = slices.DeleteFunc(suspects, func(probe probeResult) bool {
			wasSuspect := slices.ContainsFunc(earlier, func(p probeResult) bool { return p.addr == probe.addr })
			return !wasSuspect
		})
		if allTimedOut(suspects) {
			break
		}
	}
	return append(wrong, suspects...), nil
}

func allTimedOut(probes []probeResult) bool {
	return !slices.ContainsFunc(probes, func(p probeResult) bool { return !p.timedOut() })
}

// withoutFrozen removes the probes that timed out while the leader did not hear from their replica either. The cluster
// is about to notice those replicas, so their addresses are not at fault.
func (c *clientCommand) withoutFrozen(suspects []probeResult) []probeResult {
	if !slices.ContainsFunc(suspects, probeResult.timedOut) {
		return suspects
	}
	latest := c.client.probe(c.Context(), c.preferredReplica().addr)
	if !latest.knowsLeader() { // The frozen replica was the leader.
		return slices.DeleteFunc(suspects, probeResult.timedOut)
	}
	c.replicas[0] = latest
	isSilent := func(node cluster.NodeStatus) bool {
		return node.LastContactMS == nil || *node.LastContactMS > probeGrace.Milliseconds()/2
	}
	return slices.DeleteFunc(suspects, func(probe probeResult) bool {
		return probe.timedOut() && slices.ContainsFunc(c.possibleMembers(probe.addr), isSilent)
	})
}

// classifyFailedProbes returns the addresses that are wrong, and those that may belong to a replica whose restart the
// cluster has not noticed. It omits those that the cluster's own status explains.
func (c *clientCommand) classifyFailedProbes() (wrong, suspects []probeResult) {
	preferred := c.preferredReplica()
	for _, probe := range c.failedProbes {
		members := c.possibleMembers(probe.addr)
		switch {
		case !isReplicaDown(probe.err):
			wrong = append(wrong, probe)
		case slices.ContainsFunc(members, isUnreachable): // The cluster already reports the outage.
		case !preferred.knowsLeader(): // Only a leader knows all members and their health.
		case len(members) == 0:
			wrong = append(wrong, probe)
		default:
			suspects = append(suspects, probe)
		}
	}
	return wrong, suspects
}

// possibleMembers returns the member that advertises addr. If --addr has other names for the replicas, as it does with
// a tunnel, any member that has not responded is possible.
func (c *clientCommand) possibleMembers(addr string) []cluster.NodeStatus {
	preferred := c.preferredReplica()
	if i := preferred.nodeIndex(addr); i >= 0 {
		return preferred.Nodes[i : i+1]
	}
	isUnadvertised := func(p probeResult) bool { return preferred.nodeIndex(p.addr) < 0 }
	if usesOtherNames := slices.ContainsFunc(c.replicas, isUnadvertised); !usesOtherNames {
		return nil
	}
	hasResponded := func(node cluster.NodeStatus) bool {
		return slices.ContainsFunc(c.replicas, func(p probeResult) bool { return p.NodeID == node.NodeID })
	}
	return slices.DeleteFunc(slices.Clone(preferred.Nodes), hasResponded)
}

// isReplicaDown reports whether a stopping or starting replica can cause the error of a probe. A connection can break
// in many ways, so every missing response counts, unless one side has rejected the other's TLS settings.
func isReplicaDown(err error) bool {
	opErr, isNetworkErr := errors.AsType[*net.OpError](err)
	isTLSAlert := isNetworkErr && opErr.Op == "remote error"
	if isTLSAlert || errors.As(err, new(*tls.CertificateVerificationError)) ||
		errors.As(err, new(tls.RecordHeaderError)) || errors.Is(err, http.ErrSchemeMismatch) {
		return false
	}
	return errors.Is(err, errStarting) || errors.Is(err, errNoResponse) || isDialError(err)
}
