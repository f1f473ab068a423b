package cli

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/encoding/plural"
	"github.com/kvctrl/kvctrl/internal/health/problem"
)

// This file has the status command.

// newStatus returns the status command.
func newStatus() *clientCommand {
	var strict, verbose bool
	c := newClientCommand("status", "show problems, replicas, the hit rate and running jobs",
		func(c *clientCommand, _ []string) error { return c.showStatus(strict, verbose) })
	c.Aliases = []string{"members", "peers", "nodes"}
	c.SuggestFor = []string{"leader", "cluster", "info"}
	c.Long = "Shows the cluster's problems and notices with advice for each, then the replicas, a summary of the " +
		"fleet, and any running jobs, such as drains and purges. A problem needs an operator. A notice clears by " +
		"itself, like an event gap, or results from a choice, like a single-node cluster.\n\n" +
		"The exit code is 1 if no replica responds or the cluster has no leader. With --strict, it is also 1 if " +
		"there is any problem, or if a replica is unreachable, which becomes a problem only after 30 s."
	c.Flags().BoolVar(&strict, "strict", false, "exit with code 1 if there is any problem; notices do not count")
	c.Flags().BoolVarP(&verbose, "verbose", "v", false,
		"also show Raft indexes, format levels, hit rates by engine and model, routing, the prefix store and hash "+
			"profiles")
	return c.withWatchFlag()
}

// showStatus prints the status of the preferred replica. It returns an error if the cluster has no leader or, with
// strict, if there is any problem.
func (c *clientCommand) showStatus(strict, verbose bool) error {
	unusable, err := c.findUnusableAddresses()
	if err != nil {
		return err
	}
	status := c.preferredReplica()
	reported := len(status.Problems)
	status.Problems = c.collectProblems(unusable)
	if c.jsonOutput && len(status.Problems) > reported {
		response, _ := decodeResponse[jsonObject](status.raw, nil)
		problems := fieldOf[[]json.RawMessage](response, "problems")
		for _, problem := range status.Problems[reported:] {
			problems = append(problems, encodeJSON(problem))
		}
		status.raw = withField(status.raw, "problems", problems)
	}
	outage := describeOutage(status.Status.Status)
	if outage == "" && len(c.failedProbes) > 0 {
		outage = c.failedProbes[0].addr + " is not responding"
	}
	jobs, jobsErr := c.fetchRunningJobs()
	if c.jsonOutput && status.err == nil {
		status.raw = withField(status.raw, "jobs", jobs)
	}
	err = printResponse(c, status.raw, status.err, func(w io.Writer, _ any) {
		printStatus(w, status.Status, outage, verbose)
		if verbose {
			c.printEngineHitRates(w, status.Status)
		}
		printRunningJobs(w, jobs, jobsErr, verbose)
		if verbose {
			printStatusDetails(w, status.Status)
		}
	})
	if err != nil {
		return err
	}
	if !status.knowsLeader() {
		return errors.New("the cluster has no leader")
	}
	problems, _ := splitNotices(status.Problems)
	switch {
	case !strict:
	case len(problems) > 0:
		return fmt.Errorf("the cluster has %s: %s", plural.Count(len(problems), "problem"), problems[0].Detail)
	case outage != "": // A rolling restart that waits for this command must not stop the next replica yet.
		return errors.New(outage)
	}
	return nil
}

func isUnreachable(node cluster.NodeStatus) bool { return node.Reachable != nil && !*node.Reachable }

// describeOutage names a missing leader or replica, or returns "". Neither is a problem at first, because both are
// part of a restart.
func describeOutage(status cluster.Status) string {
	if status.Leader.NodeID == "" {
		return "the cluster has no leader"
	}
	if i := slices.IndexFunc(status.Nodes, isUnreachable); i >= 0 {
		return "replica " + status.Nodes[i].NodeID + " is unreachable"
	}
	return ""
}

// splitNotices separates problems, which need an operator, from notices, which clear by themselves or result from a
// deliberate choice.
func splitNotices(problemsAndNotices []problem.Problem) (problems, notices []problem.Problem) {
	for _, p := range problemsAndNotices {
		if p.Urgent {
			problems = append(problems, p)
		} else {
			notices = append(notices, p)
		}
	}
	return problems, notices
}

