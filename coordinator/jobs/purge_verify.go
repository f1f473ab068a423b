package jobs

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2type"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
	"github.com/kvctrl/kvctrl/coordinator/storage/spelling"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
)

// After its deletes, a purge inspects every L2 store without relying on the index: sidecars scan the disks
// (purge_scan.go), and the servers list the other stores (purge_list.go). It looks through every server that mounts a
// pool, because nothing proves that they all see the same store.

// inspectionPatience is how long an inspection is retried after errors.
const inspectionPatience = 15 * time.Second

// inspection is a look at one pool through one server.
type inspection struct {
	pool   directory.Pool
	server directory.Server
	// done is true if the scan or the listing has reached its end. err says why the whole store was not seen. Neither
	// is set if nothing can look there.
	done bool
	err  string
	at   time.Time // when it was done
	// keys and bytes count the matching chunks that were found.
	keys, bytes int64
	// leftovers counts the matching files that cannot be deleted, and leftover names one of them.
	leftovers int64
	leftover  string
	// ambiguous counts the objects that may belong to the purged model or to another, because of their listed name.
	ambiguous int64
	// guessed holds the first matches that were listed under another name. preservesNames is true if testGuesses has
	// shown that such objects are another model's.
	guessed        []chunks.Key
	preservesNames bool
}

func (i *inspection) isDisk() bool {
	return l2type.Of(i.pool.Backend).Scannable
}

// verification holds the inspections that have followed the latest delete.
type verification struct {
	inspections []*inspection
	// adapters holds, by server ID, the response to the request for its adapters.
	adapters map[string]*plan.ListAdapters
}

// newInspections returns an inspection for each server of each pool.
func (p *purger) newInspections() (all []*inspection) {
	for _, pool := range p.Directory.Pools() {
		for _, server := range p.serversOf(pool) {
			all = append(all, &inspection{pool: pool, server: server})
		}
	}
	return all
}

// verify inspects all stores.
func (p *purger) verify(t *plan.Task) error {
	p.progress.Phase = purge.PhaseVerify
	if err := p.saveProgress(t); err != nil {
		return err
	}
	v := &verification{inspections: p.newInspections(), adapters: map[string]*plan.ListAdapters{}}
	group := t.NewGroup()
	for _, server := range p.reachableServers() {
		group.Go(func(t *plan.Task) error { return p.listAdapters(t, v, server) })
	}
	group.Go(func(t *plan.Task) error { return p.scanAfterDeletes(t, v.inspections) })
	group.Go(func(t *plan.Task) error { return p.listPools(t, v.inspections) })
	if err := group.Wait(); err != nil {
		return err
	}
	p.verification = v
	p.recount(v)
	// Servers may have joined meanwhile, and a listing deletes what it finds.
	return p.survey(t)
}

// listAdapters asks a server for its adapters. The index knows neither those that have sent no event, nor a second one
// of the same type.
func (p *purger) listAdapters(t *plan.Task, v *verification, server directory.Server) error {
	began := p.Now()
	for {
		ask := &plan.ListAdapters{Server: server}
		t.Do(ask)
		if ask.Err == nil || plan.FailureOf(ask.Err) == plan.Rejected || p.Since(began) >= inspectionPatience {
			v.adapters[server.ID] = ask
			return nil
		}
		if err := p.sleep(t, purgeRetryDelay); err != nil {
			return err
		}
	}
}

// found returns, for each pool with matching chunks, the inspection that has found the most.
func (v *verification) found() (most []*inspection) {
	for _, i := range v.inspections {
		switch last := len(most) - 1; {
		case i.keys == 0:
		case last < 0 || most[last].pool != i.pool:
			most = append(most, i)
		case i.keys > most[last].keys:
			most[last] = i
		}
	}
	return most
}

