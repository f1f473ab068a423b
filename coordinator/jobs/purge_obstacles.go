package jobs

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/purge"
)

// conclude records the verdict, and returns an error that names the first obstacles, or nil if there are none.
func (p *purger) conclude(obstacles []purge.Finding) error {
	obstacles = slices.Concat(obstacles, p.hiddenAdapters())
	p.recordVerdict(obstacles)
	if len(obstacles) == 0 {
		return nil
	}
	const maxNamed = 4
	var named []string
	for _, finding := range obstacles[:min(len(obstacles), maxNamed)] {
		named = append(named, finding.String())
	}
	if len(obstacles) > maxNamed {
		named = append(named, fmt.Sprintf("and %d more", len(obstacles)-maxNamed))
	}
	return &Error{Cause: obstacles[0].Reason, Message: strings.Join(named, "; ")}
}

// currentObstacles counts the matching keys and pins again, and returns what keeps the purge from succeeding.
func (p *purger) currentObstacles() []purge.Finding {
	return p.obstacles(p.count(), p.Directory.CountPinsIn(p.spec.Filter))
}

// obstaclesOfLastPass returns why the deletes gave up. The result is never empty.
func (p *purger) obstaclesOfLastPass() []purge.Finding {
	if len(p.progress.Obstacles) == 0 {
		return []purge.Finding{{Reason: purge.StoredAgain, Subject: "the fleet"}}
	}
	return p.progress.Obstacles
}

// obstacles explains why each of the storages still has matching keys, and adds the other reasons not to succeed.
func (p *purger) obstacles(left []chunks.Usage, pins int64) (found []purge.Finding) {
	if pins > 0 {
		finding := purge.Finding{Reason: purge.Pinned}
		if p.spec.Force {
			finding = purge.Finding{Reason: purge.StoredAgain, Subject: "the pin table"}
		}
		found = append(found, finding)
	}
	unmanaged := UnmanagedStorages(p.Inspector.Directory(), left)
	for _, usage := range left {
		s := p.storage(usage.Holder)
		if finding, isUnmanaged := unmanaged[usage.Holder]; isUnmanaged && s.obstacle != "" && s.lastError == "" {
			found = append(found, finding)
			continue
		}
		finding := purge.Finding{Subject: purge.StorageName(usage.Holder), Keys: usage.Keys, Error: s.lastError}
		finding.Reason = cmp.Or(s.obstacle, purge.StoredAgain)
		if finding.Reason != purge.Pinned {
			found = append(found, finding)
		}
	}
	if len(found) == 0 && len(left) > 0 { // The pins have just been released.
		found = append(found, purge.Finding{Reason: purge.Pinned})
	}
	return append(found, p.doubts...)
}

// limitFindings returns as many findings as the record of a purge can hold, and nil if there are none.
func limitFindings(findings []purge.Finding) []purge.Finding {
	if len(findings) == 0 {
		return nil
	}
	return findings[:min(len(findings), purge.MaxFindings)]
}