// collectProblems returns the problems and notices of the preferred replica, the local problems of the other replicas,
// and one problem for each unusable address.
func (c *clientCommand) collectProblems(unusable []probeResult) []problem.Problem {
	preferred := c.preferredReplica()
	problems := slices.Clone(preferred.Problems)
	// Other replicas may repeat a problem in two ways. All report a closed port or a failed pod list in the same words.
	// Two may also describe the same problem of one replica, but with different times.
	type subject struct{ code, node string }
	listed := map[problem.Reason]bool{}
	observed := map[subject]bool{}
	for _, problem := range problems {
		listed[problem.Reason] = true
		observed[subject{problem.Code, problem.Node}] = true
	}
	for _, other := range c.replicas[1:] {
		for _, problem := range other.Problems {
			isKnown := listed[problem.Reason] || observed[subject{problem.Code, problem.Node}]
			if problem.Node != other.NodeID || isKnown {
				continue
			}
			listed[problem.Reason] = true
			problem.Detail += " (reported by " + other.addr + ")"
			problems = append(problems, problem)
		}
	}
	for _, probe := range unusable {
		advice := connectionAdvice(probe.err)
		if preferred.nodeIndex(probe.addr) < 0 && (isDialError(probe.err) || probe.timedOut()) {
			advice = "No member has this address. If the replica is new, start it, or check that it is reachable. " +
				"If it has left the cluster, remove it from --addr and KVCTRL_ADDR, or run kvctrld init --remove " +
				"and source the env file again."
		}
		problems = append(problems, problem.AddressUnusable.New(probe.describeFailure()).WithAdvice(advice).Problem)
	}
	return problems
}

// printStatus prints the problems, the member table, and a summary of the cluster and the fleet. Unless verbose is set,
// a healthy cluster of three replicas takes at most nine lines, which leaves one of ten for the running jobs.
func printStatus(w io.Writer, status replica.Status, outage string, verbose bool) {
	if status.Problems != nil {
		printProblems(w, status.Problems, outage)
	}
	printMembers(w, status.Status, status.Problems, verbose)
	row(w)
	switch {
	case status.ClusterID == "":
		rowf(w, "Cluster: replica %s has not joined a cluster yet", status.NodeID)
	case status.Leader.NodeID == "":
		rowf(w, "Cluster: %s, no leader (reported by replica %s)", status.ClusterID, status.NodeID)
	default:
		rowf(w, "Cluster: %s, leader %s", status.ClusterID, status.Leader.NodeID)
	}
	printFleet(w, status)
	printHitRate(w, status, verbose)
	printEngineHitRate(w, status)
}

// showsEngines reports whether the status covers in-process engines: if there are any, or if the replica serves nothing
// else.
func showsEngines(status replica.Status) bool {
	hasCoordinator := status.Ports.Servers != 0 || status.Servers != 0
	return status.Workers > 0 || status.Keys > 0 || !hasCoordinator
}

// printFleet prints the size of the fleet in each plane that is in use. For an empty fleet, it says how to add
// engines and MP servers, and whether the ports for engines are closed.
func printFleet(w io.Writer, status replica.Status) {
	var parts []string
	if showsEngines(status) {
		parts = append(parts, fmt.Sprintf("In-process engines: %s, %s",
			plural.Count(status.Workers, "worker"), plural.Count(status.Keys, "chunk")))
	}
	if status.Servers > 0 || status.ChunkSize > 0 || !showsEngines(status) {
		chunkSize := "chunk size not set yet"
		if status.ChunkSize > 0 {
			chunkSize = fmt.Sprintf("chunk size %d", status.ChunkSize)
		}
		parts = append(parts, fmt.Sprintf("MP servers: %d, %s", status.Servers, chunkSize))
	}
	if hasVLLMEngines(status) {
		engines := status.Routing.Engines
		parts = append(parts, fmt.Sprintf("vLLM engines: %d of %d connected", engines.Connected, engines.Total))
	}
	row(w, strings.Join(parts, ". "))
	if status.Servers > 0 || status.Workers > 0 || hasVLLMEngines(status) {
		return
	}
	if status.Ports.Engines != 0 && !status.EnginePortsClosed {
		row(w, "    to register an in-process engine, set enable_controller and the URLs in its LMCache configuration")
	}
	if status.Ports.Servers != 0 {
		row(w, "    to register an MP server, start it with --coordinator-url (LMCache operator: spec.coordinator.url)")
	}
	if status.EnginePortsClosed {
		row(w, "    "+enginePortsClosed)
	}
	if status.DefaultHost != "" {
		row(w, "    "+replica.DefaultHostAdvice(status.DefaultHost))
	}
}

