package api

import (
	"context"
	"maps"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/cluster/leaderrpc"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/storage/evict"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
	"github.com/kvctrl/kvctrl/internal/telemetry/scrape"
)

// This file has GET /storage and the metrics of L2 pools.

// storageView joins this replica's pools with what the leader knows about them.
type storageView struct {
	pools []evict.PoolUsage
	// limits holds the most lenient limit of each pool, and unused the leader's selectors that select no pool.
	limits    map[directory.Pool]l2policy.Limit
	unused    []string
	maxIdle   time.Duration
	unmanaged map[directory.Pool]pools.Obstacle
	// Report is the leader's if fromLeader is true. Otherwise it has only this replica's policy.
	l2policy.Report
	fromLeader bool
	reports    map[directory.Pool]l2policy.PoolReport
	// failingStores holds the MP servers whose L2 stores fail, by ID.
	failingStores map[string]hitrate.StoreFailures
	// heartbeatAges returns the result of fetchHeartbeatAges, which it calls at most once.
	heartbeatAges func() map[string]time.Duration
}

// viewStorage waits for the leader until the timeout. A follower gets the pools' evictions only if it asks for them.
func (s *Server) viewStorage(ctx context.Context, timeout time.Duration, evictions bool) *storageView {
	dir := s.opts.Directory
	view := &storageView{
		pools:   evict.ListPools(dir.Chunks(), dir.Capacities()),
		limits:  map[directory.Pool]l2policy.Limit{},
		reports: map[directory.Pool]l2policy.PoolReport{},
	}
	view.heartbeatAges = sync.OnceValue(func() map[string]time.Duration {
		return s.fetchHeartbeatAges(dir.State().Servers, timeout)
	})
	if commander := s.opts.Commander; commander != nil {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		report, err := commander.StorageReport(ctx, evictions)
		view.Report = report
		view.fromLeader = err == nil
		if err != nil {
			view.Report = commander.LocalStorageReport()
		}
	}
	for _, report := range view.Pools {
		view.reports[directory.Pool{Instance: report.Instance, Backend: report.Backend}] = report
	}
	policies := l2policy.PoliciesOf(view.Report)
	described := evict.Describe(dir, view.pools)
	view.maxIdle = policies.MaxIdle()
	view.unused = l2policy.Unused(view.Policy, described)
	for i, limit := range policies.Limits(described) {
		view.limits[view.pools[i].Pool] = limit
	}
	view.unmanaged = pools.Unmanaged(dir, slices.Collect(maps.Keys(view.limits))...)
	if report := s.hitRateReport(); report != nil {
		view.failingStores = report.FailingStores
	}
	return view
}

// limit returns the limit of a pool in bytes, or 0 if it has none.
func (v *storageView) limit(pool evict.PoolUsage) int64 { return v.limits[pool.Pool].Bytes }

// storageResponse is the response of GET /storage. A pointer is nil if the value is unknown or not set.
type storageResponse struct {
	MaxIdleSeconds *int64        `json:"max_idle_seconds"`
	Pools          []storagePool `json:"pools"`
}

type storagePool struct {
	Name        string              `json:"name"`
	Instance    *string             `json:"instance_id"`
	Backend     string              `json:"backend"`
	Shared      bool                `json:"shared"`
	Servers     int                 `json:"servers"`
	InstanceIDs []string            `json:"instance_ids"`
	Locations   []string            `json:"locations"`
	Complete    bool                `json:"complete"`
	Used        int64               `json:"used_bytes"`
	Keys        int64               `json:"keys"`
	Limit       *int64              `json:"limit_bytes"`
	Capacity    *int64              `json:"capacity_bytes"`
	Evicted     *l2policy.Evictions `json:"evicted"`
	LastEvicted *rest.Seconds       `json:"last_evicted_at"`
	Problems    []problem.Reason    `json:"problems"`
}

// nilIfZero returns a pointer to a value, or nil for the zero value.
func nilIfZero[T comparable](value T) *T {
	if value == *new(T) {
		return nil
	}
	return &value
}