// recount corrects the progress if the verification has found chunks in a pool with unconfirmed deletes. Those deletes
// have evidently not happened, so they no longer count.
func (p *purger) recount(v *verification) {
	for _, i := range v.found() {
		p.fewestKeys = math.MaxInt64
		for n, warning := range p.warned {
			if warning.Reason == purge.NotConfirmed && warning.Subject == pools.ID(i.pool) {
				undone := min(warning.Keys, i.keys, p.progress.DeletedKeys)
				p.progress.DeletedKeys -= undone
				p.progress.DeletedBytes -= min(i.bytes/i.keys*undone, p.progress.DeletedBytes)
				p.warned[n].Keys -= undone
			}
		}
	}
	p.warned = slices.DeleteFunc(p.warned, func(f purge.Finding) bool {
		return f.Reason == purge.NotConfirmed && f.Keys == 0
	})
}

// withFoundChunks adds an obstacle for each pool in which the verification has found chunks. It replaces the guesses
// about why the index lists them.
func (p *purger) withFoundChunks(obstacles []purge.Finding) []purge.Finding {
	if p.verification == nil {
		return obstacles
	}
	for _, i := range p.verification.found() {
		name := pools.ID(i.pool)
		obstacles = slices.DeleteFunc(obstacles, func(f purge.Finding) bool { return f.Subject == name })
		obstacles = append(obstacles, purge.Finding{Reason: purge.StillPresent, Subject: name, Keys: i.keys})
	}
	return obstacles
}

// coverage is what a verification has and has not seen.
type coverage struct {
	// inspected holds the names of the pools that were seen through all their servers.
	inspected map[string]bool
	// unverified names the other stores.
	unverified []string
	warnings   []purge.Finding
}

// miss records a store that was not seen. With a cause, it also gets a warning.
func (c *coverage) miss(store, cause string) {
	c.unverified = append(c.unverified, store)
	if cause != "" {
		c.warnings = append(c.warnings, purge.Finding{Reason: purge.NotListed, Subject: store, Error: cause})
	}
}

// settles reports whether a warning about the index of a pool is obsolete, because the pool was inspected or the
// verification has a more precise warning.
func (c *coverage) settles(warning purge.Finding) bool {
	switch warning.Reason {
	case purge.NotListed:
		return c.inspected[warning.Subject] || slices.ContainsFunc(c.warnings, func(f purge.Finding) bool {
			return f.Reason == purge.NotListed && f.Subject == warning.Subject
		})
	case purge.NotConfirmed, purge.ReportsLost:
		return c.inspected[warning.Subject]
	}
	return false
}

// mount is one server's access to a pool.
type mount struct {
	pool   directory.Pool
	server string
}

// coverage compares the verification with the fleet as it is now, which may have gained servers since.
func (p *purger) coverage() coverage {
	c := coverage{inspected: map[string]bool{}}
	v := p.verification
	if v == nil {
		for _, pool := range p.knownPools() {
			c.miss(pools.ID(pool), "")
		}
		return c
	}
	byMount := map[mount]*inspection{}
	for _, i := range v.inspections {
		byMount[mount{pool: i.pool, server: i.server.ID}] = i
	}
	mounted := map[string][]string{} // the types of each server's pools
	for _, pool := range p.knownPools() {
		servers := p.Directory.MountingServers(pool)
		for _, server := range servers {
			mounted[server.ID] = append(mounted[server.ID], topology.Type(pool.Backend))
		}
		p.coverPool(&c, pool, servers, byMount)
	}
	p.coverAdapters(&c, mounted)
	p.coverStores(&c)
	return c
}

// coverPool records whether a pool was inspected through all of its servers, and warns about what cannot be deleted.
func (p *purger) coverPool(c *coverage, pool directory.Pool, servers []directory.Server,
	byMount map[mount]*inspection) {
	name := pools.ID(pool)
	var missed []string // the servers through which the pool was not seen
	var cause string
	var leftovers *inspection
	var ambiguous int64
	for _, server := range servers {
		i := byMount[mount{pool: pool, server: server.ID}]
		if i == nil {
			missed = append(missed, server.ID)
			continue
		}
		// A new process may have another store.
		if !i.done || i.err != "" || i.server.RegistrationID != server.RegistrationID {
			missed = append(missed, server.ID)
		}
		if i.err != "" {
			cause = fmt.Sprintf("through %s: %s", server.ID, i.err)
		}
		if i.leftovers > 0 {
			leftovers = i
		}
		ambiguous = max(ambiguous, i.ambiguous)
	}

	if ambiguous > 0 {
		c.warnings = append(c.warnings, purge.Finding{
			Reason: purge.AmbiguousName, Subject: name, Keys: ambiguous,
			Error: fmt.Sprintf("it lists them under %q", spelling.Normalize(p.spec.Model)),
		})
	}
	if leftovers != nil {
		c.warnings = append(c.warnings, purge.Finding{
			Reason: purge.LeftoverFiles, Subject: name,
			Error: fmt.Sprintf("%d found, such as %q", leftovers.leftovers, leftovers.leftover),
		})
	}

	switch {
	case len(missed) == len(servers):
		c.miss(name, cause)
	case len(missed) == 0:
		c.inspected[name] = true
	default:
		for _, id := range missed {
			c.miss(name+" on "+id, "")
		}
		if cause != "" {
			c.warnings = append(c.warnings, purge.Finding{Reason: purge.NotListed, Subject: name, Error: cause})
		}
	}
}

