package jobs

import (
	"fmt"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
)

// This file has what a purge must know about the layout of the stores.

// serversOf returns the registered servers whose requests reach a pool.
func (p *purger) serversOf(pool directory.Pool) []directory.Server {
	return slices.DeleteFunc(p.Directory.MountingServers(pool), func(s directory.Server) bool {
		return !pools.CanDelete(p.Inspector.Directory(), s.ID, pool)
	})
}

// UnmanagedStorages returns an obstacle for each of the storages that kvctrl cannot empty, by holder.
func UnmanagedStorages(d *directory.Directory, storages []chunks.Usage) map[chunks.Holder]purge.Finding {
	var list []directory.Pool
	for _, usage := range storages {
		if usage.Tier == chunks.L2 {
			list = append(list, directory.PoolOf(&usage.Holder))
		}
	}
	obstacles := pools.Unmanaged(d, list...)
	findings := map[chunks.Holder]purge.Finding{}
	for _, usage := range storages {
		if obstacle, found := obstacles[directory.PoolOf(&usage.Holder)]; found && usage.Tier == chunks.L2 {
			findings[usage.Holder] = purge.Finding{
				Reason: purge.Unmanaged, Subject: purge.StorageName(usage.Holder), Keys: usage.Keys,
				Error: obstacle.Cause + "; " + obstacle.Remedy,
			}
		}
	}
	return findings
}

// hiddenAdapters returns an obstacle for each server with adapters that have no pool of their own. A server writes each
// chunk to all of its adapters, but the index forgets it when the first one has deleted it.
func (p *purger) hiddenAdapters() (obstacles []purge.Finding) {
	if p.verification == nil {
		return nil
	}
	for _, server := range p.Directory.State().Servers {
		ask := p.verification.adapters[server.ID]
		if ask == nil {
			continue
		}
		count := map[string]int64{}
		for _, adapterType := range ask.Types {
			visible := pools.CountVisible(p.Inspector.Directory(), server.ID, adapterType)
			count[adapterType]++
			if visible > 0 && count[adapterType] == visible+1 {
				obstacles = append(obstacles, purge.Finding{
					Reason:  purge.Unmanaged,
					Subject: pools.ID(directory.Pool{Instance: server.ID, Backend: adapterType}),
					Error: fmt.Sprintf("the server has several %s adapters, and LMCache deletes only from the "+
						"first; %s", adapterType, pools.SecondAdapterRemedy(adapterType)),
				})
			}
		}
	}
	return obstacles
}

// describeOverlap returns why a pool's index proves nothing although it may have been scanned, or "".
func (p *purger) describeOverlap(pool directory.Pool) string {
	if other := pools.Overlap(p.Inspector.Directory(), pool); other != "" {
		return fmt.Sprintf(`%s uses the same store; set "shared": true on both adapters`, other)
	}
	return ""
}

// coverStores records the stores that a pool may hide: those of an ambiguous one, those of departed servers, and
// those that their servers have replaced.
func (p *purger) coverStores(c *coverage) {
	d := p.Inspector.Directory()
	for _, pool := range d.Pools() {
		if found, isAmbiguous := pools.Ambiguous(d, pool); isAmbiguous && c.inspected[pools.ID(pool)] {
			c.miss(pools.ID(pool), fmt.Sprintf("it is ambiguous, because the directory of %s lacks the recent files "+
				"of %s; see kvctrld status", found.Server, found.Other))
		}
	}
	missStoreOf := func(a topology.Attachment, cause string) {
		name := pools.ID(pools.Of(a))
		if slices.Contains(c.unverified, name) {
			return
		}
		if a.Shared {
			name += " on " + a.Server
		}
		c.miss(name, fmt.Sprintf(cause, a.Server))
	}
	for _, a := range pools.Unaccounted(d) {
		missStoreOf(a, "%s has left, and no running server is known to use its store; if the store is gone or was "+
			"inspected through another server, run kvctrld forget %[1]s --storage")
	}
	for _, a := range pools.Replaced(d, p.timestamp()) {
		missStoreOf(a, "%s has returned with another store in the last 24 hours; if the previous one still exists, "+
			"erase it yourself; then stop the server, run kvctrld forget %[1]s --storage, and start it again")
	}
}

// usePoolNames replaces the IDs of pools in the final progress with the names that kvctrld storage shows.
func (p *purger) usePoolNames() {
	names := map[string]string{}
	for _, pool := range p.Directory.Pools() {
		if name := pools.Name(p.Inspector.Directory(), pool); name != pools.ID(pool) {
			names[pools.ID(pool)] = name
		}
	}
	rename := func(subject *string) {
		id, _, _ := strings.Cut(*subject, " on ")
		if name, found := names[id]; found {
			*subject = name + strings.TrimPrefix(*subject, id)
		}
	}
	for _, findings := range [][]purge.Finding{p.progress.Obstacles, p.progress.Warnings} {
		for i := range findings {
			rename(&findings[i].Subject)
		}
	}
	for i := range p.progress.Unverified {
		rename(&p.progress.Unverified[i])
	}
}
