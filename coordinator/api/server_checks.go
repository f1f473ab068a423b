package api

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/attached"
	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/coordinator/vanished"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/health/problem"
)

// This file checks the settings of the registered MP servers.

// routingReport returns the health of the routing path. It is empty if no routing feature is configured.
func (s *Server) routingReport() replica.RoutingReport {
	if s.opts.Routing == nil {
		return replica.RoutingReport{}
	}
	return s.opts.Routing()
}

// describeRouting adds the checks of the MP servers and of the routing path to the status of the replica.
func (s *Server) describeRouting(sample *planeSample, status *replica.Status, problems *replica.Problems) {
	for _, finding := range s.checkServers(sample) {
		problems.AddFinding(finding)
	}
	report := sample.routing()
	if report.Summary != (replica.Routing{}) {
		status.Routing = &report.Summary
	}
	for _, finding := range report.Findings {
		problems.AddFinding(finding.On(status.NodeID)) // Each replica has its own pod map and its own subscriptions.
	}
}

// serverCheck is the input of the checks of one MP server.
type serverCheck struct {
	directory.Server
	probe client.ProbeResult
	// engines are those that are known to be attached to the server.
	engines        []attached.Engine
	requiresPlugin bool
	// missedHeartbeats is true if the server's heartbeats have stopped. That problem is reported separately, and
	// explains a closed port.
	missedHeartbeats bool
	// reportsEvents is true if any cache event has arrived from the server.
	reportsEvents bool
	// usesKafka is true if events arrive through Kafka, and kafkaFails if they cannot. That is reported separately.
	usesKafka, kafkaFails bool
	// omitsTokenIDs is true if the server's store events have carried no token IDs.
	omitsTokenIDs bool
	// discardsTokenIDs is true if this replica drops the token IDs of all servers.
	discardsTokenIDs bool
	// routersNeedTokenIDs is true if KV events are published, and no engine's own events supply the token IDs.
	routersNeedTokenIDs bool
	hasPins             bool   // whether the cluster has any pin or lease
	hashAlgorithm       string // this replica's hash algorithm
	nodeID              string // this replica's ID
}

// checkServers returns the problems and notices about the settings of all registered MP servers.
func (s *Server) checkServers(sample *planeSample) []problem.Finding {
	report := sample.routing()
	hasEngineEvents := map[string]bool{}
	for _, engine := range report.Engines {
		hasEngineEvents[engine.Server] = hasEngineEvents[engine.Server] || engine.Connected
	}
	dir := s.opts.Directory
	pinnedKeys, _ := dir.PinUsage()
	var findings []problem.Finding
	kafkaFails := s.LeaderFinds(problem.KafkaUnreadable)
	var peers []probedPeer
	for _, server := range sample.Servers {
		check := serverCheck{
			Server:              server,
			missedHeartbeats:    sample.heartbeatAges[server.ID] > heartbeatWarningAge,
			reportsEvents:       dir.Incarnation(server.ID) >= 0,
			usesKafka:           s.opts.Kafka != nil,
			kafkaFails:          kafkaFails,
			omitsTokenIDs:       dir.OmitsTokenIDs(server.ID),
			discardsTokenIDs:    s.opts.DiscardsTokenIDs,
			routersNeedTokenIDs: report.Summary.KVEvents != nil && !hasEngineEvents[server.ID],
			hasPins:             pinnedKeys > 0,
			hashAlgorithm:       s.opts.HashAlgorithm,
			nodeID:              s.opts.Node.NodeID(),
			requiresPlugin:      s.opts.RequirePlugin,
		}
		check.engines, _ = dir.Attached().Of(server.ID)
		if s.opts.Probe != nil {
			check.probe = s.opts.Probe(server.ID)
		}
		findings = append(findings, check.findings()...)
		if isP2PPeer(server) && !check.missedHeartbeats {
			peers = append(peers, probedPeer{Server: server, ports: dir.Attached().Ports(server.ID)})
		}
	}
	findings = append(findings, s.checkLongNames(sample.Servers)...)
	findings = append(findings, checkPeers(peers, s.opts.Node.NodeID())...)
	return append(findings, checkP2P(sample.Servers, dir.Members().Mounts)...)
}

