package cli

import (
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"github.com/kvctrl/kvctrl/internal/sim/trace"
)

// This file has what estimate and bench trace share: reading recorded traffic, and showing progress.

// timeUnits are the values of --time-unit. The unit 0 lets the reader detect the unit.
var timeUnits = map[string]time.Duration{
	"auto": 0, "s": time.Second, "ms": time.Millisecond, "us": time.Microsecond, "ns": time.Nanosecond,
}

// turnFormats are the values of --turns.
var turnFormats = map[string]trace.Turns{"auto": "", "full": trace.FullTurns, "incremental": trace.IncrementalTurns}

// traceFlags are the flags that control how a trace is read.
type traceFlags struct {
	blockSize   int    // --block-size: tokens per hash ID; 0 derives the size from the trace
	chunkSize   int    // --chunk-size; 0 for LMCache's default
	timeUnit    string // --time-unit: a key of timeUnits
	turns       string // --turns: a key of turnFormats
	maxRequests int    // --requests; 0 for all
}

func (t *traceFlags) addFlags(f *pflag.FlagSet) {
	f.IntVar(&t.blockSize, "block-size", 0,
		"number of tokens that each hash ID of the trace stands for; 0 to derive it from the trace")
	f.StringVar(&t.timeUnit, "time-unit", "auto", "unit of the trace's timestamps: auto, s, ms, us or ns")
	f.StringVar(&t.turns, "turns", "auto",
		"what a later row of a session_id describes: auto, full (the prompt) or incremental (the new message)")
	f.IntVar(&t.maxRequests, "requests", 0, "number of requests to replay from the start of the trace; 0 for all")
}

// read reads traces or lookup logs, and keeps the first maxRequests requests. Its errors have exit code 2.
func (t *traceFlags) read(ctx context.Context, paths []string, progress func(float64)) (*trace.Trace, error) {
	const maxChunkSize = 1 << 20
	unit, knownUnit := timeUnits[strings.ToLower(t.timeUnit)]
	turns, knownTurns := turnFormats[strings.ToLower(t.turns)]
	switch {
	case !knownUnit:
		return nil, configError(fmt.Errorf("--time-unit is %q, want auto, s, ms, us or ns", t.timeUnit))
	case !knownTurns:
		return nil, configError(fmt.Errorf("--turns is %q, want auto, full or incremental", t.turns))
	case t.chunkSize > maxChunkSize:
		return nil, configError(fmt.Errorf("--chunk-size is %d, want at most %d", t.chunkSize, maxChunkSize))
	case t.maxRequests < 0:
		return nil, configError(fmt.Errorf("--requests is %d, want 0 or more", t.maxRequests))
	}
	format := trace.Format{BlockSize: t.blockSize, ChunkSize: t.chunkSize, TimeUnit: unit, Turns: turns}
	recorded, err := trace.ReadFiles(ctx, paths, format, progress)
	if ctx.Err() != nil {
		return nil, errInterrupted
	}
	if err != nil {
		return nil, usageErrorf("%w", err)
	}
	if t.maxRequests > 0 {
		recorded.Requests = recorded.Requests[:min(t.maxRequests, len(recorded.Requests))]
	}
	return recorded, nil
}

// percentLine shows the progress of a long command on stderr. On a terminal, it rewrites one line in place. Otherwise
// it logs a line once per progressLogInterval.
type percentLine struct {
	stderr   io.Writer
	shown    string    // the line on the terminal
	loggedAt time.Time // time of the last log line, or of the first update
}

// stage returns a function that shows the fraction of a stage that is done.
func (p *percentLine) stage(name string) func(float64) {
	onTerminal := isTerminal(p.stderr)
	return func(fraction float64) {
		text := fmt.Sprintf("%s: %d%%", name, int(100*fraction))
		switch {
		case onTerminal && text != p.shown:
			p.shown = text
			fmt.Fprintf(unescaped(p.stderr), "\r%s\x1b[K", text)
		case onTerminal:
		case p.loggedAt.IsZero():
			p.loggedAt = time.Now()
		case time.Since(p.loggedAt) >= progressLogInterval:
			p.loggedAt = time.Now()
			fmt.Fprintln(p.stderr, "kvctrld:", text)
		}
	}
}

// clear erases the line from the terminal.
func (p *percentLine) clear() {
	if p.shown != "" {
		p.shown = ""
		fmt.Fprint(unescaped(p.stderr), "\r\x1b[K")
	}
}
