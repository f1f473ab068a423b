package estimate

import (
	"fmt"
	"strings"

	"github.com/kvctrl/kvctrl/internal/sim/routing"
)

// The smallest differences that count. Smaller ones are within the error of the model.
const (
	// minSaving is a share of the prefill work. Near a hit rate of 100%, a single point can be half of that work.
	minSaving = 0.05
	// A wait must differ both by a factor and by a number of seconds.
	minWaitFactor, minWaitSeconds = 1.5, 0.25
)

// Verdict says whether kvctrl would improve the routing.
type Verdict struct {
	Improves bool `json:"improves"`
	// Baseline is the stronger one of router_history and observed, or vllm_router_history if only users of that router
	// would gain. Session affinity is no baseline, because not every client can send a session ID.
	Baseline routing.Policy `json:"baseline"`
	// Gain is the hit rate of kvctrl minus that of the baseline.
	Gain float64 `json:"gain"`
	// PrefillSaved is the share of the baseline's prefill work that kvctrl saves. It is negative if kvctrl adds work.
	PrefillSaved float64 `json:"prefill_saved"`
	Text         string  `json:"text"`
}

// outcome is the result of one policy.
type outcome struct{ hitRate, wait float64 }

func (f Figures) of(policy routing.Policy) outcome {
	return outcome{f.HitRates[policy], f.WaitP90[policy]}
}

// saving returns the share of another outcome's prefill work that o saves.
func (o outcome) saving(other outcome) float64 {
	if other.hitRate == 1 {
		return 0
	}
	return (o.hitRate - other.hitRate) / (1 - other.hitRate)
}

func (o outcome) isFasterThan(other outcome) bool {
	return other.wait >= max(minWaitFactor*o.wait, o.wait+minWaitSeconds)
}

// beats reports whether o has clearly shorter waits, or else clearly less prefill work without clearly longer waits.
func (o outcome) beats(other outcome) bool {
	if o.isFasterThan(other) {
		return true
	}
	return o.saving(other) >= minSaving && !other.isFasterThan(o)
}

func (o outcome) String() string {
	return fmt.Sprintf("a hit rate of %s and a p90 wait of %s", Percent(o.hitRate), Seconds(o.wait))
}

// baseline returns the policy that kvctrl is compared with: the stronger of Observed and RouterHistory. If kvctrl beats
// only one of them, the other is the stronger. Otherwise, the hit rate decides.
func (r *Report) baseline() routing.Policy {
	if !r.isLoggedFleet || r.Rollout {
		return routing.RouterHistory // Observed is not comparable.
	}
	ours := r.of(routing.KVCtrl)
	observed := r.of(routing.Observed)
	history := r.of(routing.RouterHistory)
	observedIsStronger := observed.hitRate >= history.hitRate
	if ours.beats(observed) != ours.beats(history) {
		observedIsStronger = !ours.beats(observed)
	}
	if observedIsStronger {
		return routing.Observed
	}
	return routing.RouterHistory
}

// improvesVLLMRouter reports whether vllm-router does better with kvctrl than with its own history, and than the logged
// routing.
func (r *Report) improvesVLLMRouter() bool {
	ours := r.of(routing.KVAware)
	if !r.FitsVLLMRouter() || !ours.beats(r.of(routing.CacheAware)) {
		return false
	}
	return !r.isLoggedFleet || ours.beats(r.of(routing.Observed))
}

// sentences collects the text of a verdict.
type sentences []string

func (s *sentences) addf(format string, args ...any) { *s = append(*s, fmt.Sprintf(format, args...)) }

func (r *Report) judge() Verdict {
	v := Verdict{Baseline: r.baseline()}
	ours, theirs := r.of(routing.KVCtrl), r.of(v.Baseline)
	if !ours.beats(theirs) && r.improvesVLLMRouter() {
		v.Baseline = routing.CacheAware
		ours = r.of(routing.KVAware)
		theirs = r.of(routing.CacheAware)
	}
	v.Improves = ours.beats(theirs)
	v.Gain = ours.hitRate - theirs.hitRate
	v.PrefillSaved = ours.saving(theirs)

	baseline := "a router that uses its own history"
	if v.Baseline == routing.Observed {
		baseline = "your current routing"
	}
	var text sentences
	const no = "kvctrl would not improve your routing"
	switch {
	case v.Baseline == routing.CacheAware:
		text.addf("With vllm-router, kvctrl would reach %s, and the router's own history %s.", ours, theirs)
		text.addf("A router that weighs load better would reach %s without kvctrl.", r.of(routing.RouterHistory))
		r.describeEngineEvents(&text)
	case v.Improves:
		r.describeGain(&text, theirs, baseline)
	case r.Servers == 1:
		text.addf("%s: with one server, a router has no choice.", no)
	case r.HitRates[routing.Unlimited] < minSaving/2:
		text.addf("%s: these prompts share so little that even an unlimited cache would hit %s.",
			no, Percent(r.HitRates[routing.Unlimited]))
		r.describeOtherRouters(&text, v.Baseline)
	default:
		text.addf("%s: it reaches %s, and %s reaches %s and %s.",
			no, ours, baseline, Percent(theirs.hitRate), Seconds(theirs.wait))
		r.describeOtherRouters(&text, v.Baseline)
	}
	r.describeOtherRemedies(&text, r.baseline())
	v.Text = strings.Join(text, " ")
	return v
}

