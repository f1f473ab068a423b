package api

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/encoding/bytesize"
	"github.com/kvctrl/kvctrl/internal/limitreport"
	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
)

// This file finds the problems that GET /status and GET /admin/status report to operators.

// serverProblem is a problem of one MP server that needs an operator's action. The attention section of GET /status
// lists these problems.
type serverProblem struct {
	ID     string `json:"instance_id"`
	Code   string `json:"code"`   // a stable identifier, such as "same_id"
	Detail string `json:"detail"` // a description of the problem
	Advice string `json:"advice"` // the action that solves the problem
}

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

// serverProblems returns the problems of MP servers that are evident from the directory: rejected events, vanished
// servers, unusable or conflicting addresses, finished drains, and storage that departed servers have left behind. The
// result is never nil. checkServers finds the problems with the servers' settings.
func (s *Server) serverProblems(sample *planeSample) []serverProblem {
	problems := append([]serverProblem{}, s.limitProblems()...)
	problems = append(problems, s.vanishedProblems(sample.vanished)...)
	problems = append(problems, s.addressProblems(sample.Servers)...)
	problems = append(problems, s.finishedDrainProblems()...)
	return append(problems, s.orphanedStorageProblems()...)
}

// addressProblems returns a problem for each remote MP server that has registered a loopback address, and for each
// instance ID that two servers appear to share.
func (s *Server) addressProblems(registered []directory.Server) (problems []serverProblem) {
	for _, server := range registered {
		annotations := server.Annotations()
		if loopback.IsRemote(annotations.From, server.IP) {
			problems = append(problems, serverProblem{
				ID:   server.ID,
				Code: "unreachable_address",
				Detail: fmt.Sprintf(
					"registered the loopback address %s from another machine (%s), so no replica can reach it",
					server.Address(), annotations.From),
				Advice: "start the server with --coordinator-advertise-ip " +
					"(LMCache operator: spec.coordinator.advertiseIP)",
			})
		}
		if annotations.Before == "" {
			continue
		}
		now := s.opts.Now()
		registeredRecently := now.Sub(time.UnixMicro(int64(server.At))) < duplicateIDWindow
		if registeredRecently || s.arrivals.hasDuplicateProcess(server.ID, now) {
			problems = append(problems, serverProblem{
				ID:   server.ID,
				Code: "same_id",
				Detail: fmt.Sprintf("registered from %s, and shortly before from %s",
					server.Address(), annotations.Before),
				Advice: "if two servers are running, give each its own --instance-id; until then, lookups miss the " +
					"chunks of one of them",
			})
		}
	}
	return problems
}

// finishedDrainProblems returns a problem for each MP server whose drain has succeeded or failed. Such a server
// receives no copies until it restarts or an operator returns it to service.
func (s *Server) finishedDrainProblems() (problems []serverProblem) {
	for _, id := range s.opts.Directory.MarkedServers() {
		mark := s.opts.Directory.CopyMark(id)
		if !mark.Ended {
			continue
		}
		code, description, nextStep := s.describeDrain(id, mark)
		problems = append(problems, serverProblem{
			ID:     id,
			Code:   code,
			Detail: description + ", so it is not used as a copy target",
			Advice: nextStep + ", or return it to service: kvctrld undrain NAME",
		})
	}
	return problems
}

// codeGone is the code of orphanedStorageProblems. It is a notice, because every scale-in leaves such storage behind.
const codeGone = "gone"

// orphanedStorageProblems returns a problem for each MP server that left the fleet long ago, but whose local L2 storage
// is still indexed.
func (s *Server) orphanedStorageProblems() (problems []serverProblem) {
	bytesByServer := map[string]int64{}
	for _, usage := range s.opts.Directory.Chunks().StorageUsage() {
		if usage.Tier == chunks.L2 && !usage.Shared && !s.opts.Directory.IsTracked(usage.Instance) {
			bytesByServer[usage.Instance] += usage.Bytes
		}
	}
	for _, id := range slices.Sorted(maps.Keys(bytesByServer)) {
		problems = append(problems, serverProblem{
			ID:   id,
			Code: codeGone,
			Detail: fmt.Sprintf("left long ago, but %s on its local disks are still indexed",
				bytesize.Format(bytesByServer[id])),
			Advice: "if another server has the disks now, run kvctrld scan DIR --instance ID there; if they are " +
				"gone, run kvctrld forget NAME --storage, or wait until their index expires after 7 days",
		})
	}
	return problems
}