// handleStorage handles GET /storage.
func (s *Server) handleStorage(w http.ResponseWriter, r *http.Request) error {
	view := s.viewStorage(r.Context(), leaderrpc.Timeout, true)
	response := storageResponse{
		MaxIdleSeconds: nilIfZero(int64(view.maxIdle.Seconds())),
		Pools:          make([]storagePool, 0, len(view.pools)),
	}
	for _, usage := range view.pools {
		report := view.reports[usage.Pool]
		servers := s.opts.Directory.MountingServers(usage.Pool)
		pool := storagePool{
			Name:        pools.Name(s.opts.Directory, usage.Pool),
			Instance:    nilIfZero(usage.Instance),
			Backend:     topology.Type(usage.Backend),
			Shared:      usage.Instance == "",
			Servers:     len(servers),
			InstanceIDs: make([]string, len(servers)),
			Locations:   pools.Locations(s.opts.Directory, usage.Pool),
			Complete:    pools.IsComplete(s.opts.Directory, usage.Pool),
			Used:        usage.Bytes,
			Keys:        usage.Keys,
			Limit:       nilIfZero(view.limit(usage)),
			Capacity:    nilIfZero(usage.Capacity),
			LastEvicted: optionalTimestamp(report.LastEvicted.UnixMicro()),
			Problems:    []problem.Reason{},
		}
		for i, server := range servers {
			pool.InstanceIDs[i] = server.ID
		}
		if view.fromLeader {
			pool.Evicted = &report.Evicted
		}
		for _, problem := range s.poolProblems(view, usage) {
			pool.Problems = append(pool.Problems, problem.Reason)
		}
		for _, server := range servers { // LMCache's counters do not say which of a server's adapters fails.
			if failures, failing := view.failingStores[server.ID]; failing {
				reason := s.failingStoresProblem(view, server.ID, failures).Reason
				reason.Detail = "MP server " + server.ID + ": " + reason.Detail
				pool.Problems = append(pool.Problems, reason)
				break
			}
		}
		response.Pools = append(response.Pools, pool)
	}
	return s.WriteJSON(w, http.StatusOK, response)
}

// storageFeature returns GET /storage and the metrics of L2 pools.
func (s *Server) storageFeature() feature {
	size := func(name, help string, value func(*storageView, evict.PoolUsage) *int64) metricFamily {
		return metricFamily{Name: name, Help: help, Kind: scrape.Gauge, Labels: []string{"pool"},
			Values: func(sample *planeSample, emit func(float64, ...string)) {
				for _, pool := range sample.storage().pools {
					if bytes := value(sample.storage(), pool); bytes != nil {
						emit(float64(*bytes), pools.Name(s.opts.Directory, pool.Pool))
					}
				}
			}}
	}
	return feature{
		routes: []replica.Route{s.readRoute("/storage", s.handleStorage, "Storage",
			"List the L2 pools with their usage, limits, evictions and problems")},
		metrics: []metricFamily{
			size("kvctrl_coordinator_pool_used_bytes",
				"Indexed bytes in each L2 pool. A pool is named as in kvctrld storage, such as mp-1/fs or shared/s3.",
				func(_ *storageView, pool evict.PoolUsage) *int64 { return &pool.Bytes }),
			size("kvctrl_coordinator_pool_limit_bytes", "Limit of each L2 pool that has one (--l2-limit).",
				func(v *storageView, pool evict.PoolUsage) *int64 { return nilIfZero(v.limit(pool)) }),
			size("kvctrl_coordinator_pool_capacity_bytes", "Capacity of each L2 pool whose MP server declares one.",
				func(_ *storageView, pool evict.PoolUsage) *int64 { return nilIfZero(pool.Capacity) }),
			s.evictionMetric("kvctrl_coordinator_pool_evicted_keys_total", "Keys",
				func(a l2policy.Amount) int64 { return a.Keys }),
			s.evictionMetric("kvctrl_coordinator_pool_evicted_bytes_total", "Bytes",
				func(a l2policy.Amount) int64 { return a.Bytes }),
		},
	}
}

// evictionMetric returns a counter of evictions by pool and reason. A reason has a series if it is enabled or has
// evicted something.
func (s *Server) evictionMetric(name, unit string, value func(l2policy.Amount) int64) metricFamily {
	return metricFamily{
		Name: name, Kind: scrape.Counter, Labels: []string{"pool", "reason"},
		Help: unit + " evicted from each L2 pool, by reason: limit, idle or quota. Only the leader reports this " +
			"counter, which starts at 0 when it is elected.",
		Values: func(sample *planeSample, emit func(float64, ...string)) {
			view := sample.storage()
			if !view.fromLeader || view.Leader != s.opts.Commander.LocalStorageReport().Leader {
				return
			}
			hasQuotas := s.opts.Directory.HasQuotas()
			for _, pool := range view.pools {
				series := func(reason string, enabled bool, amount l2policy.Amount) {
					if enabled || amount.Keys > 0 {
						emit(float64(value(amount)), pools.Name(s.opts.Directory, pool.Pool), reason)
					}
				}
				evicted := view.reports[pool.Pool].Evicted
				series("limit", view.limit(pool) > 0, evicted.Limit)
				series("idle", view.maxIdle > 0, evicted.Idle)
				series("quota", hasQuotas, evicted.Quota)
			}
		},
	}
}
