package cli

import (
	"fmt"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/storage/l2type"
)

const adaptersIntroduction = `# Supported storage

kvctrl indexes every L2 adapter of LMCache from its cache events, and what else it can do depends on the adapter.
[Managing L2 storage](../mp/storage.md) describes the features.

`

const adaptersLegend = `
- **Deletes.** Limits, expiry, quotas and purges all delete through an MP server. If the adapter cannot delete a key,
  its pool is [unmanaged](../mp/reference/pools.md#unmanaged-pools).
- **Delete events** confirm that a delete has worked. Where an adapter sends none, kvctrl relies on the server's
  response, which is the same for a delete that has failed.
- **Inspection** finds the keys that no event has reported, such as those from before kvctrl. Without it, they count
  toward no limit, and a purge cannot be [verified](../mp/reference/purges.md#verification).
- **Survives a restart** of the MP server, provided that the volume or service does. If not, the adapter's chunks leave
  the index when the server restarts or deregisters, and a drain does not count them as a safe copy.
- **Location** is the field of the server's ~GET /status~ by which kvctrl tells shared
  [pools](../mp/reference/pools.md) apart.

kvctrl treats an adapter that is not in the table like ~plugin~. The table follows the source of LMCache 0.5.7.post1.
Only the first five adapters have been tried with real storage.

## Notes

`

// TestReference_Adapters checks that the manual's table of supported storage matches package l2type.
func TestReference_Adapters(t *testing.T) {
	deletes := map[l2type.Deletes]string{
		l2type.DeletesAnyKey: "Yes", l2type.DeletesOwnKeys: "Keys of the running process", l2type.DeletesNothing: "No",
	}
	reports := map[l2type.Reports]string{
		l2type.ReportsDeletedKeys: "Yes",
		l2type.ReportsOwnKeys:     "Keys of the running process",
		l2type.ReportsAllKeys:     "Yes, also for absent keys",
	}
	survives := map[l2type.Restart]string{l2type.Unknown: "Unknown", l2type.Persistent: "Yes", l2type.Volatile: "No"}

	var page markdownPage
	page.WriteString(adaptersIntroduction)
	page.header("Adapter", "Storage", "Deletes", "Delete events", "Inspection", "Survives a restart", "Location")
	for _, row := range l2type.All() {
		events, inspection := reports[row.Reports], "No"
		if row.Deletes == l2type.DeletesNothing {
			events = "No"
		}
		switch {
		case row.Listable:
			inspection = "Listing"
		case row.Scannable:
			inspection = "[Scan](../mp/reference/scan.md)"
		}
		page.row(inlineCode(row.Name), row.Storage, deletes[row.Deletes], events, inspection, survives[row.Restart],
			inlineCode(row.LocationField))
	}
	page.WriteString(strings.ReplaceAll(adaptersLegend, "~", "`"))
	for _, row := range l2type.All() {
		if row.Note != "" {
			fmt.Fprintf(&page, "- `%s`: %s\n", row.Name, row.Note)
		}
	}
	checkReferencePage(t, "mp/reference/adapters.md", page.String())
}
