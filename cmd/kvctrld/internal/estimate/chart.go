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

const chartTitle = "Estimated hit rate by cache size"

// lineStyles differ in color and in dashes, because curves often coincide. The colors are from Okabe and Ito's palette
// for color-blind readers.
var lineStyles = map[routing.Policy]struct {
	color, dashes string
	width         float64
}{
	routing.Observed:        {color: "#cc79a7", dashes: "10 3 2 3", width: 2},
	routing.RoundRobin:      {color: "#666666", dashes: "none", width: 1.5},
	routing.SessionAffinity: {color: "#009e73", dashes: "none", width: 1.5},
	routing.RouterHistory:   {color: "#e69f00", dashes: "7 5", width: 2.5},
	routing.KVCtrl:          {color: "#0072b2", dashes: "none", width: 3.5},
	routing.Unlimited:       {color: "#000000", dashes: "2 4", width: 1.5},
}

// chart is the SVG image of a report while it is drawn.
type chart struct {
	report *Report
	svg    bytes.Buffer
	step   float64 // difference in hit rate between two grid lines
	steps  float64 // number of grid lines above the one at 0
}

// Chart returns an SVG image of the hit rate of each policy against the cache size.
func (r *Report) Chart() []byte {
	highest := r.HitRates[routing.Unlimited]
	step := axisStep(highest)
	c := chart{report: r, step: step, steps: max(1, math.Ceil(highest/step))}

	c.element(`<svg xmlns="http://www.w3.org/2000/svg" width="%d" height="%d" viewBox="0 0 %[1]d %[2]d" role="img" `+
		`font-family="sans-serif" font-size="13" fill="#222">`, chartWidth, chartHeight)
	c.element(`<title>%s</title><desc>%s</desc>`, chartTitle, html.EscapeString(r.Verdict.Text))
	c.element(`<rect width="100%%" height="100%%" fill="#fff"/>`)
	c.text(plotLeft, 28, `font-size="17" font-weight="bold"`, chartTitle)
	c.text(plotLeft, 48, `fill="#555"`, fmt.Sprintf("%d requests; fleet of %d with %s", r.Requests, r.Servers, r.Setup))
	c.drawAxes()
	c.drawCurves()
	c.element(`</svg>`)
	return c.svg.Bytes()
}

// drawAxes draws the grid lines, the labels of both axes, and a mark at the configured cache size.
func (c *chart) drawAxes() {
	for i := 0.0; i <= c.steps; i++ {
		y := c.y(i * c.step)
		c.element(`<path d="M%d %.1fH%d" stroke="#e2e2e2"/>`, plotLeft, y, plotRight)
		c.text(plotLeft-8, y+4, `text-anchor="end"`, fmt.Sprintf("%.0f%%", 100*i*c.step))
	}
	for i, point := range c.report.Curve {
		attributes := `text-anchor="middle"`
		if point.Capacity == c.report.Capacity {
			c.element(`<path d="M%.1f %dV%d" stroke="#aaa"/>`, c.x(i), plotTop-4, plotBottom)
			c.text(c.x(i), plotTop-9, attributes+` fill="#555" font-size="12"`, "configured")
			attributes += ` font-weight="bold"`
		}
		c.text(c.x(i), plotBottom+22, attributes, point.Capacity.String())
	}
	c.text((plotLeft+plotRight)/2, plotBottom+50, `text-anchor="middle"`, "Cache size of each server (log scale)")
	c.text(-(plotTop+plotBottom)/2, 20, `text-anchor="middle" transform="rotate(-90)"`, "Share of prompt tokens")
}

// drawCurves draws the curve of each policy, and its row in the legend.
func (c *chart) drawCurves() {
	const legendLeft, legendRight = plotRight + 28, chartWidth - 14
	const firstRowY, rowHeight = plotTop + 28, 24
	r := c.report
	c.text(legendLeft, plotTop+4, `fill="#555"`, "At the configured size:")
	// Later policies are drawn first, so that the wide line of kvctrl hides no other.
	for row := range r.Policies {
		policy := r.Policies[len(r.Policies)-1-row]
		style := lineStyles[policy]
		stroke := fmt.Sprintf(`fill="none" stroke="%s" stroke-width="%g" stroke-dasharray="%s"`,
			style.color, style.width, style.dashes)
		var points []byte
		for i, point := range r.Curve {
			points = fmt.Appendf(points, "%.1f,%.1f ", c.x(i), c.y(point.HitRates[policy]))
		}
		c.element(`<polyline points="%s" %s/>`, bytes.TrimSpace(points), stroke)

		rowY := float64(firstRowY + rowHeight*row)
		c.element(`<path d="M%d %.1fh32" %s/>`, legendLeft, rowY, stroke)
		c.text(legendLeft+40, rowY+4, `text-anchor="start"`, string(policy))
		c.text(legendRight, rowY+4, `text-anchor="end"`, Percent(r.HitRates[policy]))
	}
}

// x returns the horizontal position of the point with the given index in Report.Curve.
func (c *chart) x(point int) float64 {
	return plotLeft + float64((plotRight-plotLeft)*point)/float64(len(c.report.Curve)-1)
}

// y returns the vertical position of a hit rate.
func (c *chart) y(rate float64) float64 {
	return plotBottom - (plotBottom-plotTop)*rate/(c.steps*c.step)
}

// element appends one line of SVG.
func (c *chart) element(format string, args ...any) { fmt.Fprintf(&c.svg, format+"\n", args...) }

func (c *chart) text(x, y float64, attributes, content string) {
	c.element(`<text x="%.1f" y="%.1f" %s>%s</text>`, x, y, attributes, html.EscapeString(content))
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
