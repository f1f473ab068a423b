package cli

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/jobview"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/encoding/bytesize"
	"github.com/kvctrl/kvctrl/internal/encoding/plural"
	"github.com/kvctrl/kvctrl/registry"
)

// This file has the commands that show operations: events and check-finish. The REST API and the command names use the
// legacy term "event" for an operation.

// operationResponse is the response of GET /events/{id}.
type operationResponse struct {
	replica.Event // the operation's record
	jobview.Copy  // progress of a drain or warm-up; zero for other operations

	Purge *purgeReport // only for a purge

	CanStop   *bool    `json:"can_stop"`       // nil unless a finished drain still marks its server
	PeersLeft []string `json:"p2p_peers_left"` // servers that still use a drained server as a P2P peer
	// The unique data of a drained server that has lost its copies, that is new, and that is older than the window.
	LostCopyBytes      int64 `json:"lost_copy_bytes"`
	NewUniqueBytes     int64 `json:"new_unique_bytes"`
	OutsideWindowBytes int64 `json:"outside_window_bytes"`
}

// newEvents returns the events command, which lists recent operations or shows one operation.
func newEvents() *clientCommand {
	var kind, status string
	c := newClientCommand("events [ID]", "list recent operations and their outcomes, or show one in detail",
		func(c *clientCommand, args []string) error {
			if len(args) == 1 {
				response, err := c.get(anyPlane, "/events/"+url.PathEscape(args[0]))
				return printResponse(c, response, err, printOperation)
			}
			status = strings.ReplaceAll(status, "-", "_") // This updates the flag, which queryFromFlags reads.
			query := c.queryFromFlags("kind", "status", "offset", "limit")
			if kind == "" && !c.jsonOutput { // Scripts rely on a complete list.
				query = strings.TrimSuffix("?evictions=summary&"+query[1:], "&")
			}
			response, err := c.get(anyPlane, "/events"+query)
			return printResponse(c, response, err, printOperations)
		})
	c.Aliases = []string{"operations"}
	flags := c.Flags()
	flags.StringVar(&kind, "kind", "",
		"kind of operation to list: clear, pin, unpin, compress, decompress or move for engines; delete, "+
			"prefetch, move, evict, drain, warm or purge for MP servers. Without it, the table summarizes evictions")
	flags.StringVar(&status, "status", "",
		"list only the cache operations (such as moves) with this status: pending, running, done, partial, failed, "+
			"timed_out or interrupted")
	flags.Int("offset", 0, "number of operations to skip")
	flags.Int("limit", 100, "maximum number of operations to list, up to 1000")
	return c.withWatchFlag()
}

// newCheckFinish returns the check-finish command, which gets an operation's status from LMCache's /check_finish route.
func newCheckFinish() *clientCommand {
	return newRequestCommand("check-finish ID", "show the status of an operation on an in-process engine",
		func(c *clientCommand, args []string) ([]byte, error) {
			return c.postQuery(replica.Engines, "/check_finish", map[string]any{"event_id": args[0]})
		},
		func(w io.Writer, result struct{ Status string }) { row(w, result.Status) })
}

// printOperations prints the response of GET /events as a table with one row per operation.
func printOperations(w io.Writer, list struct {
	Events    []replica.Event
	More      bool
	Evictions *registry.EvictionSummary
}) {
	row(w, "CREATED", "ID", "KIND", "TARGET", "STATUS", "CONFIRMED", "AMOUNT", "DURATION", "DETAIL")
	for _, op := range list.Events {
		detail := formatOperationDetail(op)
		if detail == "" && op.NumTokens == 0 { // The warnings say why the operation did nothing.
			detail = strings.Join(op.Warnings, "; ")
		}
		row(w, formatTimestamp(int64(op.Created)), op.ID, formatOperationKind(op), formatOperationTarget(op), op.Status,
			cmp.Or(op.Confirmed, "-"), formatOperationAmount(op, op.NumTokens),
			formatOperationDuration(op), detail)
	}
	if list.More {
		row(w, "older operations are not listed; use --offset or --limit")
	}
	if e := list.Evictions; e != nil {
		failed := ""
		if e.Failed > 0 {
			failed = fmt.Sprintf(", of which %d failed", e.Failed)
		}
		rowf(w, "evicted %s since %s, in %s%s; use --kind evict to list them", plural.Count(e.Keys, "key"),
			formatTimestamp(e.First), plural.Count(e.Rounds, "round"), failed)
	}
}

