package hitrate

import (
	"slices"
	"time"
)

// Sample holds the tokens that one MP server was asked for, and found, during about a minute. From and To are in
// milliseconds of the measurement's own clock, which continues across leaders.
type Sample struct {
	From      int64  `json:"f"`
	To        int64  `json:"t"`
	Requested uint64 `json:"r,omitempty"`
	Hit       uint64 `json:"h,omitempty"`
	HitL1     uint64 `json:"1,omitempty"`
	HitL2     uint64 `json:"2,omitempty"`
}

// Plus returns a sample that covers s and a later one.
func (s Sample) Plus(later Sample) Sample {
	return Sample{From: s.From, To: later.To, Requested: s.Requested + later.Requested, Hit: s.Hit + later.Hit,
		HitL1: s.HitL1 + later.HitL1, HitL2: s.HitL2 + later.HitL2}
}

func (s Sample) rates() Rates {
	return Tokens{Requested: s.Requested, Hit: s.Hit, HitL1: s.HitL1, HitL2: s.HitL2}.Rates()
}

// Activity holds the last hour of each MP server. The zero value is empty.
type Activity struct {
	Samples map[string][]Sample // by server, oldest first
	// Clock is the time of the latest round, which this replica saw at the wall-clock time At.
	Clock int64
	At    time.Time
}

// Served returns a server's hit rate in the last Window, or nil if it had no lookups or was not measured.
func (a Activity) Served(server string) *float64 {
	var sum Sample
	for _, s := range slices.Backward(a.Samples[server]) {
		if s.To <= a.Clock-Window.Milliseconds() {
			break
		}
		sum = s.Plus(sum)
	}
	return sum.rates().Served
}

// History is the chart data of one server. Its arrays have the same length, and nil values are unknown.
type History struct {
	Time      []int64    `json:"time_ms"`
	Served    []*float64 `json:"served_hit_rate"`
	ServedL1  []*float64 `json:"served_l1_hit_rate"`
	Requested []*float64 `json:"requested_tokens_per_second"`
}

// History returns a server's samples with a point of nil values in each gap, or nil if it has none.
func (a Activity) History(server string) *History {
	samples := a.Samples[server]
	if len(samples) == 0 {
		return nil
	}
	h := &History{}
	add := func(clock int64, rates Rates, requested *float64) {
		h.Time = append(h.Time, a.At.UnixMilli()-(a.Clock-clock))
		h.Served = append(h.Served, rates.Served)
		h.ServedL1 = append(h.ServedL1, rates.L1)
		h.Requested = append(h.Requested, requested)
	}
	for i, s := range samples {
		if i > 0 && s.From > samples[i-1].To {
			add(s.From, Rates{}, nil)
		}
		add(s.To, s.rates(), new(1000*float64(s.Requested)/float64(max(s.To-s.From, 1))))
	}
	if samples[len(samples)-1].To <= a.Clock-Window.Milliseconds() {
		add(a.Clock, Rates{}, nil)
	}
	return h
}