const enginePortsClosed = "the ports for in-process engines are closed; to open them, set in-process=true and " +
	"restart the replicas"

// printProblems prints the number of problems, then each problem and each notice with its advice.
func printProblems(w io.Writer, problemsAndNotices []problem.Problem, outage string) {
	problems, notices := splitNotices(problemsAndNotices)
	hasNotice := func(t *problem.Type) bool {
		return slices.ContainsFunc(notices, func(p problem.Problem) bool { return p.Code == t.Code })
	}
	switch {
	case len(problems) > 0:
		row(w, plural.Count(len(problems), "problem"))
	case hasNotice(problem.NoQuorum):
		row(w, "No quorum: writes are blocked until a majority of the replicas is running")
	case outage != "":
		row(w, "No problem yet: "+outage+", which is normal during a start or a restart")
	case hasNotice(problem.PluginMissing):
		row(w, "No problems, but engines without the plugin can give wrong answers")
	case hasNotice(problem.HitRateDropped):
		row(w, "No problems, but the hit rate has dropped")
	default:
		row(w, "All is well")
	}
	for _, p := range problems {
		row(w, "! "+p.Detail)
		row(w, "    "+p.Advice)
	}
	if len(notices) > 0 {
		row(w, plural.Count(len(notices), "notice"))
	}
	for _, p := range notices {
		row(w, "- "+p.Detail)
		row(w, "    "+p.Advice)
	}
	if len(problemsAndNotices) > 0 {
		row(w)
	}
}

// memberHealth holds the problems that replace "ok" in the member table, by code.
var memberHealth = map[string]string{
	"replica_diverged": "diverged", "logs_conflict": "log conflict", "replica_stalled": "stalled",
	"replica_not_serving": "not serving", "commits_stalled": "cannot commit",
}

// printMembers prints a table with the role, replication lag and health of each member of the cluster.
func printMembers(w io.Writer, status cluster.Status, problems []problem.Problem, verbose bool) {
	header := []any{"NODE", "ROLE", "RAFT ADDRESS", "REST URL", "LAG", "HEALTH", "VERSION"}
	if verbose {
		header = append(header, "MAX FORMAT", "TERM", "APPLIED")
	}
	row(w, header...)
	for _, node := range status.Nodes {
		role := node.Role
		switch {
		case node.Joining:
			role += " (catching up)"
		case !node.Voter:
			role += " (non-voting)"
		}
		applied := "-"
		lag := "-"
		if node.AppliedIndex != nil {
			applied = fmt.Sprint(*node.AppliedIndex)
			lag = fmt.Sprint(status.CommitIndex - min(*node.AppliedIndex, status.CommitIndex))
		}
		if node.Lag != nil {
			lag = fmt.Sprint(*node.Lag)
		}
		health := "unknown"
		switch {
		case node.Reachable != nil && *node.Reachable:
			health = "ok"
			for _, problem := range problems {
				if problem.Node == node.NodeID {
					health = cmp.Or(memberHealth[problem.Code], health)
				}
			}
		case node.Reachable != nil:
			health = "unreachable"
			lag = "-" // The last reported lag is stale.
			if node.LastContactMS != nil {
				sinceContact := time.Duration(*node.LastContactMS) * time.Millisecond
				health += " for " + sinceContact.Round(10*time.Millisecond).String()
			}
		}
		maxFormat := "-"
		if node.FormatLevel > 0 {
			maxFormat = fmt.Sprint(node.FormatLevel)
		}
		cells := []any{node.NodeID, role, node.PeerAddr, node.URL, lag, health, cmp.Or(node.Version, "-"),
			maxFormat, status.Term, applied}
		row(w, cells[:len(header)]...)
	}
}
