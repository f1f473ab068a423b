package api

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/encoding/bytesize"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/health/timeouts"
	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
	"github.com/kvctrl/kvctrl/registry"
)

// This file finds the problems that GET /status and GET /admin/status report to operators.

const (
	// duplicateIDWindow is how long an instance ID is reported as possibly shared by two MP servers, after the ID's
	// address has changed or two processes have sent events under it.
	duplicateIDWindow = 10 * time.Minute

	// heartbeatWarningAge is the time without a heartbeat after which an MP server is reported as a problem. With the
	// default timeout, the server expires soon afterwards.
	heartbeatWarningAge = 20 * time.Second

	// overQuotaFactor is the ratio of a tenant's usage to its quota above which the tenant is reported as a problem.
	// A smaller excess is normal, because eviction takes a few seconds.
	overQuotaFactor = 1.5
)

// describePlane adds the coordinator plane's summary and problems to the replica's status, which every port of the
// process serves as GET /admin/status.
func (s *Server) describePlane(status *replica.Status, problems *replica.Problems) {
	sample := s.takeSample()
	status.Servers = len(sample.Servers)
	status.ChunkSize = sample.ChunkSize
	status.HitRate = s.hitRateReport()
	s.describePrefixStore(sample.prefixStore, status, problems)
	s.addRejectedEvents(problems)
	s.addVanishedServers(sample.vanished, problems)
	s.addAddressProblems(sample.Servers, problems)
	s.addFinishedDrains(problems)
	s.addOrphanedStorage(problems)
	s.addMissedHeartbeats(sample, problems)
	s.addCommandTimeouts(sample.Servers, problems)
	s.addCountedFailures(status.HitRate, problems)
	addHitRateDrop(status.HitRate, problems)
	s.addAgentProblems(sample.Servers, problems)
	s.describeRouting(sample, status, problems)
	s.addTenantsOverQuota(problems)
	s.addUnmatchedPins(problems)
	s.addStorageProblems(sample.storage(), problems)
	replica.AddLimitProblems(sample.limits(), problems)
	s.addIncompleteIndexes(sample.incomplete, problems)
}

// addAddressProblems adds a problem for each remote MP server that has registered a loopback address, and for each
// instance ID that two servers appear to share.
func (s *Server) addAddressProblems(registered []directory.Server, problems *replica.Problems) {
	for _, server := range registered {
		annotations := server.Annotations()
		if loopback.IsRemote(annotations.From, server.IP) {
			problems.AddFinding(problem.UnreachableAddress.Newf(
				"registered the loopback address %s from another machine (%s), so no replica can reach it",
				server.Address(), annotations.From).Of(problem.Server, server.ID))
		}
		if annotations.Before == "" {
			continue
		}
		now := s.opts.Now()
		registeredRecently := now.Sub(time.UnixMicro(int64(server.At))) < duplicateIDWindow
		if registeredRecently || s.arrivals.hasDuplicateProcess(server.ID, now) {
			problems.AddFinding(problem.SameID.Newf("registered from %s, and shortly before from %s",
				server.Address(), annotations.Before).Of(problem.Server, server.ID))
		}
	}
}

// addFinishedDrains adds a notice for each MP server whose drain has succeeded or failed. Such a server receives no
// copies until it restarts or an operator returns it to service.
func (s *Server) addFinishedDrains(problems *replica.Problems) {
	for _, id := range s.opts.Directory.MarkedServers() {
		mark := s.opts.Directory.CopyMark(id)
		if !mark.Ended {
			continue
		}
		code, description, nextStep := s.describeDrain(id, mark)
		problems.AddFinding(problem.Lookup(code).New(description+", so it is not used as a copy target").
			WithAdvice(nextStep+", or return it to service: kvctrld undrain NAME").Of(problem.Server, id))
	}
}

// addOrphanedStorage adds a notice for each MP server that left the fleet long ago, but whose local L2 storage is still
// indexed. Every scale-in leaves such storage behind.
func (s *Server) addOrphanedStorage(problems *replica.Problems) {
	bytesByServer := map[string]int64{}
	for _, usage := range s.opts.Directory.Chunks().StorageUsage() {
		if usage.Tier == chunks.L2 && !usage.Shared && !s.opts.Directory.IsTracked(usage.Instance) {
			bytesByServer[usage.Instance] += usage.Bytes
		}
	}
	for _, id := range slices.Sorted(maps.Keys(bytesByServer)) {
		problems.AddFinding(problem.Gone.Newf("left long ago, but %s on its local disks are still indexed",
			bytesize.Format(bytesByServer[id])).Of(problem.Server, id))
	}
}

