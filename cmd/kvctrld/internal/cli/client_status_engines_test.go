package cli

import (
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

func TestStatus_PrintsEngineHitRate(t *testing.T) {
	busy := hitrate.EngineTokens{VLLM: 201, LMCache: 500, Peer: 34, Computed: 265, Evicted: 120}.Rates()
	compared := busy
	compared.Recomputed = new(0.012)
	for _, tt := range []struct {
		report hitrate.EngineReport
		want   string
	}{
		{
			report: hitrate.EngineReport{Unknown: 2},
			want:   ": unknown, until an engine sends heartbeats with the plugin of 0.17 or later",
		},
		{report: hitrate.EngineReport{Measured: 2}, want: " (last 5 min): no requests"},
		{
			report: hitrate.EngineReport{
				EngineFigures: hitrate.EngineFigures{EngineRates: busy}, Measured: 2, Unknown: 1,
			},
			want: " (last 5 min): 73.5% (vLLM 20.1%, LMCache 50.0%, peers 3.4%); unknown for 1 of 3 engines",
		},
		{
			report: hitrate.EngineReport{
				EngineFigures: hitrate.EngineFigures{EngineRates: compared, EvictionAge: new(44.8)}, Measured: 2,
			},
			want: " (last 5 min): 73.5% (vLLM 20.1%, LMCache 50.0%, peers 3.4%); recomputed share 1.2%; 12.0% lost " +
				"to evictions, after 45 s unused",
		},
	} {
		tt.report.WindowSeconds = 300
		var got strings.Builder
		printEngineHitRate(&got, replica.Status{EngineHitRate: &tt.report})
		if want := "Served hit rate" + tt.want + "\n"; got.String() != want {
			t.Errorf("got  %swant %s", got.String(), want)
		}
	}
}
