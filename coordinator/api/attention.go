package api

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/httpapi/scrape"
	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
)

// concern is something about an MP server that only a person can mend.
type concern struct {
	ID     string `json:"instance_id"`
	Code   string `json:"code"`
	Detail string `json:"detail"`
	Advice string `json:"advice"`
}

// movedFor is how long a server that has changed its address may be two.
const movedFor = 10 * time.Minute

// attention lists what is wrong with who MP servers say they are, and what those have left behind that
// nobody has heard of for long.
func (s *Server) attention(now *sample) []concern {
	all := append([]concern{}, s.limitConcerns()...)
	for _, m := range now.Servers {
		if loopback.Astray(m.Notes().From, m.IP) {
			all = append(all, concern{m.ID, "unreachable_address",
				fmt.Sprintf("registered the loopback address %s from another machine (%s), so no replica can reach it",
					m.Address(), m.Notes().From),
				"start the server with --coordinator-advertise-ip (LMCache operator: spec.coordinator.advertiseIP)"})
		}
		moved := s.opts.Now().Sub(time.UnixMicro(int64(m.At))) < movedFor
		if before := m.Notes().Before; before != "" && (moved || s.arrivals.disputed(m.ID, s.opts.Now())) {
			all = append(all, concern{m.ID, "same_id",
				fmt.Sprintf("registered from %s, and shortly before from %s", m.Address(), before),
				"if two servers are running, give each its own --instance-id; until then, lookups miss the " +
					"chunks of one of them"})
		}
	}
	for _, id := range s.opts.Directory.AllCopying() {
		if x := s.opts.Directory.Mark(id); x.Ended {
			code, how, then := drainOf(x)
			all = append(all, concern{id, code, how + ", so it is not used as a copy target",
				then + ", or return it to service: kvctrld drain NAME --stop"})
		}
	}
	left := map[string]int64{}
	for _, u := range s.opts.Directory.Chunks().Usage() {
		if u.Tier == chunks.L2 && !u.Shared && !s.opts.Directory.Remembers(u.Instance) {
			left[u.Instance] += u.Bytes
		}
	}
	for _, id := range slices.Sorted(maps.Keys(left)) {
		all = append(all, concern{id, "gone",
			fmt.Sprintf("left long ago, but %s GiB on its local disks are still indexed",
				replica.GiB(float64(left[id])/gib)),
			"if the disks are gone too, run kvctrld forget NAME --storage"})
	}
	return all
}

// longSilent is when a server is late with its heartbeats. It is removed soon after.
const longSilent = 20 * time.Second

// muchOver is how many times its quota a tenant may store before people should know: eviction takes some seconds.
const muchOver = 1.5

// repairs maps each way to repair an incomplete index to the advice for the operator.
var repairs = map[string]string{
	repairTurnover: "no action needed: the index is repaired automatically as the server's L1 turns over, and " +
		"lookups may be inaccurate only for the affected chunks until then. To prevent event loss, run " +
		"kvctrld relay next to each server",
	repairRestart: "no action needed: automatic repair starts when all replicas run this release and the cluster " +
		"has reached format level 4",
	repairListing: "no action needed: the next L2 reconciliation will repair the index",
	repairNone: "no action needed: this backend cannot be listed for reconciliation, but newly stored " +
		"chunks are indexed",
}

// describe adds the MP servers to what all ports show.
func (s *Server) describe(st *replica.Status, wrong *replica.Problems) {
	now := s.sample()
	st.Servers, st.ChunkSize = len(now.Servers), now.ChunkSize
	describePrefixStore(now.prefixes, st, wrong)
	add := func(id string, urgent bool, code, detail, advice string) {
		kind := "MP server"
		if strings.HasPrefix(code, "pool") {
			kind = "shared pool"
		} else if strings.HasPrefix(code, "tenant") {
			kind = "tenant"
		}
		wrong.Of(kind, id, replica.Problem{
			Reason: replica.Reason{Code: code, Detail: detail, Advice: advice}, Urgent: urgent})
	}
	for _, c := range s.attention(now) {
		add(c.ID, c.Code != drained && c.Code != drainFailed, c.Code, c.Detail, c.Advice)
	}
	runs := func(loop string) bool { l := s.opts.Loops[loop]; return l != nil && l.Interval > 0 }
	whatOfSilent, whatOfMore := "if it is permanently gone, run kvctrld forget NAME", ""
	if runs("health") {
		whatOfSilent = "it will be removed soon, and registers again when it recovers"
	}
	if runs("eviction") {
		whatOfMore = ", so the excess is being evicted"
	}
	for _, m := range now.Servers {
		if silent := now.silence[m.ID]; silent > longSilent {
			add(m.ID, true, "silent", "no heartbeat for "+replica.Ago(silent),
				"check that the server is running; "+whatOfSilent)
		}
	}
	s.describeRouting(now, st, wrong)
	tenants, _ := s.tenants(chunks.L2.String())
	for _, salt := range slices.Sorted(maps.Keys(tenants)) {
		used, most := float64(tenants[salt].Usage), float64(s.opts.Directory.Limit(salt))/gib
		if most >= 0 && used > muchOver*most {
			add(cmp.Or(salt, "_default"), true, "tenant_over_quota",
				fmt.Sprintf("uses %s GiB, over its quota of %s GiB%s", replica.GiB(used), replica.GiB(most),
					whatOfMore),
				"if the quota is too low, raise it now: kvctrld quota NAME GIB")
		}
	}
	for _, p := range now.incomplete { // an event gap is a notice: the index converges as chunks are replaced
		lost := p.lost()
		detail := strings.ToUpper(p.Tier) + " index may be incomplete (" + p.Why + ")"
		if !lost {
			detail = strings.ToUpper(p.Tier) +
				" may hold more chunks than are indexed (stored before the server started)"
		}
		switch {
		case p.Instance == nil:
			add(*p.Backend, false, "pool_incomplete", detail, repairs[p.Repair])
		case !s.opts.Directory.Known(*p.Instance): // so nobody can list it
			add(*p.Instance, false, "incomplete", detail,
				"the server has left; if it is permanently gone, run kvctrld forget NAME --storage")
		default:
			add(*p.Instance, false, "incomplete", detail, repairs[p.Repair])
		}
	}
}

