package podmap

import (
	"maps"
	"slices"
)

// A multi-node engine stores one part of its KV cache on each of several MP servers (lmcache.mp.server_urls).
// LMCache numbers the ranks from 0 on each server, so the parts have the same keys, and the servers' events
// cannot reveal such an engine. The user declares it by listing one pod under all of its servers.

// multiNodePods returns the entries of podServers that have several servers, or nil if there are none.
func multiNodePods(podServers map[string][]string) map[string][]string {
	multiNode := maps.Clone(podServers)
	maps.DeleteFunc(multiNode, func(_ string, ids []string) bool { return len(ids) < 2 })
	if len(multiNode) == 0 {
		return nil
	}
	return multiNode
}

// HasMultiNode reports whether the map has a multi-node engine. The map may be nil.
func (m *Map) HasMultiNode() bool { return m != nil && len(m.multiNode) > 0 }

// MultiNodeServers returns the sorted IDs of the servers that a pod spans, or nil if the pod has a single server.
//
// Ownership: the caller must not modify the result.
func (m *Map) MultiNodeServers(address string) []string { return m.multiNode[address] }

// MultiNodeEngines returns the sorted server IDs of each multi-node engine. If one of these servers also serves a
// single-node engine, the result includes that engine as a list of one ID. Engines with the same servers appear once.
func (m *Map) MultiNodeEngines() [][]string {
	var engines [][]string
	isSingleNode := func(pod Pod) bool { return m.multiNode[pod.Address] == nil }
	for _, ids := range m.multiNode {
		engines = append(engines, ids)
		for _, id := range ids {
			if slices.ContainsFunc(m.Servers[id].Pods, isSingleNode) {
				engines = append(engines, []string{id})
			}
		}
	}
	slices.SortFunc(engines, slices.Compare)
	return slices.CompactFunc(engines, slices.Equal)
}
