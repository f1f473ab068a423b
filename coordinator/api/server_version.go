package api

import (
	"fmt"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/internal/health/problem"
)

// This file has what kvctrl knows about LMCache's releases. Keep it in line with docs/overview.md.

// testedReleases have passed make acceptance, oldest first. Their post-releases count as tested too.
var testedReleases = []string{"0.5.7"}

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
	newest := testedReleases[len(testedReleases)-1]
	for _, advisory := range criticalAdvisories {
		if slices.Compare(advisory.first, release) <= 0 && slices.Compare(release, advisory.last) <= 0 {
			return problem.LMCacheVersion.
				Newf("LMCache %s lets anyone who reaches its engine port run code (%s)", version, advisory.id).
				WithAdvice("upgrade to LMCache " + newest + ", and admit only the fleet to that port"), true
		}
	}
	base, _, _ := strings.Cut(version, "+") // a build, such as +cu129
	base, _, _ = strings.Cut(base, ".post")
	if version == "" || slices.Contains(testedReleases, base) {
		return f, false
	}
	return problem.LMCacheVersion.Newf("LMCache %s is untested with kvctrl (tested: %s)", version,
		strings.Join(testedReleases, ", ")), true
}
