package cli

import (
	"fmt"
	"io"
	"time"

	"github.com/kvctrl/kvctrl/internal/encoding/bytesize"
)

// progressLogInterval is the time between two progress lines in a log. Tests shorten it.
var progressLogInterval = time.Minute

// progressLine shows the progress of a job. On a terminal, it rewrites one line of stdout in place.
// Otherwise it logs a line to stderr once per progressLogInterval.
type progressLine struct {
	stdout, stderr io.Writer

	// The speed is measured from the first update that has a known total.
	measuredSince time.Time
	startBytes    int64 // bytes that were already copied at measuredSince

	visible  bool      // true if the line is on the terminal and must be cleared
	loggedAt time.Time // time of the last log line, or of the first update
}

// update shows the bytes copied, the bytes left and the average speed.
func (p *progressLine) update(copiedBytes, leftBytes int64) {
	now := time.Now()
	text := "scanning for chunks to copy"
	if copiedBytes+leftBytes > 0 {
		if p.measuredSince.IsZero() {
			p.measuredSince = now
			p.startBytes = copiedBytes
		}
		speed := float64(copiedBytes-p.startBytes) / max(now.Sub(p.measuredSince).Seconds(), 1)
		text = fmt.Sprintf("%s copied, %s left, %s/s",
			bytesize.Format(copiedBytes), bytesize.Format(leftBytes), bytesize.Format(int64(speed)))
	}
	p.show(text)
}

// show displays one line of progress.
func (p *progressLine) show(text string) {
	now := time.Now()
	if p.loggedAt.IsZero() {
		p.loggedAt = now
	}
	if isTerminal(p.stdout) {
		p.visible = true
		fmt.Fprintf(p.stdout, "\r%s\x1b[K", text)
	} else if now.Sub(p.loggedAt) >= progressLogInterval {
		p.loggedAt = now
		fmt.Fprintln(p.stderr, "kvctrld:", text)
	}
}

// clear erases the progress line from the terminal, if it was shown.
func (p *progressLine) clear() {
	if p.visible {
		fmt.Fprint(p.stdout, "\r\x1b[K")
	}
}