// The kinds of subjects by which replica.Problems groups equal problems.
const (
	kindServer = "MP server"
	kindPool   = "shared pool"
	kindTenant = "tenant"
	kindModel  = "model"
)

// describePlane adds the coordinator plane's summary and problems to the replica's status, which every port of the
// process serves as GET /admin/status.
func (s *Server) describePlane(status *replica.Status, problems *replica.Problems) {
	sample := s.takeSample()
	status.Servers = len(sample.Servers)
	status.ChunkSize = sample.ChunkSize
	status.HitRate = s.hitRateReport()
	describePrefixStore(sample.prefixStore, status, problems)
	for _, problem := range s.serverProblems(sample) {
		problems.Of(kindServer, problem.ID, replica.Problem{
			Reason: replica.Reason{Code: problem.Code, Detail: problem.Detail, Advice: problem.Advice},
			Urgent: problem.Code != codeDrained && problem.Code != codeDrainFailed && problem.Code != codeGone,
		})
	}
	s.addMissedHeartbeats(sample, problems)
	s.describeRouting(sample, status, problems)
	s.addTenantsOverQuota(problems)
	s.addUnmatchedPins(problems)
	s.addStorageProblems(sample.storage(), problems)
	limitreport.AddProblems(sample.limits(), problems)
	s.addIncompleteIndexes(sample.incomplete, problems)
}

// loopEnabled reports whether the background loop with the given name exists and runs periodically.
func (s *Server) loopEnabled(name string) bool {
	loop := s.opts.Loops[name]
	return loop != nil && loop.Interval > 0
}

// addMissedHeartbeats adds an urgent problem for each MP server whose last heartbeat is older than heartbeatWarningAge.
func (s *Server) addMissedHeartbeats(sample *planeSample, problems *replica.Problems) {
	nextStep := "if it is permanently gone, run kvctrld forget NAME"
	if s.loopEnabled("health") {
		nextStep = "it will expire soon, and registers again when it recovers"
	}
	for _, server := range sample.Servers {
		if age := sample.heartbeatAges[server.ID]; age > heartbeatWarningAge {
			problems.Of(kindServer, server.ID, replica.Problem{Urgent: true, Reason: replica.Reason{
				Code:   "silent",
				Detail: "no heartbeat for " + replica.Ago(age),
				Advice: "check that the server is running; " + nextStep,
			}})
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
		problems.Of(kindTenant, cmp.Or(salt, "_default"), replica.Problem{Urgent: true, Reason: replica.Reason{
			Code:   "tenant_over_quota",
			Detail: fmt.Sprintf("uses %s, over its quota of %s%s", used, quota, consequence),
			Advice: advice + "if the quota is too low, raise it now: kvctrld quota NAME SIZE",
		}})
	}
}

// addIncompleteIndexes adds a notice for each cache whose index may be incomplete. The notices are not urgent, because
// the index converges as chunks are replaced.
func (s *Server) addIncompleteIndexes(caches []Incomplete, problems *replica.Problems) {
	for _, cache := range caches {
		tier := strings.ToUpper(cache.Tier)
		reason := replica.Reason{
			Code:   "incomplete",
			Detail: tier + " index may be incomplete (" + cache.Why + ")",
			Advice: cache.advice(),
		}
		if !cache.eventsWereLost() {
			reason.Detail = tier + " may hold more chunks than are indexed (stored before the server started)"
		}
		if cache.Instance == nil {
			reason.Code = "pool_incomplete"
			problems.Of(kindPool, *cache.Backend, replica.Problem{Reason: reason})
			continue
		}
		if !s.opts.Directory.IsActive(*cache.Instance) { // No server is left that could list the backend for a repair.
			reason.Advice = "the server has left; if it is permanently gone, run kvctrld forget NAME --storage"
		}
		problems.Of(kindServer, *cache.Instance, replica.Problem{Reason: reason})
	}
}
