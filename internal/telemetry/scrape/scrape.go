// Package scrape exports metrics whose values are computed at scrape time. A Family describes how to derive its series
// from a sample. New combines families into a prometheus.Collector that takes one sample per scrape.
package scrape

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvctrl/kvctrl/internal/telemetry/histogram"
)

// Family is a metric family whose values come from a sample. Values, or Histograms for a
// family of histograms, calls emit once per series, with the values of the labels. These
// must come from a closed set.
type Family[Sample any] struct {
	Name       string
	Help       string
	Kind       prometheus.ValueType // of Values
	Labels     []string
	Values     func(s Sample, emit func(v float64, labels ...string))
	Histograms func(s Sample, emit func(h histogram.Snapshot, labels ...string))
}

// One returns a family with a single series.
func One[Sample any](name, help string, kind prometheus.ValueType, v func(s Sample) float64) Family[Sample] {
	return Family[Sample]{Name: name, Help: help, Kind: kind,
		Values: func(s Sample, emit func(float64, ...string)) { emit(v(s)) }}
}

// Spread returns a family with a single histogram.
func Spread[Sample any](name, help string, v func(s Sample) histogram.Snapshot) Family[Sample] {
	return Family[Sample]{Name: name, Help: help,
		Histograms: func(s Sample, emit func(histogram.Snapshot, ...string)) { emit(v(s)) }}
}

const (
	Gauge   = prometheus.GaugeValue
	Counter = prometheus.CounterValue
)

// New returns a collector for families. It calls take once per scrape.
func New[Sample any](take func() Sample, lists ...[]Family[Sample]) prometheus.Collector {
	c := &collector[Sample]{take: take}
	for _, list := range lists {
		c.families = append(c.families, list...)
	}
	for _, f := range c.families {
		c.descs = append(c.descs, prometheus.NewDesc(f.Name, f.Help, f.Labels, nil))
	}
	return c
}

type collector[Sample any] struct {
	take     func() Sample
	families []Family[Sample]
	descs    []*prometheus.Desc
}

func (c *collector[Sample]) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range c.descs {
		ch <- d
	}
}

func (c *collector[Sample]) Collect(ch chan<- prometheus.Metric) {
	s := c.take()
	for i, f := range c.families {
		if f.Histograms != nil {
			f.Histograms(s, func(h histogram.Snapshot, labels ...string) {
				ch <- prometheus.MustNewConstHistogram(c.descs[i], h.Count, h.Sum, h.Buckets, labels...)
			})
			continue
		}
		f.Values(s, func(v float64, labels ...string) {
			ch <- prometheus.MustNewConstMetric(c.descs[i], f.Kind, v, labels...)
		})
	}
}

// Flag returns 1 for true.
func Flag(b bool) float64 {
	if b {
		return 1
	}
	return 0
}

// UnixSeconds returns 0 for the zero time.
func UnixSeconds(t time.Time) float64 {
	if t.IsZero() {
		return 0
	}
	return float64(t.Unix())
}
