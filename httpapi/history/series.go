package history

import (
	"math"
	"slices"
	"strconv"
	"time"
)

// Value is a value of a time series. Its JSON form has four significant digits, or is null for NaN.
type Value float64

// MarshalJSON is part of json.Marshaler.
func (v Value) MarshalJSON() ([]byte, error) {
	if math.IsNaN(float64(v)) {
		return []byte("null"), nil
	}
	return strconv.AppendFloat(nil, float64(v), 'g', 4, 64), nil
}

// UnmarshalJSON is part of json.Unmarshaler.
func (v *Value) UnmarshalJSON(text []byte) error {
	if string(text) == "null" {
		*v = Value(math.NaN())
		return nil
	}
	f, err := strconv.ParseFloat(string(text), 64)
	*v = Value(f)
	return err
}

// Series is the response of GET /admin/history. All of its arrays but Marks have the same length.
type Series struct {
	Time             []int64 `json:"time_ms"`
	Events           []Value `json:"events_per_second"`
	Lookups          []Value `json:"lookups_per_second"`
	LookupMs         []Value `json:"lookup_ms"`
	CommitMs         []Value `json:"commit_ms"`
	Tokens           []Value `json:"lookup_tokens_per_second"`
	Found            []Value `json:"found_tokens_per_second"`
	P2PLookups       []Value `json:"p2p_lookups_per_second"`
	P2PHits          []Value `json:"p2p_hits_per_second"`
	PromptHit        []Value `json:"prompt_hit_rate"`
	PromptRecomputed []Value `json:"prompt_recomputed_share"`
	Served           []Value `json:"served_hit_rate"`
	ServedL1         []Value `json:"served_l1_hit_rate"`
	ServedVLLM       []Value `json:"served_vllm_hit_rate"`
	Recomputed       []Value `json:"recomputed_share"`
	L2Used           []Value `json:"l2_used_bytes"`
	L2Limit          []Value `json:"l2_limit_bytes"`
	L2Unlimited      []Value `json:"l2_unlimited_bytes"`
	L2Fullest        []Value `json:"l2_fullest_ratio"`
	// Replicas is the number of replicas that contributed to each sample. Only Merge sets it.
	Replicas []int `json:"replicas,omitzero"`
	// Marks are those of the whole hour, oldest first.
	Marks []Mark `json:"marks,omitempty"`
}

// columns describes each array of values in a Series.
var columns = []struct {
	of    func(*Series) *[]Value
	value func(Point) float64
	// combine computes the cluster's value from those of one or more replicas.
	combine func([]Value) Value
}{
	// Every replica applies every event. The median ignores one that is replaying its log or has stalled.
	{func(s *Series) *[]Value { return &s.Events }, func(p Point) float64 { return p.Events }, median},
	{func(s *Series) *[]Value { return &s.Lookups }, func(p Point) float64 { return p.Lookups }, sum},
	{func(s *Series) *[]Value { return &s.LookupMs }, func(p Point) float64 { return p.LookupMs }, slices.Max[[]Value]},
	{func(s *Series) *[]Value { return &s.CommitMs }, func(p Point) float64 { return p.CommitMs }, slices.Max[[]Value]},
	{func(s *Series) *[]Value { return &s.Tokens }, func(p Point) float64 { return p.PromptTokens }, sum},
	{func(s *Series) *[]Value { return &s.Found }, func(p Point) float64 { return p.FoundTokens }, sum},
	{func(s *Series) *[]Value { return &s.P2PLookups }, func(p Point) float64 { return p.P2PLookups }, sum},
	{func(s *Series) *[]Value { return &s.P2PHits }, func(p Point) float64 { return p.P2PHits }, sum},
	// Every replica has the hit rates of the whole fleet.
	{func(s *Series) *[]Value { return &s.PromptHit }, func(p Point) float64 { return p.PromptHit }, median},
	{func(s *Series) *[]Value { return &s.PromptRecomputed }, func(p Point) float64 { return p.PromptRecomputed },
		median},
	{func(s *Series) *[]Value { return &s.ServedVLLM }, func(p Point) float64 { return p.ServedVLLM }, median},
	{func(s *Series) *[]Value { return &s.Served }, func(p Point) float64 { return p.Served }, median},
	{func(s *Series) *[]Value { return &s.ServedL1 }, func(p Point) float64 { return p.ServedL1 }, median},
	{func(s *Series) *[]Value { return &s.Recomputed }, func(p Point) float64 { return p.Recomputed }, median},
	// Every replica has the whole index.
	{func(s *Series) *[]Value { return &s.L2Used }, func(p Point) float64 { return p.L2Used }, median},
	{func(s *Series) *[]Value { return &s.L2Limit }, func(p Point) float64 { return p.L2Limit }, median},
	{func(s *Series) *[]Value { return &s.L2Unlimited }, func(p Point) float64 { return p.L2Unlimited }, median},
	{func(s *Series) *[]Value { return &s.L2Fullest }, func(p Point) float64 { return p.L2Fullest }, median},
}

