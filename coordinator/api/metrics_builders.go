package api

import (
	"strconv"

	"github.com/kvctrl/kvctrl/internal/telemetry/histogram"
	"github.com/kvctrl/kvctrl/internal/telemetry/scrape"
)

// This file has the constructors of Prometheus metrics whose values are computed from a planeSample at scrape time.

// metricFamily defines a Prometheus metric: its name, help text and labels, and a function that reads its values from
// a planeSample.
type metricFamily = scrape.Family[*planeSample]

// number is the constraint for the Go type of a metric's value.
type number interface{ int | int64 | uint64 | float64 }

// gauge returns a gauge without labels. value reads the gauge's value from a sample.
func gauge[N number](name, help string, value func(*planeSample) N) metricFamily {
	return scrape.One(name, help, scrape.Gauge, func(sample *planeSample) float64 { return float64(value(sample)) })
}

// counter returns a counter without labels. value reads the counter's value from a sample.
func counter[N number](name, help string, value func(*planeSample) N) metricFamily {
	return scrape.One(name, help, scrape.Counter, func(sample *planeSample) float64 { return float64(value(sample)) })
}

// gaugeVec returns a gauge with one label. values maps each label value to the value of that series.
func gaugeVec[N number](name, label, help string, values func(*planeSample) map[string]N) metricFamily {
	return metricFamily{Name: name, Help: help, Kind: scrape.Gauge, Labels: []string{label},
		Values: func(sample *planeSample, emit func(float64, ...string)) {
			for labelValue, value := range values(sample) {
				emit(float64(value), labelValue)
			}
		}}
}

// counterVec returns a counter with one label. values maps each label value to the value of that series.
func counterVec[N number](name, label, help string, values func(*planeSample) map[string]N) metricFamily {
	family := gaugeVec(name, label, help, values)
	family.Kind = scrape.Counter
	return family
}

// histogramFamilies returns a histogram in two forms: a standard Prometheus histogram, and the three counters that
// LMCache exports instead, with the suffixes _sum_total, _count_total and _bucket_total. collect calls emit once for
// each combination of label values.
func histogramFamilies(name, help string, labels []string,
	collect func(sample *planeSample, emit func(h histogram.Snapshot, labelValues ...string))) []metricFamily {
	derivedCounter := func(suffix, helpSuffix string, value func(histogram.Snapshot) float64) metricFamily {
		return metricFamily{Name: name + suffix, Help: help + helpSuffix, Kind: scrape.Counter, Labels: labels,
			Values: func(sample *planeSample, emit func(float64, ...string)) {
				collect(sample, func(h histogram.Snapshot, labelValues ...string) { emit(value(h), labelValues...) })
			}}
	}
	buckets := metricFamily{
		Name:   name + "_bucket_total",
		Help:   help + " This series holds the cumulative histogram buckets. The le label is the upper bound.",
		Kind:   scrape.Counter,
		Labels: append([]string{"le"}, labels...),
		Values: func(sample *planeSample, emit func(float64, ...string)) {
			collect(sample, func(h histogram.Snapshot, labelValues ...string) {
				for bound, count := range h.Buckets {
					le := strconv.FormatFloat(bound, 'f', -1, 64)
					emit(float64(count), append([]string{le}, labelValues...)...)
				}
				emit(float64(h.Count), append([]string{"+Inf"}, labelValues...)...)
			})
		},
	}
	return []metricFamily{
		{Name: name, Help: help, Labels: labels, Histograms: collect},
		derivedCounter("_sum_total", " This series is the sum of the observed values.",
			func(h histogram.Snapshot) float64 { return h.Sum }),
		derivedCounter("_count_total", " This series counts the observations.",
			func(h histogram.Snapshot) float64 { return float64(h.Count) }),
		buckets,
	}
}

// alwaysZero is the value function of an LMCache metric that measures something that kvctrl does not have.
func alwaysZero(*planeSample) int { return 0 }

// mapValues returns a new map with the keys of in, and with convert applied to each value.
func mapValues[In, Out any](in map[string]In, convert func(In) Out) map[string]Out {
	out := make(map[string]Out, len(in))
	for key, value := range in {
		out[key] = convert(value)
	}
	return out
}
