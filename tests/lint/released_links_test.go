package lint

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// releasedLinks are the pages that released binaries, packages and alerts send their users to. A page that has moved
// leaves a pointer, so only the anchors of the pages that have stayed are listed.
const releasedLinks = `
	backup.md#recovering-from-volume-snapshots backup.md#recreating-the-init-directory benchmarks.md evaluating.md
	in-process.md#setup install.md kubernetes.md#volumes mp-servers.md operating.md routing.md storage.md walkthrough.md
	reference/codes.md#skipped-chunks reference/eviction.md reference/install.md reference/load-balancing.md
	reference/pools.md reference/purges.md security.md#rotating-the-ca sizing.md#memory-and-disk
	runbook.md#alerts runbook.md#kvctrlclockskew runbook.md#kvctrldiskslow runbook.md#kvctrlstatediverged
	runbook.md#recovering-from-quorum-loss runbook.md#when-the-quorum-is-lost-for-good
	troubleshooting.md#recovering-from-quorum-loss upgrades.md#format-levels`

func TestLinksOfReleasesStillWork(t *testing.T) {
	for _, target := range strings.Fields(releasedLinks) {
		page, place, _ := strings.Cut(target, "#")
		text, err := os.ReadFile(filepath.Join("..", "..", "docs", page))
		if err != nil {
			t.Error(err)
		} else if place != "" && !places(string(text))[place] {
			t.Errorf("%s has no heading for #%s", page, place)
		}
	}
}
