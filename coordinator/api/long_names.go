package api

import (
	"fmt"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2type"
	"github.com/kvctrl/kvctrl/internal/health/problem"
)

// A disk adapter makes a file name from a key's model and tenant, and fails every store if that is too long. The
// engine plugin's suffix takes 19 of its bytes.

// checkLongNames returns a finding for each server that holds chunks which its disk cannot store.
func (s *Server) checkLongNames(servers []directory.Server) (findings []problem.Finding) {
	dir := s.opts.Directory
	var tooLong map[string]int64
	for _, server := range servers {
		isDisk := func(adapter string) bool { return l2type.Of(adapter).Scannable }
		if s.opts.Probe == nil || !slices.ContainsFunc(dir.Adapters(server.ID), isDisk) ||
			!rejectsLongNames(s.opts.Probe(server.ID).Version) {
			continue
		}
		if tooLong == nil {
			tooLong = dir.Chunks().L1KeysIn(diskscan.HasLongNames)
		}
		if keys := tooLong[server.ID]; keys > 0 {
			all := dir.Chunks().L1Keys(server.ID)
			findings = append(findings, problem.NamesTooLong.Newf("%d of the %d keys in L1 cannot reach the disk, "+
				"because their model and tenant do not fit in a file name", keys, all).
				NoticeIf(10*keys < all).Of(problem.Server, server.ID))
		}
	}
	return findings
}

// rejectsLongNames reports whether a version of LMCache is known to precede 0.5.9, which hashes such names.
func rejectsLongNames(version string) bool {
	release := make([]int, 3)
	_, err := fmt.Sscanf(version, "%d.%d.%d", &release[0], &release[1], &release[2])
	return err == nil && slices.Compare(release, []int{0, 5, 9}) < 0
}
