package cli

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/encoding/plural"
)

// This file has the work of delete, pin and unpin for each engine that matches a pattern.

// allLocations stands for a request without a location.
const allLocations = "all"

// runInLocations posts an operation for each location of an engine, and returns their rows. It stops after a failure
// that concerns the whole engine. The rows omit the warnings that repeat them.
//
// An engine that has left takes its cache with it, so that is no failure, unless its disk can bring back what the
// command removes.
func (t *fleetTurn) runInLocations(
	path string, request map[string]any, engine selectedEngine, locations []string,
) (rows []fleetRow, hasLeft bool) {
	body := maps.Clone(request)
	body["instance_id"] = engine.id
	for i, location := range locations {
		if location != allLocations {
			body["location"] = location
		}
		posted := t.post(replica.Engines, path, body)
		result, err := decodeResponse[engineResult](posted.response, posted.err)
		result.OperationID = posted.operationID
		result.Warnings = slices.DeleteFunc(append(result.Warnings, asResponseError(err).warnings...),
			func(warning string) bool {
				return strings.Contains(warning, " did nothing: ") ||
					warning == replica.ReplayWarning(posted.operationID)
			})
		r := fleetRow{Instance: engine.id, Location: location, engineResult: result}
		r.fail(err)
		if r.Code == "unknown_instance" && (!engine.hasDisk || strings.HasPrefix(path, "/pin")) {
			return []fleetRow{{Instance: engine.id, Location: allLocations, summary: "skipped",
				Warnings: []string{"the engine has left the cluster"}}}, true
		}
		rows = append(rows, r)
		if err != nil && !slices.Contains(locationFailures, executor.Cause(r.Code)) {
			for _, skipped := range locations[i+1:] {
				rows = append(rows, fleetRow{Instance: engine.id, Location: skipped, Error: "not tried"})
			}
			break
		}
	}
	return rows, false
}

// locationFailures are the failures after which an engine's other locations may still work.
var locationFailures = []executor.Cause{
	executor.CauseNoEffect, executor.CauseNoRoom, executor.CauseNoLocation, executor.CauseWorkerError,
	executor.CausePartial, executor.CauseDisagree,
}

// engineDeletes returns the tasks that delete the prompt from some locations. A pinned beginning is no failure.
func (c *clientCommand) engineDeletes(engines []selectedEngine, locations []string) (tasks []fleetTask, _ error) {
	if len(engines) == 0 {
		return nil, nil
	}
	if err := c.checkModelForEngines(); err != nil {
		return nil, err
	}
	c.allowForWorkers(executor.DefaultDeadline)
	request := map[string]any{"tokens": c.prompt.Tokens}
	c.addScope(request)
	for _, engine := range engines {
		tasks = append(tasks, fleetTask{engine.id, replica.Engines, func(t *fleetTurn) []fleetRow {
			rows, hasLeft := t.runInLocations("/clear", request, engine, locations)
			if hasLeft {
				return rows
			}
			var keeping []string
			for i, r := range rows {
				rows[i].summary = fmt.Sprintf("deleted %d tokens%s", r.Tokens, r.describeKept())
				rows[i].Warnings = warningsOfDelete(r.Warnings, locations, i, keeping)
				if r.Remaining > 0 || r.hasFailed() {
					keeping = append(keeping, r.Location)
				}
			}
			if len(rows) > 1 && !engine.hasDisk && !rows[0].hasEffect() && !slices.Contains(keeping, diskLocation) {
				return rows[1:]
			}
			return rows
		}})
	}
	return tasks, nil
}

// enginePinTasks returns the tasks of a pin or an unpin. Without a location, they cover each engine's CPU cache and its
// disk.
func (c *clientCommand) enginePinTasks(
	selected *selection, location string, request map[string]any,
) (tasks []fleetTask, _ error) {
	if len(selected.engines) == 0 {
		return nil, nil
	}
	if len(selected.servers) == 0 {
		warnIgnored(c.Command, "it applies only to MP servers", "ranks")
	}
	if c.hasPrompt() {
		// Otherwise, --model only selects among the chunks of the MP servers.
		if len(selected.servers) == 0 || c.prompt.Model != "" {
			if err := c.checkModelForEngines(); err != nil {
				return nil, err
			}
		}
		request["tokens"] = c.prompt.Tokens
		c.addScope(request)
	}
	deadline, _ := c.Flags().GetDuration("deadline")
	c.allowForWorkers(cmp.Or(deadline, executor.DefaultDeadline))
	path := "/" + c.Name()
	if deadline != 0 {
		path += "?timeout=" + deadline.String()
	}
	isPin := c.Name() == "pin"
	for _, engine := range selected.engines {
		locations := []string{defaultLocation}
		switch {
		case location != "":
			locations = []string{location}
		case request["all"] == true:
			locations = []string{allLocations}
		case engine.hasDisk:
			locations = append(locations, diskLocation)
		}
		tasks = append(tasks, fleetTask{engine.id, replica.Engines, func(t *fleetTurn) []fleetRow {
			rows, hasLeft := t.runInLocations(path, request, engine, locations)
			if hasLeft {
				return rows
			}
			isUnused := func(r fleetRow) bool { return r.Code == string(executor.CauseNoLocation) }
			if i := slices.IndexFunc(rows, isUnused); i >= 0 && len(rows) > 1 { // Only its other cache has chunks.
				rows = slices.Delete(rows, i, i+1)
			}
			for i, r := range rows {
				rows[i].summary = fmt.Sprintf("unpinned %d tokens", r.Tokens)
			}
			if isPin {
				judgePins(rows, len(c.prompt.Tokens))
			}
			return rows
		}})
	}
	return tasks, nil
}

// judgePins describes the pins in an engine's locations, and fails the longest one if even that lacks a whole chunk.
func judgePins(rows []fleetRow, promptTokens int) {
	longest := &rows[0]
	for i, r := range rows {
		rows[i].summary = fmt.Sprintf("pinned %d of %s", r.Tokens, plural.Count(promptTokens, "token"))
		if r.Tokens > longest.Tokens {
			longest = &rows[i]
		}
	}
	if !slices.ContainsFunc(rows, fleetRow.hasFailed) && (longest.Tokens == 0 || longest.Missing > 0) {
		longest.Error = longest.summary
		longest.needsReason = true
	}
}