// findings runs all checks of the MP server, and returns the problems and notices that they find.
func (c *serverCheck) findings() (all []problem.Finding) {
	add := func(f problem.Finding) { all = append(all, f.Of(problem.Server, c.ID)) }
	if c.probe.PortError != "" && !c.missedHeartbeats {
		add(c.portProblem().On(c.nodeID))
	}
	if c.probe.KeyRejected {
		add(problem.APIKeyRejected.
			New("the HTTP port rejects kvctrl's API key, so quotas, prefetches, moves and drains fail").On(c.nodeID))
	}
	if c.probe.Unhealthy != "" && c.probe.PortError == "" {
		add(problem.ServerUnhealthy.
			Newf("reports itself as unhealthy (%s), so stores and loads may fail", c.probe.Unhealthy).On(c.nodeID))
	}
	if c.hashesDifferently() {
		add(problem.HashMismatch.Newf("chunks are hashed with %.40s, but kvctrl uses %s, so lookups find nothing",
			c.probe.HashAlgorithm, c.hashAlgorithm).On(c.nodeID))
	}
	if !c.reportsEvents && !c.kafkaFails {
		add(c.eventsProblem())
	}
	if f, found := c.checkTokenIDs(); found {
		add(f.NoticeIf(!c.routersNeedTokenIDs))
	}
	if c.probe.EvictsFromL2 {
		add(problem.AdapterEvicts.New("an L2 adapter has its own eviction policy, which also deletes pinned chunks").
			NoticeIf(!c.hasPins))
	}
	if c.probe.NoEngines {
		add(problem.NoEngines.New("no engine is connected, so nothing is cached or copied there"))
	}
	// The plugin gives every engine a suffix.
	if i := slices.IndexFunc(c.engines, func(e attached.Engine) bool { return e.Suffix == "" }); i >= 0 {
		add(problem.PluginMissing.Newf("an engine of %.100q lacks the engine plugin, so if it is vLLM, it can give "+
			"wrong answers", c.engines[i].Model).NoticeIf(!c.requiresPlugin))
	}
	if f, found := checkVersion(c.probe.Version); found {
		add(f)
	}
	if vanished.IsRandomID(c.ID) {
		add(problem.RandomInstanceID.New("the instance ID is random, so if the server restarts at another IP " +
			"address, its local L2 chunks stay under the old ID until kvctrld scan runs"))
	}
	return all
}

// portProblem describes the unreachable HTTP port of an MP server that is sending heartbeats.
func (c *serverCheck) portProblem() problem.Finding {
	f := problem.PortUnreachable.Newf("HTTP port %s is unreachable (%s), so quotas, prefetches, moves and drains fail",
		c.Address(), c.probe.PortError)
	switch {
	case c.probe.BehindProxy:
		f.Advice = "a proxy or service mesh cannot reach the server or denies the request: check that the server " +
			"runs with --http-host 0.0.0.0, and that the mesh's policies allow the replicas to reach this port"
	case c.probe.WasReachable:
		f.Advice = "the port responded earlier: check that the server is running and not overloaded, and that no " +
			"firewall or NetworkPolicy blocks the replicas"
	}
	return f
}

// hashesDifferently reports whether exactly one of the MP server and this replica uses blake3. Other algorithms cannot
// be compared by name: a server without vLLM reports the configured name, but hashes with builtin for every name except
// blake3.
func (c *serverCheck) hashesDifferently() bool {
	theirs := c.probe.HashAlgorithm
	return theirs != "" && (theirs == tokens.Blake3) != (c.hashAlgorithm == tokens.Blake3)
}

// eventsProblem describes an MP server that has sent no cache events. That is urgent only if the server is known to
// hold chunks, because an idle one may have nothing to report.
func (c *serverCheck) eventsProblem() problem.Finding {
	f := problem.NoEvents.New("no cache events received yet, so the cache contents are unknown")
	if c.probe.HasL1Keys {
		f.Detail = "no cache events received although L1 holds chunks, so lookups miss them and drains fail"
	}
	if c.usesKafka {
		f.Advice = kafkaSettingsAdvice
	}
	return f.NoticeIf(!c.probe.HasL1Keys)
}

// checkTokenIDs returns a finding and true if kvctrl gets no token IDs from the MP server's cache events. The check
// trusts the server's own status over its events, because prefetched chunks have no token IDs in any transfer mode.
func (c *serverCheck) checkTokenIDs() (f problem.Finding, found bool) {
	if c.discardsTokenIDs && c.omitsTokenIDs {
		return problem.NoTokenIDs.
			New("kvctrl discards the token IDs in the cache events, so KV events and drains miss the chunks").
			WithAdvice("to keep token IDs, restart the replicas without --token-memory 0"), true
	}
	eventsLackThem := c.omitsTokenIDs && !c.probe.LMCacheDriven && !c.probe.NoEngines
	if !c.probe.EngineDriven && !eventsLackThem {
		return f, false
	}
	effect := "drains and warm-ups can copy only the prompts that kvctrl has seen in a query or a pin"
	if c.routersNeedTokenIDs {
		effect = "KV events and drains cover only the prompts that kvctrl has seen in a query or a pin"
	}
	return problem.NoTokenIDs.
		New("no token IDs in the cache events, as in the transfer mode engine_driven: " + effect), true
}

// checkP2P returns a notice for the servers that cannot exchange chunks with any other server. mounts maps each shared
// L2 backend to the IDs of its servers.
func checkP2P(all []directory.Server, mounts map[string][]string) []problem.Finding {
	if len(all) < 2 {
		return nil
	}
	hasSharedL2 := map[string]bool{}
	for _, ids := range mounts {
		for _, id := range ids {
			hasSharedL2[id] = true
		}
	}
	notice := problem.NoP2P.New("neither P2P nor a shared L2, so moves, drains and warm-ups cannot copy chunks")
	var findings []problem.Finding
	for _, server := range all {
		if server.P2PURL == "" && !hasSharedL2[server.ID] {
			findings = append(findings, notice.Of(problem.Server, server.ID))
		}
	}
	if len(findings) == len(all) {
		notice.Detail = "the MP servers have " + notice.Detail
		return []problem.Finding{notice}
	}
	return findings
}
