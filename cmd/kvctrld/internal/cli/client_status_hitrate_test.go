package cli

import (
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

func TestStatus_PrintsHitRate(t *testing.T) {
	figures := func(tokens hitrate.Tokens) hitrate.Figures {
		return hitrate.Figures{Rates: tokens.Rates(), Total: tokens}
	}
	busy := hitrate.Tokens{
		Requested: 1000, Hit: 621, HitL1: 550, HitL2: 71, // served: 62.1%, of which 55.0% from L1 and 7.1% from L2
		Prompt: 2000, PromptHit: 1621, // including GPU caches: 81.0%
		Computed: 500, Recomputed: 6, // recomputed share: 1.2%
	}
	refused := hitrate.Coverage{Failed: 2, Errors: []hitrate.ScrapeError{{Server: "mp-0", Error: "connection refused"}}}
	for _, tt := range []struct {
		name   string
		report *hitrate.Report
		want   string
	}{
		{name: "no report", want: "Served hit rate: not measured yet\n"},
		{
			name:   "stale report",
			report: &hitrate.Report{Stale: true},
			want:   "Served hit rate: unknown, because n1 has no recent figures from the leader\n",
		},
		{
			name:   "idle fleet",
			report: &hitrate.Report{Servers: hitrate.Coverage{Scraped: 2}},
			want: "Served hit rate (last 5 min): no lookups\n" +
				"Recomputed share (last 5 min): unknown, no computed tokens were seen\n",
		},
		{
			name:   "failed scrapes",
			report: &hitrate.Report{Servers: refused},
			want: "Served hit rate (last 5 min): unknown\n" +
				"    cannot scrape 2 of 2 MP servers (mp-0: connection refused)\n" +
				"Recomputed share (last 5 min): unknown\n",
		},
		{
			name:   "scraping disabled",
			report: &hitrate.Report{Servers: hitrate.Coverage{Off: true}},
			want: "Served hit rate (last 5 min): not measured, because the leader runs with --scrape-servers=false\n" +
				"Recomputed share (last 5 min): unknown\n",
		},
		{
			name: "busiest model first, and no unused model",
			report: &hitrate.Report{
				Figures: figures(busy),
				Models: map[string]hitrate.Figures{
					"a": figures(hitrate.Tokens{Requested: 1}), "b": figures(busy), "c": {},
				},
			},
			want: "Served hit rate (last 5 min): 62.1% (L1 55.0%, L2 and peers 7.1%); 81.0% including GPU caches\n" +
				"    b: 62.1% (L1 55.0%, L2 and peers 7.1%), recomputed share 1.2%\n" +
				"    a: 0.0% (L1 0.0%, L2 and peers 0.0%), recomputed share unknown\n" +
				"Recomputed share (last 5 min): 1.2% of newly computed tokens were cached on another server\n",
		},
	} {
		if tt.report != nil {
			tt.report.WindowSeconds = 300
		}
		status := replica.Status{Servers: 2, HitRate: tt.report,
			NodeID: "n1"}
		var got strings.Builder
		printHitRate(&got, status, true)
		if got.String() != tt.want {
			t.Errorf("%s: got\n%s\nwant\n%s", tt.name, got.String(), tt.want)
		}
	}
}