// Incomplete is a part of the cache about which events are lost: chunks there may be unknown, or
// known and gone.
type Incomplete struct {
	Instance *string       `json:"instance_id"` // null for a shared pool
	Tier     string        `json:"tier"`
	Backend  *string       `json:"backend"` // null for all of L1
	Since    *rest.Seconds `json:"since"`
	Batches  int64         `json:"missing_batches"`
	Events   int64         `json:"events_dropped"`
	Why      string        `json:"why"`
	Repair   string        `json:"repaired_by"`
}

// lost reports whether events are certainly lost: else there may only be what a server had when it was started.
func (i *Incomplete) lost() bool { return i.Tier == chunks.L1.String() || i.Batches+i.Events > 0 }

// The values of Incomplete.Repair.
const (
	repairTurnover = "turnover" // the leader repairs L1 as the server replaces its contents
	repairRestart  = "restart"  // below format level 4, only a restart of the server repairs L1
	repairListing  = "listing"  // the leader compares an L2 pool with a listing of its keys
	repairNone     = "nothing"  // LMCache cannot list the L2 pool
)

// incompletes lists the L1 caches and L2 pools whose index may be wrong.
func incompletes(d *directory.Directory) []Incomplete {
	all := []Incomplete{}
	l1Repair := repairTurnover
	if !d.KnowsLevel4() {
		l1Repair = repairRestart
	}
	for _, s := range d.Streams() {
		if s.Gap {
			all = append(all, Incomplete{
				Instance: &s.Instance,
				Tier:     chunks.L1.String(),
				Since:    at(s.GapSince),
				Batches:  s.Missing,
				Events:   s.Dropped,
				Why:      "events were lost",
				Repair:   l1Repair,
			})
		}
	}
	for _, l := range d.Losses() {
		one := Incomplete{&l.Instance, chunks.L2.String(), &l.Backend, at(l.Since), l.Batches, l.Events,
			"events were lost", repairListing}
		if l.Instance == "" {
			one.Instance = nil
		}
		if !l.Certain {
			one.Why = "a server that uses this backend started without reporting its existing contents, or did not " +
				"report deletes"
		}
		if l.Unlistable {
			one.Repair = repairNone
		}
		all = append(all, one)
	}
	return all
}

// healing is the section of GET /status about what is incomplete.
type healing struct {
	Incomplete []Incomplete `json:"incomplete"`
	Repairing  bool         `json:"repairing"`
	Repairs    uint64       `json:"repairs_completed"`
	Added      uint64       `json:"keys_added"`
	Removed    uint64       `json:"keys_removed"`
}

// repairing has the metrics of what is incomplete, and of comparing it with what servers list.
func (s *Server) repairing() part {
	return part{metrics: []family{
		{Name: "kvctrl_coordinator_incomplete_holders", Kind: scrape.Gauge, Labels: []string{"tier", "repaired_by"},
			Help: "Number of L1 caches and L2 storage pools whose index may be incomplete, by tier and repair " +
				"method: turnover of L1, a key listing that the leader requests, an MP server restart (only below " +
				"format level 4), or none.",
			Values: func(s *sample, emit func(float64, ...string)) {
				n := map[string]int{}
				for _, one := range s.incomplete {
					n[one.Repair]++
				}
				emit(float64(n[repairTurnover]), "l1", repairTurnover)
				emit(float64(n[repairRestart]), "l1", repairRestart)
				emit(float64(n[repairListing]), "l2", repairListing)
				emit(float64(n[repairNone]), "l2", repairNone)
			}},
		counter("kvctrl_coordinator_repairs_total",
			"Number of completed repairs of the index of an L1 cache or an L2 storage pool.",
			func(s *sample) uint64 { return s.healed.Repairs }),
		counters("kvctrl_coordinator_repaired_keys_total", "change",
			"Number of keys added to or removed from the index to match the actual contents of L1 or L2.",
			func(s *sample) map[string]uint64 {
				return map[string]uint64{"added": s.healed.Added, "removed": s.healed.Removed}
			}),
	}}
}
