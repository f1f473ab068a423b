package estimate

import (
	"bytes"
	"fmt"
	"html"
	"math"

	"github.com/kvctrl/kvctrl/internal/sim/routing"
)

// The layout of the chart, in pixels. The legend is to the right of the plot.
const (
	chartWidth, chartHeight                  = 820, 440
	plotLeft, plotRight, plotTop, plotBottom = 70, 570, 80, 370
)

// lineStyles differ in color and in dashes, because curves often coincide. The colors are from Okabe and Ito's palette
// for color-blind readers.
var lineStyles = map[routing.Policy]struct {
	color, dashes string
	width         float64
}{
	routing.Observed:        {"#cc79a7", "10 3 2 3", 2},
	routing.RoundRobin:      {"#666666", "none", 1.5},
	routing.SessionAffinity: {"#009e73", "none", 1.5},
	routing.RouterHistory:   {"#e69f00", "7 5", 2.5},
	routing.KVCtrl:          {"#0072b2", "none", 3.5},
	routing.Unlimited:       {"#000000", "2 4", 1.5},
}

// Chart returns an SVG image of the hit rate of each policy against the cache size.
func (r *Report) Chart() []byte {
	var svg bytes.Buffer
	element := func(format string, args ...any) { fmt.Fprintf(&svg, format+"\n", args...) }
	text := func(x, y float64, attributes, content string) {
		element(`<text x="%.1f" y="%.1f" %s>%s</text>`, x, y, attributes, html.EscapeString(content))
	}
	step := axisStep(r.HitRates[routing.Unlimited])
	steps := max(1, math.Ceil(r.HitRates[routing.Unlimited]/step))
	x := func(point int) float64 { return plotLeft + float64((plotRight-plotLeft)*point)/float64(len(r.Curve)-1) }
	y := func(rate float64) float64 { return plotBottom - (plotBottom-plotTop)*rate/(steps*step) }

	const title = "Estimated hit rate by cache size"
	element(`<svg xmlns="http://www.w3.org/2000/svg" width="%d" height="%d" viewBox="0 0 %[1]d %[2]d" role="img" `+
		`font-family="sans-serif" font-size="13" fill="#222">`, chartWidth, chartHeight)
	element(`<title>%s</title><desc>%s</desc>`, title, html.EscapeString(r.Verdict.Text))
	element(`<rect width="100%%" height="100%%" fill="#fff"/>`)
	text(plotLeft, 28, `font-size="17" font-weight="bold"`, title)
	text(plotLeft, 48, `fill="#555"`, fmt.Sprintf("%d requests; fleet of %d with %s", r.Requests, r.Servers, r.Setup))
	for i := 0.0; i <= steps; i++ {
		element(`<path d="M%d %.1fH%d" stroke="#e2e2e2"/>`, plotLeft, y(i*step), plotRight)
		text(plotLeft-8, y(i*step)+4, `text-anchor="end"`, fmt.Sprintf("%.0f%%", 100*i*step))
	}
	for i, point := range r.Curve {
		attributes := `text-anchor="middle"`
		if point.Capacity == r.Capacity {
			element(`<path d="M%.1f %dV%d" stroke="#aaa"/>`, x(i), plotTop-4, plotBottom)
			text(x(i), plotTop-9, attributes+` fill="#555" font-size="12"`, "configured")
			attributes += ` font-weight="bold"`
		}
		text(x(i), plotBottom+22, attributes, point.Capacity.String())
	}
	text((plotLeft+plotRight)/2, plotBottom+50, `text-anchor="middle"`, "Cache size of each server (log scale)")
	text(-(plotTop+plotBottom)/2, 20, `text-anchor="middle" transform="rotate(-90)"`, "Share of prompt tokens")

	const legendLeft, legendRight = plotRight + 28, chartWidth - 14
	text(legendLeft, plotTop+4, `fill="#555"`, "At the configured size:")
	// Later policies are drawn first, so that the wide line of kvctrl hides no other.
	for line := range r.Policies {
		policy := r.Policies[len(r.Policies)-1-line]
		style := lineStyles[policy]
		stroke := fmt.Sprintf(`fill="none" stroke="%s" stroke-width="%g" stroke-dasharray="%s"`,
			style.color, style.width, style.dashes)
		var points []byte
		for i, point := range r.Curve {
			points = fmt.Appendf(points, "%.1f,%.1f ", x(i), y(point.HitRates[policy]))
		}
		element(`<polyline points="%s" %s/>`, bytes.TrimSpace(points), stroke)
		top := float64(plotTop + 28 + 24*line)
		element(`<path d="M%d %.1fh32" %s/>`, legendLeft, top, stroke)
		text(legendLeft+40, top+4, `text-anchor="start"`, string(policy))
		text(legendRight, top+4, `text-anchor="end"`, Percent(r.HitRates[policy]))
	}
	element(`</svg>`)
	return svg.Bytes()
}

// axisStep returns the distance of the grid lines for hit rates up to highest.
func axisStep(highest float64) float64 {
	for _, step := range []float64{0.01, 0.02, 0.05, 0.1} {
		if highest <= 6*step {
			return step
		}
	}
	return 0.2
}