func (r *Report) describeGain(text *sentences, theirs outcome, baseline string) {
	ours := r.of(routing.KVCtrl)
	if saving := ours.saving(theirs); saving >= minSaving {
		text.addf("kvctrl would raise the hit rate to %s, from %s with %s, and so save %.0f%% of the prefill work.",
			Percent(ours.hitRate), Percent(theirs.hitRate), baseline, 100*saving)
		text.addf("The p90 wait would be %s instead of %s.", Seconds(ours.wait), Seconds(theirs.wait))
	} else {
		text.addf("kvctrl would cut the p90 wait to %s, from %s with %s. The hit rate would be %s instead of %s.",
			Seconds(ours.wait), Seconds(theirs.wait), baseline, Percent(ours.hitRate), Percent(theirs.hitRate))
	}
	if scored := r.of(routing.KVAware); r.FitsVLLMRouter() && ours.beats(scored) {
		text.addf("With vllm-router's scoring, expect %s.", scored)
	}
	r.describeRouterRequirement(text)
	r.describeEngineEvents(text)
	const affinityReaches = "If your clients send session IDs, session affinity reaches"
	switch affinity := r.of(routing.SessionAffinity); {
	case ours.saving(affinity) >= 2*minSaving:
		// Session affinity is too far behind to mention.
	case ours.isFasterThan(affinity):
		text.addf("%s %s without kvctrl, but it ignores load: its p90 wait is %s.",
			affinityReaches, Percent(affinity.hitRate), Seconds(affinity.wait))
	default:
		text.addf("%s %s without kvctrl.", affinityReaches, affinity)
	}
}

// describeRouterRequirement qualifies a gain that not every router can achieve in the setup.
func (s Setup) describeRouterRequirement(text *sentences) {
	if !s.FitsVLLMRouter() {
		text.addf("This gain needs a router that discovers new addresses, as llm-d does and vllm-router does not.")
	}
}

func (r *Report) describeEngineEvents(text *sentences) {
	if r.Capacity.l2() == 0 && !r.SharedL2 {
		text.addf("Without L2, a router that follows the engines' own KV events can gain as much.")
	}
}

// describeOtherRouters says whether a better router would help without kvctrl, and in which setup kvctrl would.
func (r *Report) describeOtherRouters(text *sentences, baseline routing.Policy) {
	if baseline != routing.RouterHistory {
		return
	}
	observed := r.of(routing.Observed)
	if r.isLoggedFleet && !r.fleetChanged && r.of(baseline).beats(observed) {
		text.addf("Such a router needs no kvctrl, and would improve on your current routing, which has %s.", observed)
	}
	for _, other := range r.Variations {
		ours, theirs := other.of(routing.KVCtrl), other.of(baseline)
		if !ours.beats(theirs) {
			continue
		}
		if setup := other.Difference(r.Setup); ours.saving(theirs) >= minSaving {
			text.addf("With %s, kvctrl would gain %.1f points, or %.0f%% of the prefill work.",
				setup, 100*(ours.hitRate-theirs.hitRate), 100*ours.saving(theirs))
		} else {
			text.addf("With %s, kvctrl would cut the p90 wait from %s to %s.",
				setup, Seconds(theirs.wait), Seconds(ours.wait))
		}
		other.describeRouterRequirement(text)
		return
	}
}

// describeOtherRemedies names the changes to the servers that would help at least as much as kvctrl.
func (r *Report) describeOtherRemedies(text *sentences, baseline routing.Policy) {
	ours, today := r.of(routing.KVCtrl), r.of(baseline)
	helps := func(o outcome) bool { return o.saving(today) >= minSaving && o.beats(today) && !ours.beats(o) }
	if withP2P := r.Variations[len(r.Variations)-1].of(baseline); !r.P2P && helps(withP2P) {
		text.addf("P2P between the MP servers would reach %s without kvctrl.", withP2P)
	}
	if largest := r.Curve[len(r.Curve)-1]; helps(largest.of(baseline)) {
		text.addf("A cache of %s per server would add %.1f points without kvctrl.",
			largest.Capacity.Describe(r.SharedL2), 100*(largest.HitRates[baseline]-today.hitRate))
	}
}
