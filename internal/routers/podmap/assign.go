package podmap

import (
	"fmt"
	"maps"
	"net/netip"
	"strconv"
)

// displacement records that an MP server has no pods, because another server on its node gets the node's engines.
type displacement struct {
	server string // ID of the server without pods
	by     string // ID of the server that gets the engines
}

// assignPods assigns the discovered engine pods to registered instances, and returns fileMap extended by these pods.
// instances must be in registration order, oldest first.
//
// Entries of the file take precedence over discovery. A discovered pod belongs to at most one server, because only the
// file can declare a multi-node engine.
//
// problems describes the port settings that cannot be applied. unassigned lists the IDs of the instances that get no
// engines, because their address matches no pod or node, or because another server on their node gets the engines.
func assignPods(
	fileMap *Map, discovered []discoveredPods, instances []Instance,
) (m *Map, problems, unassigned []string) {
	if len(discovered) == 0 {
		return fileMap, nil, nil
	}
	a := newAssigner(fileMap, instances)
	for _, group := range discovered {
		a.addEngines(group)
	}
	m = fileMap.WithServers(a.servers)
	for _, instance := range instances {
		if _, hasPods := a.servers[instance.ID]; hasPods {
			continue
		}
		winner, lostToOther := a.displacedBy[instance.ID]
		isDisplaced := lostToOther && len(a.servers[winner].Pods) > 0
		if isDisplaced {
			m.displaced = append(m.displaced, displacement{server: instance.ID, by: winner})
		}
		if isDisplaced || !a.located[instance.ID] {
			unassigned = append(unassigned, instance.ID)
		}
	}
	return m, a.problems, unassigned
}

// assigner holds the working state of one call to assignPods.
type assigner struct {
	fileMap   *Map
	instances []Instance // in registration order, oldest first

	servers       map[string]Server // the resulting Map.Servers
	usedAddresses map[string]bool   // addresses of the pods that already have a server
	usedPorts     map[string]bool   // ports at which kvctrl already listens for a pod
	located       map[string]bool   // IDs of the instances whose IP address matches a pod or a node
	// displacedBy maps a server's ID to the ID of a server on the same node that registered later, and therefore gets
	// the node's engines.
	displacedBy map[string]string
	problems    []string // messages about port settings that cannot be applied
}

// newAssigner returns an assigner that starts with the servers, pods and ports of the file.
func newAssigner(fileMap *Map, instances []Instance) *assigner {
	a := &assigner{
		fileMap:       fileMap,
		instances:     instances,
		servers:       maps.Clone(fileMap.Servers),
		usedAddresses: map[string]bool{},
		usedPorts:     map[string]bool{},
		located:       map[string]bool{},
		displacedBy:   map[string]string{},
	}
	for _, server := range fileMap.Servers {
		for _, pod := range server.Pods {
			a.usedAddresses[pod.Address] = true
			a.usedPorts[portOf(pod.Events)] = true
			a.usedPorts[portOf(pod.Replay)] = true
		}
	}
	return a
}

// addEngines adds each ready engine of one discovery entry to the pods of its server. It skips the engines that already
// have a server, and the servers that the file lists.
func (a *assigner) addEngines(group discoveredPods) {
	config := group.config
	serverOfEngine := a.matchServers(group)
	assignsPorts := config.eventsBasePort != 0 && a.checkSingleStatefulSet(group)
	for _, engine := range group.engines {
		serverID := serverOfEngine[engine.name]
		address := engine.hostPort(config.enginePort)
		_, isServerInFile := a.fileMap.Servers[serverID]
		if isServerInFile || serverID == "" || !engine.ready || a.usedAddresses[address] {
			continue
		}
		a.usedAddresses[address] = true

		pod := Pod{Address: address, Model: config.model, WorldSize: config.worldSize}
		if config.vllmEventsPort != 0 {
			pod.VLLM = engine.eventEndpoint(config.vllmEventsPort)
		}
		if config.vllmReplayPort != 0 {
			pod.VLLMReplay = engine.eventEndpoint(config.vllmReplayPort)
		}
		if assignsPorts {
			pod.Topic = config.topic
			pod.Events = a.reserveListenEndpoint(engine, config.eventsBasePort)
			pod.Replay = a.reserveListenEndpoint(engine, config.replayBasePort)
		}
		server := a.servers[serverID]
		server.Pods = append(server.Pods, pod)
		a.servers[serverID] = server.withDefaults(a.fileMap.defaults)
	}
}

