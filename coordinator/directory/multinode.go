package directory

import (
	"cmp"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// SetMultiNodeEngines declares the engines that store one part of their KV cache on each of several servers, and
// replaces the earlier declaration. Each element lists the server IDs of one engine. A list of one ID means that the
// server also has an engine that uses no other server. The declaration is local to this replica, like SetMultiNode.
//
// Ownership: the lists must not be modified afterwards.
func (d *Directory) SetMultiNodeEngines(engines [][]string) {
	enginesByServer := map[string][][]string{}
	multiNode := map[string]bool{}
	for _, servers := range engines {
		for _, id := range servers {
			enginesByServer[id] = append(enginesByServer[id], servers)
			if len(servers) > 1 {
				multiNode[id] = true
			}
		}
	}
	d.enginesByServer.Store(&enginesByServer)
	d.SetMultiNode(multiNode)
}

// Shortfall describes a server that holds a longer prefix than its multi-node engine can load.
type Shortfall struct {
	Server string
	Chunks int // length of the prefix on Server
	// Limiter is the engine's server with the shortest prefix.
	Limiter       string
	LimiterChunks int // 0 if Limiter is not registered
}

// LimitToEngines reduces the prefix of each server of a multi-node engine to the prefix that all of the engine's
// servers hold, per tier. A server that is not registered holds nothing. A server with several engines keeps the
// best result. Entries of other servers, unregistered servers and shared pools are unchanged.
//
// found is a result of chunks.Table.Usable. LimitToEngines modifies it in place, keeps its sort order, and removes
// the servers whose engines can load nothing.
func (d *Directory) LimitToEngines(found []chunks.Prefix) ([]chunks.Prefix, []Shortfall) {
	declared := d.enginesByServer.Load()
	if declared == nil || len(*declared) == 0 {
		return found, nil
	}
	enginesByServer := *declared
	held := map[string]chunks.Prefix{} // by ID, for the registered servers of multi-node engines
	for _, prefix := range found {
		if enginesByServer[prefix.Instance] == nil {
			continue
		}
		if d.Members().IDs[prefix.Instance] {
			held[prefix.Instance] = prefix
		}
	}

	var shortfalls []Shortfall
	for i, own := range found {
		if _, applies := held[own.Instance]; !applies {
			continue
		}
		best := chunks.Prefix{Instance: own.Instance}
		bestLimiter := ""
		for _, servers := range enginesByServer[own.Instance] {
			common, limiter := commonPrefix(held, servers)
			if bestLimiter == "" || common.Chunks > best.Chunks {
				best.Chunks = common.Chunks
				bestLimiter = limiter
			}
			best.L1 = max(best.L1, common.L1)
			best.L2 = max(best.L2, common.L2)
		}
		found[i] = best
		if best.Chunks < own.Chunks {
			shortfalls = append(shortfalls,
				Shortfall{Server: own.Instance, Chunks: own.Chunks, Limiter: bestLimiter, LimiterChunks: best.Chunks})
		}
	}
	found = slices.DeleteFunc(found, func(prefix chunks.Prefix) bool { return prefix.Chunks == 0 })
	slices.SortFunc(found, func(a, b chunks.Prefix) int {
		return cmp.Or(cmp.Compare(b.Chunks, a.Chunks), strings.Compare(a.Instance, b.Instance),
			strings.Compare(a.Backend, b.Backend))
	})
	return found, shortfalls
}

// commonPrefix returns the prefix that all servers hold, per tier, and the server with the shortest prefix.
func commonPrefix(held map[string]chunks.Prefix, servers []string) (common chunks.Prefix, limiter string) {
	limiter = servers[0]
	common = held[limiter]
	for _, id := range servers[1:] {
		prefix := held[id]
		if prefix.Chunks < common.Chunks {
			common.Chunks = prefix.Chunks
			limiter = id
		}
		common.L1 = min(common.L1, prefix.L1)
		common.L2 = min(common.L2, prefix.L2)
	}
	return common, limiter
}
