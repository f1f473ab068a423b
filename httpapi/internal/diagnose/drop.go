package diagnose

import (
	"fmt"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/ingest/reports"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

// DescribeDrop returns the notice of a drop in the served hit rate. fleet has the current figures.
func DescribeDrop(drop reports.Drop, fleet hitrate.EngineFigures) problem.Finding {
	engines := replica.List(drop.Engines)
	var cause, advice string
	switch drop.Cause {
	case reports.Evictions:
		cause = "evictions: engines compute chunks again that they had evicted (" + engines + ")"
		if age := fleet.EvictionAge; age != nil {
			cause += fmt.Sprintf(". A chunk is evicted %s after its last use",
				replica.Ago(time.Duration(*age*float64(time.Second))))
		}
		advice = "more room would help: raise max_local_cpu_size, add a disk or a remote store, or add engines"
	case reports.Clears:
		cause = "clears: engines compute chunks again that a command or a reset had removed (" + engines + ")"
		advice = "no action needed if that was intended; kvctrld events lists the commands"
	case reports.Restarts:
		cause = "restarts: engines have started with empty memory, or stopped (" + engines + ")"
		advice = "no action needed if that was intended: the rate recovers as the caches fill. Only a disk " +
			"survives a restart, and kvctrld instances shows what each engine has recovered from its own"
	case reports.NewPrompts:
		cause = "new prompts: engines compute more tokens that they have never held"
		advice = "if prompts should repeat, check that their beginning has not changed, and that the router sends a " +
			"conversation to the same engine. More room would save only what is lost to evictions"
	}
	return problem.HitRateDropped.Newf("the served hit rate has fallen from %.1f%% to %.1f%% in %s, probably "+
		"because of %s", 100*drop.From, 100*drop.To, replica.Ago(drop.Ago), cause).WithAdvice(advice)
}
