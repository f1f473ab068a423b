package main

import "math"

const (
	// loadStep is the ratio between two loads of the search.
	loadStep = 1.4
	// maxSteps bounds the search to a range of about a quarter to four times the reference load.
	maxSteps = 4
)

// outcome has the figures of one run, without its warm-up.
type outcome struct {
	Rate    float64 `json:"requests_per_second"`
	HitRate float64 `json:"hit_rate"`
	WaitP90 float64 `json:"wait_p90_seconds"`
	// LoadAverage is that of the machine at the end of the run.
	LoadAverage float64 `json:"load_average"`
}

func (o outcome) meetsObjective() bool { return o.WaitP90 <= objective.Seconds() }

// row is a line of the output. Its outcome is that at the reference load.
type row struct {
	Case    string `json:"case"`
	Routers int    `json:"routers"`
	Setup   string `json:"setup"`
	Seed    uint64 `json:"seed"`
	outcome
	Goodput *float64 `json:"goodput,omitempty"`
}

func newRow(e experiment, seed uint64, withGoodput bool, measure func(load float64) (outcome, error)) (row, error) {
	r := row{Case: e.scenario.label, Routers: e.routers, Setup: e.setup.label, Seed: seed}
	var err error
	if r.outcome, err = measure(e.load); err != nil || !withGoodput {
		return r, err
	}
	rate, err := goodput(e.load, r.outcome, measure)
	r.Goodput = &rate
	return r, err
}

// goodput returns the highest request rate at which the p90 time to first token meets the objective, or 0 if even the
// lowest load misses it. It raises or lowers a load, whose outcome is last, until the result changes, and interpolates
// between the last two runs.
func goodput(load float64, last outcome, measure func(load float64) (outcome, error)) (float64, error) {
	step := loadStep
	if !last.meetsObjective() {
		step = 1 / loadStep
	}
	for range maxSteps {
		load *= step
		next, err := measure(math.Round(load*1000) / 1000)
		if err != nil {
			return 0, err
		}
		if next.meetsObjective() != last.meetsObjective() {
			// Waits grow about exponentially with the load.
			share := math.Log(objective.Seconds()/last.WaitP90) / math.Log(next.WaitP90/last.WaitP90)
			return last.Rate + share*(next.Rate-last.Rate), nil
		}
		last = next
	}
	if last.meetsObjective() {
		return last.Rate, nil
	}
	return 0, nil
}
