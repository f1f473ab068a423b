package replica

import (
	"fmt"
	"time"

	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

// DescribeDrop returns the notice of a drop in a plane's served hit rate. evictionAge is in seconds, or nil.
func DescribeDrop(drop hitrate.Drop, plane Plane, evictionAge *float64) problem.Finding {
	cache := "engine"
	if plane == Servers {
		cache = problem.Server
	}
	const checkRouter = "check that the router or load balancer sends a conversation to the same engine"
	var cause, advice string
	switch drop.Cause {
	case hitrate.Evictions:
		cause = "evictions: engines compute chunks again that they had evicted (" + List(drop.Caches) + ")"
		if evictionAge != nil {
			cause += fmt.Sprintf(". A chunk is evicted %s after its last use",
				Ago(time.Duration(*evictionAge*float64(time.Second))))
		}
		advice = "more room would help: raise max_local_cpu_size, add a disk or a remote store, or add engines"
	case hitrate.Clears:
		cause = "clears: engines compute chunks again that a command or a reset had removed (" + List(drop.Caches) + ")"
		advice = "no action needed if that was intended; kvctrld events lists the commands"
	case hitrate.Restarts:
		cause = fmt.Sprintf("restarts: %ss have started with empty memory, or stopped (%s)", cache, List(drop.Caches))
		advice = "no action needed if that was intended: the rate recovers as the caches fill. Only a disk survives " +
			"a restart"
		if plane == Engines {
			advice += ", and kvctrld instances shows what each engine has recovered from its own"
		}
	case hitrate.Routing:
		cause = fmt.Sprintf("routing: the share of the tokens that are computed although another %s has them has "+
			"risen by %.1f points", cache, 100*drop.Misrouted)
		advice = checkRouter + ", and that it still reaches kvctrl. It may also be avoiding overloaded engines"
	default:
		cause, advice = "new prompts", "if prompts should repeat, check that their beginning has not changed"
		if plane == Servers { // Its counters cannot tell the two apart.
			cause += " or evictions"
			advice += ", and see kvctrld storage for full pools and quotas"
		}
		if drop.MayBeRouting {
			cause += " or routing: kvctrl cannot tell whether another " + cache + " has the computed tokens"
			advice += ". Also " + checkRouter
		} else {
			cause += ": engines compute more tokens that no " + cache + " has"
		}
	}
	return problem.HitRateDropped.Newf("the served hit rate has fallen from %.1f%% to %.1f%% in %s, probably "+
		"because of %s", 100*drop.From, 100*drop.To, Ago(drop.Ago), cause).WithAdvice(advice)
}
