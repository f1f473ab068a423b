package cli

import (
	"cmp"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/encoding/plural"
)

// This file runs a command on every instance that matches a pattern, and prints a row for each location.
// client_fleet_commands.go has the commands.

const (
	// maxFleetRequests is the number of instances that get a command at the same time. One that has taken longer than
	// slowInstance no longer counts, so that hung ones cannot hold up the rest.
	maxFleetRequests = 32
	slowInstance     = 2 * time.Second
)

// fleetRow is the outcome of a command in one location of an instance.
type fleetRow struct {
	Instance string `json:"instance_id"`
	Location string `json:"location"`
	engineResult
	Keys  int    `json:"affected,omitempty"` // on an MP server, which counts no tokens
	Error string `json:"error,omitempty"`
	Code  string `json:"code,omitempty"`

	summary string // such as "deleted 256 tokens"
}

// fail makes the row a failure, unless err is nil.
func (r *fleetRow) fail(err error) {
	if err != nil {
		r.Error = strings.Join(errorLines(err), "; ")
		r.Code = asResponseError(err).code
	}
}

func (r fleetRow) hasFailed() bool { return r.Error != "" }

// hasFound reports whether the location had anything that the command concerns. For L2, an MP server also counts the
// keys that it did not have, and only the warning shows that.
func (r fleetRow) hasFound() bool {
	seemsAbsent := slices.ContainsFunc(r.Warnings, func(warning string) bool {
		return strings.HasPrefix(warning, "delete probably did nothing")
	})
	return r.Tokens > 0 || r.Keys > 0 && !seemsAbsent || r.Remaining > 0
}

func (r fleetRow) String() string {
	text := r.summary
	if r.hasFailed() {
		text = "failed: " + r.Error
	}
	return strings.Join(append([]string{text}, r.Warnings...), "; ")
}

// fleetTask is the work for one instance. run gets its own copy of the command, and must print nothing.
type fleetTask struct {
	instance string
	replicas []probeResult // from replicasOn
	run      func(c *clientCommand) []fleetRow
}

// runOnFleet runs the tasks, and prints each one's rows as soon as it has ended. It fails if any row has, and otherwise
// returns errNotFound, which may be nil, if none has found anything.
func (c *clientCommand) runOnFleet(tasks []fleetTask, errNotFound error) error {
	width := len("INSTANCE")
	for _, task := range tasks {
		width = max(width, len(escapeControl(task.instance)))
	}
	printRow := func(instance, location string, result any) {
		if !c.jsonOutput {
			fmt.Fprintf(c.OutOrStdout(), "%-*s  %-*s  %v\n",
				width, escapeControl(instance), len(diskLocation), location, result)
		}
	}
	printRow("INSTANCE", "LOCATION", "RESULT")
	var rows []fleetRow
	failed := 0
	for ended := range c.startFleetTasks(tasks) {
		for _, r := range ended {
			printRow(r.Instance, r.Location, r)
		}
		if slices.ContainsFunc(ended, fleetRow.hasFailed) {
			failed++
		}
		rows = append(rows, ended...)
	}
	if c.jsonOutput {
		slices.SortStableFunc(rows, func(a, b fleetRow) int { return cmp.Compare(a.Instance, b.Instance) })
		response, err := json.Marshal(map[string]any{"operations": rows, "failed_instances": failed})
		if err := cmp.Or(err, c.printJSONResponse(response)); err != nil {
			return err
		}
	}
	switch {
	case failed > 0:
		return fmt.Errorf("%s failed on %d of %s", c.Name(), failed, plural.Count(len(tasks), "instance"))
	case !slices.ContainsFunc(rows, fleetRow.hasFound):
		return errNotFound
	}
	return nil
}

// startFleetTasks returns a channel with the rows of each task, which is closed after the last. Once the command is
// interrupted, the remaining tasks fail without a request.
func (c *clientCommand) startFleetTasks(tasks []fleetTask) <-chan []fleetRow {
	results := make(chan []fleetRow, len(tasks))
	turns := make(chan struct{}, maxFleetRequests)
	go func() { // ends with the last task
		defer close(results)
		var running sync.WaitGroup
		defer running.Wait()
		for _, task := range tasks {
			turns <- struct{}{}
			endTurn := sync.OnceFunc(func() { <-turns })
			client := *c // A request may reorder the replicas.
			client.replicas = task.replicas
			running.Go(func() {
				defer endTurn()
				defer time.AfterFunc(slowInstance, endTurn).Stop()
				results <- task.run(&client)
			})
		}
	}()
	return results
}

// replicasOn returns the replicas with the addresses of a plane's port, so that not every request has to probe it.
func (c *clientCommand) replicasOn(plane replica.Plane) []probeResult {
	replicas := slices.Clone(c.replicas)
	for i, target := range replicas {
		if addr, err := c.planeURL(target, plane); err == nil && addr != target.addr {
			replicas[i].addr, replicas[i].Plane = addr, plane
		}
	}
	return replicas
}
