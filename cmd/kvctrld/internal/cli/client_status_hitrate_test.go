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
		Requested: 1000, Hit: 620, HitL1: 540, HitL2: 80,
		Prompt: 2000, PromptHit: 1620, // whole prompts: 81.0%
		Computed: 300, Recomputed: 6,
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
			want:   "Served hit rate (last 5 min): no lookups\n",
		},
		{
			name:   "failed scrapes",
			report: &hitrate.Report{Servers: refused},
			want: "Served hit rate (last 5 min): unknown\n" +
				"    cannot scrape 2 of 2 MP servers (mp-0: connection refused)\n",
		},
		{
			name:   "scraping disabled",
			report: &hitrate.Report{Servers: hitrate.Coverage{Off: true}},
			want: "Served hit rate (last 5 min): not measured, because the leader runs with " +
				"--scrape-servers=false\n",
		},
		{
			name: "busiest model first, and no unused model",
			report: &hitrate.Report{
				Figures: figures(busy),
				Models: map[string]hitrate.Figures{
					"a": figures(hitrate.Tokens{Requested: 1, Computed: 500, Recomputed: 6}),
					"b": figures(busy), "c": {},
				},
			},
			want: "Served hit rate (last 5 min): 81.0% (vLLM 50.0%, L1 27.0%, L2 and peers 4.0%); " +
				"recomputed share 0.3%\n" +
				"    b: 81.0% (vLLM 50.0%, L1 27.0%, L2 and peers 4.0%); recomputed share 0.3%\n" +
				"    a: 0.0% of the tokens that vLLM lacked (L1 0.0%, L2 and peers 0.0%); " +
				"another server held 1.2% of the computed tokens\n",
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
