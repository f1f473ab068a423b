package evict

import (
	"cmp"
	"slices"

	"github.com/zeebo/xxh3"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2type"
)

// A server that has lost its connection to a shared store still confirms deletes. This file passes those deletes to the
// pool's other servers, so that one server cannot stall eviction for all.

// substituteFor returns the server that deletes a victim in place of its deleter, or else the deleter itself.
func (s *selection) substituteFor(v *victim) *directory.Server {
	pool := v.goal.in(v.pool)
	if isShared := pool.Instance == ""; !isShared {
		return v.deleter
	}
	history := s.histories[pool]
	if history.substitute != "" && history.isSilent(v.deleter.ID) {
		return cmp.Or(s.deleterIfAble(pool.goal.reason, history.substitute, pool.Pool), v.deleter)
	}
	// The writer always gets the first attempt. If its reports are merely late, it would otherwise still consider the
	// key stored (see package l2adapter).
	if history.disconnected[v.deleter.ID] {
		if _, isRetry := history.unreported[v.Name()]; isRetry {
			return cmp.Or(s.chooseAlternative(pool, v.Hash), v.deleter)
		}
	}
	return v.deleter
}

// chooseAlternative returns the server that repeats a delete of a disconnected one, or nil.
func (s *selection) chooseAlternative(pool goalPool, hash []byte) *directory.Server {
	servers, cached := s.alternatives[pool]
	if !cached {
		servers = s.alternativesIn(pool, s.histories[pool])
		s.alternatives[pool] = servers
	}
	if len(servers) == 0 { // Any of them may be the first to recover.
		return s.anySharedDeleter(pool.goal.reason, pool.Pool, hash)
	}
	// The choice is stable, so that the next round can probe this server if it is silent too.
	return &servers[xxh3.Hash(hash)%uint64(len(servers))]
}

// alternativesIn returns the servers of a shared pool that can delete now, and are not considered disconnected.
func (p *planner) alternativesIn(pool goalPool, history poolHistory) []directory.Server {
	return slices.DeleteFunc(p.sharedDeleters(pool.goal.reason, pool.Pool), func(server directory.Server) bool {
		return history.disconnected[server.ID]
	})
}

// hasInterchangeableServers reports whether each server of a pool deletes and reports the keys of all the others.
func hasInterchangeableServers(pool directory.Pool) bool {
	adapter := l2type.Of(pool.Backend)
	return pool.Instance == "" && adapter.Deletes == l2type.DeletesAnyKey && adapter.Reports != l2type.ReportsOwnKeys
}
