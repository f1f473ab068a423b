package api

import (
	"fmt"
	"strings"

	"github.com/google/uuid"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// This file checks the settings of the registered MP servers. Each advice names the flag of lmcache server and the
// field of the LMCacheEngine resource of LMCache's Kubernetes operator.

// The codes of the findings. They appear in /admin/status and in metrics, so they must not change.
const (
	codePortUnreachable = "http_port_unreachable"
	codeAPIKeyRejected  = "api_key_rejected"
	codeUnhealthy       = "server_unhealthy"
	codeHashMismatch    = "hash_mismatch"
	codeNoEvents        = "no_events"
	codeNoTokenIDs      = "no_token_ids"
	codeNoEngines       = "no_engines"
	codeRandomID        = "random_instance_id"
	codeNoP2P           = "no_p2p"
)

// serverProblemCodes lists the codes that can be problems. The others are always notices.
var serverProblemCodes = []string{
	codePortUnreachable, codeAPIKeyRejected, codeUnhealthy, codeHashMismatch, codeNoEvents, codeNoTokenIDs,
}

// routingReport returns the health of the routing path. It is empty if no routing feature is configured.
func (s *Server) routingReport() replica.RoutingReport {
	if s.opts.Routing == nil {
		return replica.RoutingReport{}
	}
	return s.opts.Routing()
}

// describeRouting adds the checks of the MP servers and of the routing path to the status of the replica.
func (s *Server) describeRouting(sample *planeSample, status *replica.Status, problems *replica.Problems) {
	for _, finding := range sample.serverFindings() {
		problems.AddFinding(finding)
	}
	report := sample.routing()
	if report.Summary != (replica.Routing{}) {
		status.Routing = &report.Summary
	}
	for _, finding := range report.Findings {
		finding.Node = status.NodeID // Each replica has its own pod map and its own subscriptions.
		problems.AddFinding(finding)
	}
}

// serverCheck is the input of the checks of one MP server.
type serverCheck struct {
	directory.Server
	probe servers.ProbeResult
	// missedHeartbeats is true if the server's heartbeats have stopped. That problem is reported separately, and
	// explains a closed port.
	missedHeartbeats bool
	// reportsEvents is true if any cache event has arrived from the server.
	reportsEvents bool
	// omitsTokenIDs is true if the server's store events have carried no token IDs.
	omitsTokenIDs bool
	// discardsTokenIDs is true if this replica drops the token IDs of all servers.
	discardsTokenIDs bool
	// routersNeedTokenIDs is true if KV events are published, and no engine's own events supply the token IDs.
	routersNeedTokenIDs bool
	hashAlgorithm       string // this replica's hash algorithm
	nodeID              string // this replica's ID
}

// checkServers returns the problems and notices about the settings of all registered MP servers.
func (s *Server) checkServers(sample *planeSample) []replica.Finding {
	report := sample.routing()
	hasEngineEvents := map[string]bool{}
	for _, engine := range report.Engines {
		hasEngineEvents[engine.Server] = hasEngineEvents[engine.Server] || engine.Connected
	}
	dir := s.opts.Directory
	var findings []replica.Finding
	for _, server := range sample.Servers {
		check := serverCheck{
			Server:              server,
			missedHeartbeats:    sample.heartbeatAges[server.ID] > heartbeatWarningAge,
			reportsEvents:       dir.Incarnation(server.ID) >= 0,
			omitsTokenIDs:       dir.OmitsTokenIDs(server.ID),
			discardsTokenIDs:    s.opts.DiscardsTokenIDs,
			routersNeedTokenIDs: report.Summary.KVEvents != nil && !hasEngineEvents[server.ID],
			hashAlgorithm:       s.opts.HashAlgorithm,
			nodeID:              s.opts.Node.NodeID(),
		}
		if s.opts.Probe != nil {
			check.probe = s.opts.Probe(server.ID)
		}
		findings = append(findings, check.findings()...)
	}
	return append(findings, checkP2P(sample.Servers, dir.Members().Mounts)...)
}

// findings runs all checks of the MP server, and returns the problems and notices that they find.
func (c *serverCheck) findings() []replica.Finding {
	var all []replica.Finding
	for _, check := range []func() (replica.Problem, bool){
		c.checkPort, c.checkAPIKey, c.checkHealth, c.checkHashAlgorithm, c.checkEvents, c.checkTokenIDs,
		c.checkEngines, c.checkID,
	} {
		if problem, found := check(); found {
			all = append(all, replica.Finding{Problem: problem, Kind: kindServer, Name: c.ID})
		}
	}
	return all
}

// checkPort returns a problem and true if this replica cannot reach the HTTP port of an MP server that is sending
// heartbeats.
func (c *serverCheck) checkPort() (replica.Problem, bool) {
	if c.probe.PortError == "" || c.missedHeartbeats {
		return replica.Problem{}, false
	}
	advice := "start the server with --http-host 0.0.0.0 (LMCache operator: add --http-host=0.0.0.0 to " +
		"spec.extraArgs), and allow only the replicas to reach the port in the firewall or NetworkPolicy"
	switch {
	case c.probe.BehindProxy:
		advice = "a proxy or service mesh cannot reach the server or denies the request: check that the server runs " +
			"with --http-host 0.0.0.0, and that the mesh's policies allow the replicas to reach this port"
	case c.probe.WasReachable:
		advice = "the port responded earlier: check that the server is running and not overloaded, and that no " +
			"firewall or NetworkPolicy blocks the replicas"
	}
	return replica.Problem{Urgent: true, Node: c.nodeID, Reason: replica.Reason{
		Code: codePortUnreachable,
		Detail: fmt.Sprintf("HTTP port %s is unreachable (%s), so quotas, prefetches, moves and drains fail",
			c.Address(), c.probe.PortError),
		Advice: advice,
	}}, true
}

// checkAPIKey returns a problem and true if the MP server rejects this replica's API key.
func (c *serverCheck) checkAPIKey() (replica.Problem, bool) {
	return replica.Problem{Urgent: true, Node: c.nodeID, Reason: replica.Reason{
		Code:   codeAPIKeyRejected,
		Detail: "the HTTP port rejects kvctrl's API key, so quotas, prefetches, moves and drains fail",
		Advice: "give the replicas and the server the same key with --api-key-file (LMCache operator: " +
			"LMCACHE_API_KEY in spec.env)",
	}}, c.probe.KeyRejected
}

// checkHealth returns a problem and true if the MP server reports itself as unhealthy.
func (c *serverCheck) checkHealth() (replica.Problem, bool) {
	return replica.Problem{Urgent: true, Node: c.nodeID, Reason: replica.Reason{
		Code:   codeUnhealthy,
		Detail: fmt.Sprintf("reports itself as unhealthy (%s), so stores and loads may fail", c.probe.Unhealthy),
		Advice: "check the server's log and its GET /status. If its storage is working, drain and restart it",
	}}, c.probe.Unhealthy != "" && c.probe.PortError == ""
}

// checkHashAlgorithm returns a problem and true if exactly one of the MP server and this replica uses blake3. Other
// algorithms cannot be compared by name: a server without vLLM reports the configured name, but hashes with builtin for
// every name except blake3.
func (c *serverCheck) checkHashAlgorithm() (replica.Problem, bool) {
	theirs := c.probe.HashAlgorithm
	if theirs == "" || (theirs == tokens.Blake3) == (c.hashAlgorithm == tokens.Blake3) {
		return replica.Problem{}, false
	}
	return replica.Problem{Urgent: true, Node: c.nodeID, Reason: replica.Reason{
		Code: codeHashMismatch,
		Detail: fmt.Sprintf("chunks are hashed with %.40s, but kvctrl uses %s, so lookups find nothing",
			theirs, c.hashAlgorithm),
		Advice: "restart the replicas with the server's --hash-algorithm, or change the server's (LMCache operator: " +
			"spec.server.hashAlgorithm): docs/mp-servers.md#hash-algorithm",
	}}, true
}

// checkEvents returns a finding and true if the MP server has sent no cache events. The finding is urgent only if the
// server is known to hold chunks, because an idle server may have nothing to report.
func (c *serverCheck) checkEvents() (replica.Problem, bool) {
	const setting = "--coordinator-event-reporting (LMCache operator: spec.coordinator.l2EventReporting: true, " +
		"which covers L1 too)"
	reason := replica.Reason{
		Code:   codeNoEvents,
		Detail: "no cache events received yet, so the cache contents are unknown",
		Advice: "check that the server runs with " + setting,
	}
	if c.probe.HasL1Keys {
		reason.Detail = "no cache events received although L1 holds chunks, so lookups miss them and drains fail"
		reason.Advice = "start the server with " + setting
	}
	return replica.Problem{Urgent: c.probe.HasL1Keys, Reason: reason}, !c.reportsEvents
}

// checkTokenIDs returns a finding and true if kvctrl gets no token IDs from the MP server's cache events. The check
// trusts the server's own status over its events, because prefetched chunks have no token IDs in any transfer mode.
func (c *serverCheck) checkTokenIDs() (replica.Problem, bool) {
	effect := "drains and warm-ups can copy only the prompts that kvctrl has seen in a query or a pin"
	if c.routersNeedTokenIDs {
		effect = "KV events and drains cover only the prompts that kvctrl has seen in a query or a pin"
	}
	if c.discardsTokenIDs && c.omitsTokenIDs {
		return replica.Problem{Urgent: c.routersNeedTokenIDs, Reason: replica.Reason{
			Code:   codeNoTokenIDs,
			Detail: "kvctrl discards the token IDs in the cache events, so KV events and drains miss the chunks",
			Advice: "to keep token IDs, restart the replicas without --token-memory 0",
		}}, true
	}
	return replica.Problem{Urgent: c.routersNeedTokenIDs, Reason: replica.Reason{
		Code:   codeNoTokenIDs,
		Detail: "no token IDs in the cache events, as in the transfer mode engine_driven: " + effect,
		Advice: `set "lmcache.mp.mp_transfer_mode":"lmcache_driven" in the engines' kv_connector_extra_config; the ` +
			"server's --supported-transfer-mode must be lmcache_driven or auto",
	}}, c.probe.EngineDriven || c.omitsTokenIDs && !c.probe.LMCacheDriven && !c.probe.NoEngines
}

// checkEngines returns a notice and true if no engine is connected to the MP server.
func (c *serverCheck) checkEngines() (replica.Problem, bool) {
	return replica.Problem{Reason: replica.Reason{
		Code:   codeNoEngines,
		Detail: "no engine is connected, so nothing is cached or copied there",
		Advice: "no action needed if the engines are starting, or none runs on that node; otherwise check " +
			"lmcache.mp.host and lmcache.mp.port in the engines' --kv-transfer-config (LMCache operator: the pod " +
			`label lmcache.ai/lmcache-inject: "true")`,
	}}, c.probe.NoEngines
}

// checkID returns a notice and true if the MP server's instance ID is a random UUID, which changes at every restart.
func (c *serverCheck) checkID() (replica.Problem, bool) {
	// LMCache generates a UUID, and kvctrl generates mp- and the hex digits of a UUID.
	id, err := uuid.Parse(strings.TrimPrefix(c.ID, "mp-"))
	return replica.Problem{Reason: replica.Reason{
		Code: codeRandomID,
		Detail: "the instance ID is random, so if the server restarts at another IP address, its local L2 chunks " +
			"stay under the old ID until kvctrld scan runs",
		Advice: "at the next restart, give each server a stable --instance-id (LMCache operator: add " +
			"--instance-id=$(KVCTRL_INSTANCE_ID) to spec.extraArgs, and set KVCTRL_INSTANCE_ID from " +
			"spec.nodeName in spec.env)",
	}}, err == nil && id.Version() == 4
}

// checkP2P returns a notice for the servers that cannot exchange chunks with any other server. mounts maps each shared
// L2 backend to the IDs of its servers.
func checkP2P(all []directory.Server, mounts map[string][]string) []replica.Finding {
	if len(all) < 2 {
		return nil
	}
	hasSharedL2 := map[string]bool{}
	for _, ids := range mounts {
		for _, id := range ids {
			hasSharedL2[id] = true
		}
	}
	notice := replica.Problem{Reason: replica.Reason{
		Code:   codeNoP2P,
		Detail: "neither P2P nor a shared L2, so moves, drains and warm-ups cannot copy chunks",
		Advice: "to use these operations, start the servers with --p2p-advertise-url HOST:PORT (LMCache operator: " +
			"add --p2p-advertise-url=$(LMCACHE_COORDINATOR_ADVERTISE_IP):8500 to spec.extraArgs)",
	}}
	var findings []replica.Finding
	for _, server := range all {
		if server.P2PURL == "" && !hasSharedL2[server.ID] {
			findings = append(findings, replica.Finding{Problem: notice, Kind: kindServer, Name: server.ID})
		}
	}
	if len(findings) == len(all) {
		notice.Detail = "the MP servers have " + notice.Detail
		return []replica.Finding{{Problem: notice}}
	}
	return findings
}

// urgentFindings returns the urgent results of checkServers, as entries of the attention section of GET /status.
func (sample *planeSample) urgentFindings() []serverProblem {
	var all []serverProblem
	for _, f := range sample.serverFindings() {
		if f.Urgent {
			all = append(all, serverProblem{ID: f.Name, Code: f.Code, Detail: f.Detail, Advice: f.Advice})
		}
	}
	return all
}

// serverCheckFeature returns the metric that counts the misconfigured MP servers by problem code.
func (s *Server) serverCheckFeature() feature {
	return feature{metrics: []metricFamily{
		gaugeVec("kvctrl_coordinator_server_problems", "code",
			"Number of MP servers with an unreachable HTTP port or a wrong setting, by the problem code that kvctrld "+
				"status --json shows. Notices are not counted.",
			func(sample *planeSample) map[string]int {
				counts := map[string]int{}
				for _, code := range serverProblemCodes {
					counts[code] = 0
				}
				for _, f := range sample.serverFindings() {
					if f.Urgent {
						counts[f.Code]++
					}
				}
				return counts
			}),
	}}
}