// printOperation prints one operation in detail, followed by a table with the result of each worker.
func printOperation(w io.Writer, response operationResponse) {
	op := response.Event
	amount := formatOperationAmount(op, max(op.NumTokens, response.Copied))
	rowf(w, "%s: %s on %s: %s, %s", op.ID, formatOperationKind(op), formatOperationTarget(op), op.Status, amount)
	detail := formatOperationDetail(op)
	if op.Kind == registry.CommandDrain || op.Kind == registry.CommandWarm {
		if response.Error != "" {
			row(w, response.Error)
		}
		detail = formatJobProgress(response.Copy)
	}
	if op.Finished == 0 && response.Purge != nil {
		detail = response.Purge.progress()
	}
	if detail != "" {
		row(w, detail)
	}
	switch {
	case op.Destination == nil:
	case op.Confirmed == "awaited":
		rowf(w, "instance %s has not reported the chunks yet", op.Destination.Instance)
	case op.Confirmed == "confirmed":
		rowf(w, "instance %s has reported the chunks", op.Destination.Instance)
	}
	rowf(w, "created %s, took %s", formatTimestamp(int64(op.Created)), formatOperationDuration(op))
	for _, warning := range op.Warnings {
		rowf(w, "warning: %s", warning)
	}
	if response.Purge != nil {
		printFindings(w, "obstacle", response.Purge.Obstacles)
		printFindings(w, "warning", response.Purge.Warnings)
		return
	}
	row(w)
	row(w, "INSTANCE", "WORKER", "STATUS", "AMOUNT", "ERROR")
	for _, worker := range op.Workers {
		row(w, worker.Instance, worker.Worker, worker.Status, formatOperationAmount(op, worker.NumTokens), worker.Error)
	}
}

// formatOperationKind formats an operation's kind with its options, such as "pin (TTL 1h0m0s)".
func formatOperationKind(op replica.Event) string {
	switch {
	case op.TTL != nil && *op.TTL > 0:
		return fmt.Sprintf("%s (TTL %s)", op.Kind, time.Duration(*op.TTL*float64(time.Second)).Round(time.Millisecond))
	case op.Copy != nil && *op.Copy:
		return string(op.Kind) + " (copy)"
	case op.All:
		return string(op.Kind) + " (all)"
	case op.PromptTokens > 0:
		return string(op.Kind) + " (prompt)"
	}
	return string(op.Kind)
}

// formatOperationTarget formats an operation's source as "instance/location". For a move, it appends " -> " and the
// destination.
func formatOperationTarget(op replica.Event) string {
	format := func(target registry.Target) string {
		if target.Instance == "" || target.Location == "" { // An eviction has a tier, but no single instance.
			return target.Instance + target.Location
		}
		return target.Instance + "/" + target.Location
	}
	if op.Kind == registry.CommandPurge {
		return "all servers"
	}
	if op.Destination == nil {
		return format(op.Source)
	}
	return format(op.Source) + " -> " + format(*op.Destination)
}

// formatOperationAmount formats n with the unit that the operation counts in: bytes for drains and warm-ups, chunks for
// prefetches, keys for other operations on MP servers, and tokens for operations on in-process engines.
func formatOperationAmount(op replica.Event, n int64) string {
	switch {
	case op.Kind == registry.CommandDrain, op.Kind == registry.CommandWarm:
		return bytesize.Format(n)
	case op.Kind == registry.CommandDelete, op.Kind == registry.CommandEvict, op.Kind == registry.CommandPurge,
		op.Source.Location == "l1":
		return fmt.Sprintf("%d keys", n)
	case op.Kind == registry.CommandPrefetch:
		return fmt.Sprintf("%d chunks", n)
	}
	return fmt.Sprintf("%d tokens", n)
}

// formatOperationDetail returns an operation's result as one line of text. Operations on MP servers store their result
// as a JSON object; for those, the line has the error, the progress of a drain or warm-up, or the nonzero counters.
func formatOperationDetail(op replica.Event) string {
	var fields map[string]any
	if json.Unmarshal([]byte(op.Detail), &fields) != nil {
		return op.Detail
	}
	if op.Kind == registry.CommandPurge {
		report, _ := decodeResponse[purgeReport]([]byte(op.Detail), nil)
		return strings.TrimSuffix(describePurge(report.Salt, report.Model)+": "+report.Error, ": ")
	}
	if message, _ := fields["error"].(string); message != "" {
		return message
	}
	if op.Kind == registry.CommandDrain || op.Kind == registry.CommandWarm {
		progress, _ := decodeResponse[jobview.Copy]([]byte(op.Detail), nil)
		return formatJobProgress(progress)
	}
	var counts []string
	for _, name := range slices.Sorted(maps.Keys(fields)) {
		if n, _ := fields[name].(float64); n != 0 {
			counts = append(counts, fmt.Sprintf("%s: %.0f", name, n))
		}
	}
	return strings.Join(counts, ", ")
}

// formatOperationDuration returns the time from an operation's creation to its end, or "-" if it has not finished.
func formatOperationDuration(op replica.Event) string {
	if op.Finished == 0 {
		return "-"
	}
	return (time.Duration(op.Finished-op.Created) * time.Microsecond).Round(time.Millisecond).String()
}
