package main

import (
	"fmt"
	"io"
	"strconv"
	"time"
)

// progressLogInterval is the time between two progress lines in a log. Tests shorten it.
var progressLogInterval = time.Minute

// progressLine shows the progress of a copy. On a terminal it rewrites one line; otherwise it writes a
// line to log now and then.
type progressLine struct {
	to, log io.Writer

	// The speed is measured from the first time that the total is known.
	measuredSince time.Time
	startBytes    int64

	onTerminal bool // true if the line has been shown and must be cleared
	loggedAt   time.Time
}

func (p *progressLine) show(copiedBytes, leftBytes int64) {
	now := time.Now()
	text := "scanning for chunks to copy"
	if copiedBytes+leftBytes > 0 {
		if p.measuredSince.IsZero() {
			p.measuredSince = now
			p.startBytes = copiedBytes
		}
		speed := float64(copiedBytes-p.startBytes) / max(now.Sub(p.measuredSince).Seconds(), 1)
		text = fmt.Sprintf("%s copied, %s left, %s/s",
			sizeText(copiedBytes), sizeText(leftBytes), sizeText(int64(speed)))
	}
	if p.loggedAt.IsZero() {
		p.loggedAt = now
	}
	if terminal(p.to) {
		p.onTerminal = true
		fmt.Fprintf(p.to, "\r%s\x1b[K", text)
	} else if now.Sub(p.loggedAt) >= progressLogInterval {
		p.loggedAt = now
		fmt.Fprintln(p.log, "kvctrld:", text)
	}
}

func (p *progressLine) clear() {
	if p.onTerminal {
		fmt.Fprint(p.to, "\r\x1b[K")
	}
}

// sizeText formats a number of bytes with a binary unit.
func sizeText(n int64) string {
	units := []string{"B", "KiB", "MiB", "GiB", "TiB", "PiB"}
	v, unit := float64(n), 0
	for v >= 1000 && unit < len(units)-1 {
		v, unit = v/1024, unit+1
	}
	digits := 0
	if v < 10 && unit > 0 {
		digits = 1
	}
	return strconv.FormatFloat(v, 'f', digits, 64) + " " + units[unit]
}
