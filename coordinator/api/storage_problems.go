package api

import (
	"fmt"
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/internal/storage/evict"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/l2policy"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

// This file finds the problems of L2 pools.

const (
	codePoolOverLimit    = "pool_over_limit"
	codePoolOverCapacity = "pool_over_capacity"
	codePoolLimitUnknown = "pool_limit_unknown"
	codeExpiryStalled    = "pool_expiry_stalled"
	codeLimitUnused      = "l2_limit_unused"
	codeStoresFailing    = "l2_stores_failing"
	codeSettingsDiffer   = "storage_settings_differ"

	// overCapacityFactor allows for the delay of LMCache's own eviction.
	overCapacityFactor = 1.1
)

func storageProblem(urgent bool, code, advice, format string, args ...any) replica.Problem {
	return replica.Problem{
		Urgent: urgent, Reason: replica.Reason{Code: code, Detail: fmt.Sprintf(format, args...), Advice: advice},
	}
}

// poolProblems returns the problems of one pool. A pool that no server mounts cannot grow, so it only gets notices.
func (s *Server) poolProblems(view *storageView, pool evict.PoolUsage) (problems []replica.Problem) {
	isMounted := func() bool { return len(s.opts.Directory.MountingServers(pool.Pool)) > 0 }
	report, limit := view.reports[pool.Pool], view.limit(pool)
	if stall := report.LimitStall; stall != nil && limit > 0 && pool.Bytes > limit {
		cause, advice := describeStall(stall)
		problems = append(problems, storageProblem(stall.Cause != l2policy.NoServer, codePoolOverLimit, advice,
			"L2 (%s) holds %s, over its limit of %s, and eviction makes no progress: %s",
			pool.Backend, l2policy.FormatBytes(pool.Bytes), l2policy.FormatBytes(limit), cause))
	}
	if stall := report.ExpiryStall; stall != nil {
		cause, advice := describeStall(stall)
		problems = append(problems, storageProblem(true, codeExpiryStalled, advice,
			"idle chunks in L2 (%s) are not being deleted: %s", pool.Backend, cause))
	}
	switch {
	case limit > 0:
	case pool.Capacity > 0 && float64(pool.Bytes) > overCapacityFactor*float64(pool.Capacity):
		problems = append(problems, storageProblem(isMounted(), codePoolOverCapacity,
			"LMCache counts only what its running process has stored; to enforce the capacity, start all replicas "+
				"with --l2-limit declared",
			"L2 (%s) holds %s, over its declared capacity of %s",
			pool.Backend, l2policy.FormatBytes(pool.Bytes), l2policy.FormatBytes(pool.Capacity)))
	case view.Policy.Setting(pool.Backend) == l2policy.Declared && isMounted():
		problems = append(problems, storageProblem(true, codePoolLimitUnknown,
			"give the adapter a size: --l2-limit "+pool.Backend+"=SIZE",
			"L2 (%s) has no limit: --l2-limit is declared, but no capacity is declared for this adapter", pool.Backend))
	}
	return problems
}

// describeStall returns the cause of a stalled eviction, and what to do about it.
func describeStall(stall *l2policy.Stall) (cause, advice string) {
	switch stall.Cause {
	case l2policy.NoServer:
		return "no registered server can delete from it", "start a server that uses this storage"
	case l2policy.Pinned:
		return "the remaining chunks are pinned", "release pins (see kvctrld pins), or raise --l2-limit"
	case l2policy.RequestsFail:
		return "delete requests fail: " + stall.Error,
			"check the server's HTTP port and its log, and see kvctrld events --kind evict"
	}
	return "the server reports no deletes", "check that the server may delete from the storage and can send its " +
		"events; if the files were removed by other means, correct the index with kvctrld scan"
}

func failingStoresProblem(failures hitrate.StoreFailures) replica.Problem {
	return storageProblem(true, codeStoresFailing,
		"check the server's log and the free space; to keep the storage from filling, set --l2-limit",
		"L2 stores are failing, so its storage may be full or unreachable (%d of the last %d objects)",
		failures.Failed, failures.Submitted)
}

// eachStorageProblem calls visit for each problem, with the kind and name of its subject, or empty strings.
func (s *Server) eachStorageProblem(view *storageView, visit func(kind, name string, problem replica.Problem)) {
	inUse := map[string]bool{l2policy.AnyAdapter: true}
	for _, pool := range view.pools {
		inUse[pool.Backend] = true
		kind, name := kindServer, pool.Instance
		if name == "" {
			kind, name = kindPool, pool.Backend
		}
		for _, problem := range s.poolProblems(view, pool) {
			visit(kind, name, problem)
		}
	}
	for _, id := range slices.Sorted(maps.Keys(view.failingStores)) {
		visit(kindServer, id, failingStoresProblem(view.failingStores[id]))
	}
	for _, adapter := range slices.Sorted(maps.Keys(view.Policy.Limits)) {
		if !inUse[adapter] && len(view.pools) > 0 {
			visit("", "", storageProblem(false, codeLimitUnused, "kvctrld storage lists the pools and their adapters",
				"--l2-limit names the adapter %s, which no MP server uses", adapter))
		}
	}
	for _, id := range slices.Sorted(maps.Keys(view.Dissent)) {
		visit("", "", storageProblem(true, codeSettingsDiffer,
			"the leader's settings apply, so they would change with an election; give all replicas the same settings",
			"replicas have different storage settings: %s has %s, but the leader %s has %s",
			id, view.Dissent[id], view.Leader, view.Policy))
	}
}

// addStorageProblems adds the problems of pools and of their settings to the status.
func (s *Server) addStorageProblems(view *storageView, problems *replica.Problems) {
	s.eachStorageProblem(view, func(kind, name string, problem replica.Problem) {
		if kind == "" {
			problems.Add(problem)
		} else {
			problems.Of(kind, name, problem)
		}
	})
}

// countStorageProblems returns the number of urgent problems with each code.
func (s *Server) countStorageProblems(view *storageView) map[string]int {
	counts := map[string]int{
		codePoolOverLimit: 0, codePoolOverCapacity: 0, codePoolLimitUnknown: 0, codeExpiryStalled: 0,
		codeStoresFailing: 0, codeSettingsDiffer: 0,
	}
	s.eachStorageProblem(view, func(_, _ string, problem replica.Problem) {
		if problem.Urgent {
			counts[problem.Code]++
		}
	})
	return counts
}