// coverAdapters records the adapters that are not among the mounted pools of their servers.
func (p *purger) coverAdapters(c *coverage, mounted map[string][]string) {
	declared := map[string]bool{}
	for _, capacity := range p.Directory.Capacities() {
		declared[capacity.Instance] = true
	}
	for _, server := range p.Directory.State().Servers {
		ask := p.verification.adapters[server.ID]
		switch {
		case ask == nil:
			c.miss(server.ID, "")
			continue
		case plan.FailureOf(ask.Err) == plan.Rejected && declared[server.ID]: // Older servers lack the route.
		case ask.Err != nil:
			c.miss(server.ID, "cannot get its adapters: "+ask.Err.Error())
		}
		count := map[string]int{}
		for _, backend := range ask.Types {
			name := pools.ID(directory.Pool{Instance: server.ID, Backend: backend})
			count[backend]++
			switch {
			case backend == "p2p":
			case count[backend] == 2:
				c.miss(name, "the server has several adapters of this type, and LMCache deletes only from the first")
				delete(c.inspected, name)
			case count[backend] == 1 && !slices.Contains(mounted[server.ID], backend):
				c.miss(name, "the server has sent no event about this adapter")
			}
		}
	}
}

// knownPools returns the pools of the directory, and the disks of departed servers that have no indexed key and
// have not been forgotten.
func (p *purger) knownPools() (list []directory.Pool) {
	known := map[directory.Pool]bool{}
	for _, pool := range p.Directory.Pools() {
		known[pool] = true
		list = append(list, pool)
	}
	for _, disk := range slices.Concat(p.Directory.Disks()) {
		isAway := disk.Successor == "" && !p.Directory.IsActive(disk.Instance)
		if isAway && !known[disk.Pool] && p.Directory.HasStorage(disk.Instance) {
			known[disk.Pool] = true
			list = append(list, disk.Pool)
		}
	}
	return list
}

// inventory lists the L1s and stores that the purge has inspected since its last delete, by server.
func (p *purger) inventory() (list []purge.Inspection) {
	for _, server := range p.reachableServers() {
		if check, valid := p.checkOf(server); valid && check.method != "" {
			list = append(list, purge.Inspection{
				Server: server.ID, Storage: l1Name(server.ID), Method: check.method, At: p.clusterMicros(check.at),
			})
		}
	}
	if p.verification != nil {
		d := p.Inspector.Directory()
		names := map[directory.Pool]string{}
		for _, i := range p.verification.inspections {
			if !i.done {
				continue
			}
			if names[i.pool] == "" {
				names[i.pool] = pools.Name(d, i.pool)
			}
			store := pools.Record(d, i.server.ID, i.pool)
			method := purge.ByListing
			if i.isDisk() {
				method = purge.ByScan
			}
			list = append(list, purge.Inspection{
				Server: i.server.ID, Storage: names[i.pool], Method: method,
				Location: store.Location, StoreID: store.Store, At: p.clusterMicros(i.at),
			})
		}
	}
	slices.SortStableFunc(list, func(a, b purge.Inspection) int { return cmp.Compare(a.Server, b.Server) })
	return list
}

// clusterMicros converts the time of an earlier step to cluster time.
func (p *purger) clusterMicros(at time.Time) int64 {
	return int64(p.timestamp()) - p.Since(at).Microseconds()
}
