package cli

import (
	"io"
	"net/http"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/registry"
)

// This file has the running jobs of the status command.

// jobNames has the kinds of operation that are jobs, with the words that precede a job's servers.
var jobNames = map[registry.CommandKind]string{
	registry.CommandDrain: "drain of", registry.CommandWarm: "warm-up of", registry.CommandPurge: "purge",
	registry.CommandMove: "move from",
}

// fetchRunningJobs returns the running jobs, newest first. It asks only the preferred replica, and does not wait long,
// because the status matters most when the cluster is in trouble.
func (c *clientCommand) fetchRunningJobs() ([]replica.Event, error) {
	jobs := []replica.Event{}
	target := c.preferredReplica()
	if target.Servers == 0 && target.ChunkSize == 0 { // The fleet has never had an MP server.
		return jobs, nil
	}
	client := *c.client
	client.idleTimeout = min(client.idleTimeout, 3*probeGrace)
	request := restRequest{method: http.MethodGet, path: "/events?status=running&limit=1000"}
	list, err := decodeResponse[struct{ Events []replica.Event }](client.send(c.Context(), target.addr, request))
	if err != nil {
		return nil, err
	}
	for _, op := range list.Events {
		if jobNames[op.Kind] != "" {
			jobs = append(jobs, op)
		}
	}
	return jobs, nil
}

// printRunningJobs prints the result of fetchRunningJobs. Unless verbose is set, several jobs share one line.
func printRunningJobs(w io.Writer, jobs []replica.Event, fetchErr error, verbose bool) {
	switch {
	case fetchErr != nil:
		rowf(w, "Running: unknown (%v)", fetchErr)
	case len(jobs) > 1 && !verbose:
		var names []string
		for _, job := range jobs {
			name, _ := describeJob(job)
			names = append(names, name)
		}
		rowf(w, "Running: %s", replica.List(names))
	default:
		for _, job := range jobs {
			name, progress := describeJob(job)
			if verbose {
				name += " (" + job.ID + ")"
			}
			age := max(time.Since(time.UnixMicro(int64(job.Created))), 0)
			rowf(w, "Running: %s, %s in %s", name, progress, replica.Ago(age))
		}
	}
}

// describeJob returns what a running job does, such as "drain of mp-0", and its progress.
func describeJob(job replica.Event) (name, progress string) {
	name = jobNames[job.Kind]
	amount := formatOperationAmount(job, job.NumTokens)
	if job.Kind == registry.CommandPurge {
		return name, amount + " deleted"
	}
	return name + " " + formatOperationTarget(job), amount + " copied"
}