// loopEnabled reports whether the background loop with the given name exists and runs periodically.
func (s *Server) loopEnabled(name string) bool {
	loop := s.opts.Loops[name]
	return loop != nil && loop.Interval > 0
}

// addMissedHeartbeats adds an urgent problem for each MP server whose last heartbeat is older than heartbeatWarningAge.
func (s *Server) addMissedHeartbeats(sample *planeSample, problems *replica.Problems) {
	advice := problem.Silent.Remedy
	if s.loopEnabled("health") {
		advice = "check that the server is running; it will expire soon, and registers again when it recovers"
	}
	if s.opts.Directory.AwaitingContact() {
		advice = restoredAdvice
	}
	for _, server := range sample.Servers {
		if age := sample.heartbeatAges[server.ID]; age > heartbeatWarningAge {
			silent := problem.Silent.New("no heartbeat for " + replica.Ago(age)).WithAdvice(advice)
			problems.AddFinding(silent.Of(problem.Server, server.ID))
		}
	}
}

// addCommandTimeouts adds a problem for each MP server whose latest delete or prefetch timed out.
func (s *Server) addCommandTimeouts(registered []directory.Server, problems *replica.Problems) {
	unanswered := timeouts.Find(s.opts.State.Registry(), s.opts.Now(), registry.CommandDelete, registry.CommandPrefetch)
	for _, server := range registered {
		if finding, ok := unanswered.Finding(problem.ServerTimeouts, server.ID, server.At); ok {
			problems.AddFinding(finding.Of(problem.Server, server.ID))
		}
	}
}

// addTenantsOverQuota adds an urgent problem for each tenant whose L2 usage exceeds overQuotaFactor times its quota.
func (s *Server) addTenantsOverQuota(problems *replica.Problems) {
	evidence := sync.OnceValue(s.collectEvictionEvidence)
	dir := s.opts.Directory
	if !dir.HasQuotas() {
		return
	}
	usage := dir.Chunks().BytesByTenant(chunks.L2)
	var overQuota []string
	for salt, bytes := range usage {
		if quota := dir.EffectiveQuota(salt); quota >= 0 && float64(bytes) > overQuotaFactor*float64(quota) {
			overQuota = append(overQuota, salt)
		}
	}
	slices.Sort(overQuota)
	for _, salt := range overQuota {
		consequence, advice := evidence().describe(salt, usage[salt]-dir.EffectiveQuota(salt))
		used, quota := bytesize.Pair(usage[salt], dir.EffectiveQuota(salt))
		problems.AddFinding(problem.TenantOverQuota.Newf("uses %s, over its quota of %s%s", used, quota, consequence).
			WithAdvice(advice+problem.TenantOverQuota.Remedy).Of(problem.Tenant, cmp.Or(salt, "_default")))
	}
}

// addIncompleteIndexes adds a notice for each cache whose index may be incomplete. The notices are not urgent, because
// the index converges as chunks are replaced.
func (s *Server) addIncompleteIndexes(caches []Incomplete, problems *replica.Problems) {
	scraped := s.hitRateReport()
	for _, cache := range caches {
		if !s.deservesNotice(&cache) {
			continue
		}
		tier := strings.ToUpper(cache.Tier)
		detail := tier + " index may be incomplete (" + cache.Why + ")"
		advice := cache.advice(scraped)
		if !cache.eventsWereLost() {
			detail = tier + " may hold more chunks than are indexed (stored before the server started)"
		}
		if cache.Instance == nil {
			problems.AddFinding(
				problem.PoolIncomplete.New(detail).WithAdvice(advice).Of(problem.SharedPool, *cache.Backend))
			continue
		}
		if s.opts.Directory.HasVanished(*cache.Instance) {
			advice = "the repair waits for the server to return; if it is permanently gone, run kvctrld forget NAME " +
				"--storage"
		} else if !s.opts.Directory.IsActive(*cache.Instance) { // No server could list the backend for a repair.
			advice = "the server has left; if it is permanently gone, run kvctrld forget NAME --storage"
		}
		problems.AddFinding(problem.Incomplete.New(detail).WithAdvice(advice).Of(problem.Server, *cache.Instance))
	}
}
