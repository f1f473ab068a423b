package estimate

import (
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/routing"
)

// minGain is the smallest difference in hit rate that counts. Smaller ones are within the error of the model.
const minGain = 0.02

// Verdict says whether kvctrl would improve the routing.
type Verdict struct {
	Improves bool `json:"improves"`
	// Baseline is the better one of router_history and observed, and Gain is the hit rate of kvctrl minus that of the
	// baseline. Session affinity is no baseline, because not every client can send a session ID.
	Baseline routing.Policy `json:"baseline"`
	Gain     float64        `json:"gain"`
	Text     string         `json:"text"`
}

func (r *Report) judge() Verdict {
	rates := r.HitRates
	observed := rates[routing.Observed]
	v := Verdict{Baseline: routing.RouterHistory}
	if r.isLoggedFleet && observed >= rates[routing.RouterHistory] {
		v.Baseline = routing.Observed
	}
	v.Gain = rates[routing.KVCtrl] - rates[v.Baseline]
	v.Improves = v.Gain >= minGain

	var sentences []string
	say := func(format string, args ...any) { sentences = append(sentences, fmt.Sprintf(format, args...)) }
	baseline := "a router that uses its own history"
	if v.Baseline == routing.Observed {
		baseline = "your current routing"
	}
	const no = "kvctrl would not improve your routing"
	switch {
	case v.Improves:
		say("kvctrl would raise the hit rate to %s, from %s with %s.",
			Percent(rates[routing.KVCtrl]), Percent(rates[v.Baseline]), baseline)
		if rates[routing.SessionAffinity] > rates[routing.KVCtrl]-minGain {
			cost := ""
			if wait, ours := r.WaitP90[routing.SessionAffinity], r.WaitP90[routing.KVCtrl]; wait > 1.2*ours {
				cost = fmt.Sprintf(", but it ignores load: its p90 wait is %s instead of %s",
					Seconds(wait), Seconds(ours))
			}
			say("If your clients send session IDs, session affinity reaches %s without kvctrl%s.",
				Percent(rates[routing.SessionAffinity]), cost)
		}
	case rates[routing.Unlimited] < minGain:
		say("%s: these prompts share so little that even an unlimited cache would hit %s.",
			no, Percent(rates[routing.Unlimited]))
	case r.Servers == 1:
		say("%s: with one server, a router has no choice.", no)
	default:
		say("%s: it reaches %s, and %s reaches %s.",
			no, Percent(rates[routing.KVCtrl]), baseline, Percent(rates[v.Baseline]))
		if r.isLoggedFleet && !r.fleetChanged && rates[routing.RouterHistory]-observed >= minGain {
			say("Such a router would improve on your current %s, and does not need kvctrl.", Percent(observed))
		}
		for _, other := range r.Variations {
			gain := other.HitRates[routing.KVCtrl] - other.HitRates[routing.RouterHistory]
			if v.Baseline == routing.RouterHistory && gain >= minGain {
				say("With %s, kvctrl would gain %.1f points.", other.Difference(r.Setup), 100*gain)
				break
			}
		}
	}
	withP2P := r.Variations[len(r.Variations)-1].HitRates[v.Baseline]
	if !r.P2P && withP2P-rates[v.Baseline] >= max(minGain, v.Gain) {
		say("P2P between the MP servers would reach %s without kvctrl, at the cost of network transfers.",
			Percent(withP2P))
	}
	largest := r.Curve[len(r.Curve)-1]
	if gain := largest.HitRates[v.Baseline] - rates[v.Baseline]; gain >= max(minGain, v.Gain) {
		say("A cache of %s per server would add %.1f points without kvctrl.", largest.Capacity, 100*gain)
	}
	v.Text = strings.Join(sentences, " ")
	return v
}

// Difference names the respect in which a variation differs from the configured setup.
func (s Setup) Difference(configured Setup) string {
	switch {
	case s.Routers != configured.Routers:
		return s.describeRouters()
	case s.RouterRestartSeconds != configured.RouterRestartSeconds:
		return s.describeRestarts()
	}
	return s.describeP2P()
}

func (s Setup) String() string {
	return s.describeRouters() + ", " + s.describeRestarts() + ", " + s.describeP2P()
}

func (s Setup) describeRouters() string {
	if s.Routers == 1 {
		return "1 router replica"
	}
	return fmt.Sprintf("%d router replicas", s.Routers)
}

func (s Setup) describeRestarts() string {
	if s.RouterRestartSeconds == 0 {
		return "no router restarts"
	}
	return "a router restart every " + Seconds(s.RouterRestartSeconds)
}

func (s Setup) describeP2P() string {
	if s.P2P {
		return "P2P"
	}
	return "no P2P"
}

func (c Capacity) String() string {
	if c.Bytes > 0 {
		return scaled(c.Bytes, 1024, " B", " KiB", " MiB", " GiB", " TiB", " PiB")
	}
	return Count(c.Tokens) + " tokens"
}

// Count formats a large number, such as 4.1M.
func Count(n int64) string { return scaled(n, 1000, "", "k", "M", "G", "T") }

func scaled(n int64, base float64, units ...string) string {
	value := float64(n)
	for ; value >= base && len(units) > 1; units = units[1:] {
		value /= base
	}
	decimals := 1
	if value >= 100 {
		decimals = 0
	}
	return strings.TrimSuffix(strconv.FormatFloat(value, 'f', decimals, 64), ".0") + units[0]
}

// Percent formats a fraction as a percentage.
func Percent(fraction float64) string { return fmt.Sprintf("%.1f%%", 100*fraction) }

// Seconds formats a duration with a precision that suits its length, such as 0.25s or 1h5m.
func Seconds(seconds float64) string {
	if seconds < 60 {
		return strconv.FormatFloat(seconds, 'f', 2, 64) + "s"
	}
	text := time.Duration(seconds * float64(time.Second)).Round(time.Second).String()
	return strings.NewReplacer("h0m0s", "h", "m0s", "m").Replace(text)
}