// matchServers returns the ID of the instance that serves each engine of a discovery entry, by pod name. That is the
// instance in the engine's own pod, or else the MP server on the engine's node that registered last.
//
// An earlier server on the node with the same IP address and port is a process that has exited. Any other earlier
// server is recorded in a.displacedBy, because only the file can specify which engines use it.
func (a *assigner) matchServers(group discoveredPods) map[string]string {
	nodeByIP, enginesByIP := indexByIP(group)
	serverOfEngine := map[string]string{}
	serversOnNode := map[string][]Instance{} // by node name, in registration order
	for _, instance := range a.instances {
		ip, err := netip.ParseAddr(instance.IP)
		if err != nil {
			continue
		}
		ip = ip.Unmap()
		engines := enginesByIP[ip]
		node, isOnNode := nodeByIP[ip]
		switch {
		// With the host's network, an engine's address does not show whether an MP server is in the engine's pod.
		case len(engines) == 1 && (instance.Alone || !engines[0].hostNetwork):
			serverOfEngine[engines[0].name] = instance.ID
			a.located[instance.ID] = true
		case isOnNode && !instance.Alone:
			serversOnNode[node] = append(serversOnNode[node], instance)
			a.located[instance.ID] = true
		}
	}
	for _, engine := range group.engines {
		candidates := serversOnNode[engine.node]
		if len(candidates) == 0 || serverOfEngine[engine.name] != "" {
			continue
		}
		newest := candidates[len(candidates)-1]
		serverOfEngine[engine.name] = newest.ID
		for _, candidate := range candidates {
			if candidate.IP != newest.IP || candidate.Port != newest.Port {
				a.displacedBy[candidate.ID] = newest.ID
			}
		}
	}
	return serverOfEngine
}

// indexByIP indexes the pods of a discovery entry by IP address. nodeByIP maps the addresses of nodes and of MP server
// pods to the node's name. enginesByIP lists the engine pods that have an address; several can share their node's.
func indexByIP(group discoveredPods) (nodeByIP map[netip.Addr]string, enginesByIP map[netip.Addr][]kubePod) {
	nodeByIP = map[netip.Addr]string{}
	enginesByIP = map[netip.Addr][]kubePod{}
	for _, engine := range group.engines {
		for i, ip := range engine.ips {
			nodeByIP[engine.hostIPs[i]] = engine.node
			enginesByIP[ip] = append(enginesByIP[ip], engine)
		}
	}
	for _, server := range group.servers {
		for i, ip := range server.ips {
			nodeByIP[server.hostIPs[i]] = server.node
			nodeByIP[ip] = server.node
		}
	}
	// The zero address comes from the unused elements of dualStackIPs.
	delete(nodeByIP, netip.Addr{})
	delete(enginesByIP, netip.Addr{})
	return nodeByIP, enginesByIP
}

// checkSingleStatefulSet reports whether all engines of a discovery entry belong to one StatefulSet, and records a
// problem if they do not. Only then are their ordinals unique and stable enough to derive ports from.
func (a *assigner) checkSingleStatefulSet(group discoveredPods) bool {
	for _, engine := range group.engines {
		if engine.statefulSet == "" {
			a.addProblem("events_port needs the pods of a StatefulSet, and %s does not belong to one", engine.name)
			return false
		}
		if first := group.engines[0]; engine.statefulSet != first.statefulSet {
			a.addProblem("events_port needs the pods of one StatefulSet, but %q finds %s and %s",
				group.config.engineSelector, first.name, engine.name)
			return false
		}
	}
	return true
}

// reserveListenEndpoint reserves basePort plus the engine's ordinal, and returns the endpoint at which kvctrl listens
// on that port. It returns "" if basePort is 0. If the port is in use or invalid, it records a problem and returns "".
func (a *assigner) reserveListenEndpoint(engine kubePod, basePort int) string {
	if basePort == 0 {
		return ""
	}
	port := strconv.Itoa(basePort + engine.ordinal)
	if !isValidPort(port) || a.usedPorts[port] {
		a.addProblem("port %s for %s is already in use or out of range", port, engine.name)
		return ""
	}
	a.usedPorts[port] = true
	return "tcp://*:" + port
}

// addProblem records a message for Status.Problems.
func (a *assigner) addProblem(format string, args ...any) {
	a.problems = append(a.problems, fmt.Sprintf(format, args...))
}