func sum(values []Value) (total Value) {
	for _, v := range values {
		total += v
	}
	return total
}

func median(values []Value) Value {
	slices.Sort(values)
	return values[(len(values)-1)/2]
}

// SeriesOf converts points to a Series.
func SeriesOf(points []Point) Series {
	s := Series{Time: make([]int64, len(points))}
	for i, p := range points {
		s.Time[i] = p.At.UnixMilli()
	}
	for _, c := range columns {
		values := make([]Value, len(points))
		for i, p := range points {
			values[i] = Value(c.value(p))
		}
		*c.of(&s) = values
	}
	return s
}

// Shift moves all samples and leader changes by d, to convert them to the clock of another replica.
func (s *Series) Shift(d time.Duration) {
	for i := range s.Time {
		s.Time[i] += d.Milliseconds()
	}
	for i, m := range s.Marks {
		if m.Kind == MarkLeader {
			s.Marks[i].Time += d.Milliseconds()
		}
	}
}

// Lookback is how long a replica's sample stays valid in Merge.
const Lookback = 2 * SampleInterval

// Merge combines the histories of several replicas into that of the cluster, for the multiples of SampleInterval that
// are later than after and within the hour before now. Each replica contributes its latest sample up to that time, so
// later samples never change the result. The result starts at the first time for which any replica has a sample.
func Merge(replicas []Series, after, now time.Time) Series {
	merged := SeriesOf(nil)
	merged.Replicas = []int{}
	for _, replica := range replicas {
		merged.Marks = append(merged.Marks, replica.Marks...)
	}
	merged.Marks = recentMarks(merged.Marks, now)
	step := SampleInterval.Milliseconds()
	start := max(after.UnixMilli(), now.Add(-time.Hour).UnixMilli())
	latest := make([]int, len(replicas)) // index of each replica's sample, or -1
	var values []Value
	for t := start - start%step + step; t <= now.UnixMilli(); t += step {
		contributors := 0
		for r, replica := range replicas {
			i, _ := slices.BinarySearch(replica.Time, t+1)
			latest[r] = -1
			if i > 0 && t-replica.Time[i-1] < Lookback.Milliseconds() {
				latest[r] = i - 1
				contributors++
			}
		}
		if contributors == 0 && len(merged.Time) == 0 {
			continue
		}
		merged.Time = append(merged.Time, t)
		merged.Replicas = append(merged.Replicas, contributors)
		for _, c := range columns {
			values = values[:0]
			for r, i := range latest {
				// A replica of another version may lack the column.
				if column := *c.of(&replicas[r]); i >= 0 && i < len(column) && !math.IsNaN(float64(column[i])) {
					values = append(values, column[i])
				}
			}
			combined := Value(math.NaN())
			if len(values) > 0 {
				combined = c.combine(values)
			}
			*c.of(&merged) = append(*c.of(&merged), combined)
		}
	}
	return merged
}
