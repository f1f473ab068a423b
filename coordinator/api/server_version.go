package api

import (
	"fmt"
	"slices"

	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/lmcache/supported"
)

// This file checks an MP server's version of LMCache.

// criticalAdvisories are the flaws that let a client of an MP server run code on it, by their affected releases.
var criticalAdvisories = []struct {
	id          string
	first, last []int
}{
	{"CVE-2026-105192", []int{0, 3, 9}, []int{0, 5, 5}},
	{"GHSA-qr43-hv93-6x7p", []int{0, 4, 6}, []int{0, 5, 6}},
}

// checkVersion returns a notice and true if a version of LMCache is vulnerable or untested. An empty one is unknown.
func checkVersion(version string) (f problem.Finding, found bool) {
	release := make([]int, 3)
	_, _ = fmt.Sscanf(version, "%d.%d.%d", &release[0], &release[1], &release[2]) // Missing numbers are 0.
	recommended := supported.Recommended().LMCache
	for _, advisory := range criticalAdvisories {
		if slices.Compare(advisory.first, release) <= 0 && slices.Compare(release, advisory.last) <= 0 {
			return problem.LMCacheVersion.
				Newf("LMCache %s lets anyone who reaches its engine port run code (%s)", version, advisory.id).
				WithAdvice("upgrade to LMCache " + recommended + ", and admit only the fleet to that port"), true
		}
	}
	if version == "" || supported.IsServer(version) {
		return f, false
	}
	f = problem.LMCacheVersion.Newf("LMCache %s is untested with kvctrl (recommended: %s)", version, recommended)
	return f, true
}
