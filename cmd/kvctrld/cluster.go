package main

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// newClusterVerbs returns the commands that are about the cluster itself. Any replica accepts them.
func newClusterVerbs() []*remote {
	return []*remote{
		newStatus(), newJoin(), newLeave(), newBackup(), newRestore(),

		verb("transfer [NODE]", "transfer leadership to NODE, or to the most up-to-date voter",
			func(r *remote, args []string) ([]byte, error) {
				body := map[string]any{}
				if len(args) == 1 {
					body["node_id"] = args[0]
				}
				return r.order("", http.MethodPost, "/admin/transfer", body)
			}, func(w io.Writer, v struct{ Leader cluster.Leader }) {
				if v.Leader.NodeID == "" {
					row(w, "leadership transferred; the new leader is not known yet")
					return
				}
				rowf(w, "node %q is the leader", v.Leader.NodeID)
			}),

		verb("snapshot",
			"take a Raft snapshot on one replica and compact its log", func(r *remote, _ []string) ([]byte, error) {
				return r.ask("", "/admin/snapshot", map[string]any{})
			}, func(w io.Writer, v cluster.Status) {
				rowf(w, "snapshot taken at index %d", v.LastSnapshotIndex)
			}),

		verb("digest", "show a hash of one replica's state, to compare replicas at the same log index",
			func(r *remote, _ []string) ([]byte, error) {
				return r.get("", "/admin/digest")
			}, func(w io.Writer, v struct {
				Index  uint64
				Digest string
			}) {
				row(w, "INDEX", "DIGEST")
				row(w, v.Index, v.Digest)
			}),
	}
}

func newStatus() *remote {
	var strict bool
	r := newRemote("status", "show cluster health, problems and members", func(r *remote, _ []string) error {
		if err := r.look(); err != nil {
			return err
		}
		s := r.good[0]
		s.Problems = r.problems()
		if err := show(r, s.raw, s.err, func(w io.Writer, _ any) { printStatus(w, s.Status) }); err != nil {
			return err
		}
		if s.Leader.NodeID == "" {
			return errors.New("the cluster has no leader")
		}
		problems, _ := splitNotices(s.Problems)
		if !strict || len(problems) == 0 {
			return nil
		}
		// The --json output has only one replica's response, so the error names the first problem.
		return fmt.Errorf("the cluster has %s: %s", count(len(problems), "problem"), problems[0].Detail)
	})
	r.Aliases, r.SuggestFor = []string{"members", "peers", "nodes"}, []string{"leader", "cluster", "info"}
	r.Long = "Shows the cluster's problems and notices with advice for each, then the replicas and a summary of the " +
		"fleet. A problem needs an operator. A notice clears by itself, like an event gap, or results from a " +
		"choice, like a single-node cluster.\n\n" +
		"The exit code is 1 if no replica responds or the cluster has no leader. With --strict, it is also 1 if " +
		"there is any problem."
	r.Flags().BoolVar(&strict, "strict", false, "exit with code 1 if there is any problem; notices do not count")
	return r
}

// splitNotices separates problems, which need an operator, from notices, which clear by themselves or result from a
// deliberate choice.
func splitNotices(all []replica.Problem) (problems, notices []replica.Problem) {
	for _, p := range all {
		if p.Urgent {
			problems = append(problems, p)
		} else {
			notices = append(notices, p)
		}
	}
	return problems, notices
}

// count formats a number with a noun that takes a regular plural.
func count[N int | int64 | uint64](n N, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	return fmt.Sprintf("%d %ss", n, noun)
}

// problems returns the problems and notices of the preferred replica, the local problems of the other replicas, and one
// problem for each unreachable address.
func (r *remote) problems() []replica.Problem {
	s := r.good[0]
	all := slices.Clone(s.Problems)
	listed := map[replica.Reason]bool{} // All replicas report a closed port or a failed pod list in the same words.
	for _, p := range all {
		listed[p.Reason] = true
	}
	for _, other := range r.good[1:] {
		for _, p := range other.Problems {
			if p.Node != other.NodeID || listed[p.Reason] {
				continue
			}
			listed[p.Reason] = true
			p.Detail += " (reported by " + other.addr + ")"
			all = append(all, p)
		}
	}
	for _, b := range r.bad {
		i, advice := s.nodeAt(b.addr), connectionAdvice(b.err)
		if i >= 0 && s.Nodes[i].Reachable != nil && !*s.Nodes[i].Reachable &&
			(errors.Is(b.err, errStalled) || neverSent(b.err)) {
			continue // the cluster already reports this replica as unreachable
		}
		if i < 0 && neverSent(b.err) {
			advice += " If it has left the cluster, remove it from --addr and KVCTRL_ADDR."
		}
		all = append(all, replica.Problem{Reason: replica.Reason{Detail: b.describeFailure(), Advice: advice},
			Urgent: true})
	}
	return all
}

// printProblems prints the verdict, then each problem and each notice with its advice.
func printProblems(w io.Writer, all []replica.Problem) {
	problems, notices := splitNotices(all)
	if len(problems) == 0 {
		row(w, "All is well")
	} else {
		row(w, count(len(problems), "problem"))
	}
	for _, p := range problems {
		row(w, "! "+p.Detail)
		row(w, "    "+p.Advice)
	}
	if len(notices) > 0 {
		row(w, count(len(notices), "notice"))
	}
	for _, p := range notices {
		row(w, "- "+p.Detail)
		row(w, "    "+p.Advice)
	}
	row(w)
}

func printStatus(w io.Writer, s replica.Status) {
	if s.Problems != nil { // the replica is not older
		printProblems(w, s.Problems)
	}
	row(w, "NODE", "ROLE", "RAFT ADDRESS", "REST URL", "TERM", "APPLIED", "LAG", "HEALTH", "VERSION", "MAX FORMAT")
	for _, n := range s.Nodes {
		role := n.Role
		switch {
		case n.Joining:
			role += " (catching up)"
		case !n.Voter:
			role += " (non-voting)"
		}
		health, applied, lag, formats := "unknown", "-", "-", "-"
		if n.AppliedIndex != nil {
			applied, lag = fmt.Sprint(*n.AppliedIndex), fmt.Sprint(s.CommitIndex-min(*n.AppliedIndex, s.CommitIndex))
		}
		if n.Lag != nil {
			lag = fmt.Sprint(*n.Lag)
		}
		switch {
		case n.Reachable != nil && *n.Reachable:
			health = "ok"
		case n.Reachable != nil:
			health, lag = "unreachable", "-" // its last report says nothing about now
			if n.LastContactMS != nil {
				health += " for " +
					(time.Duration(*n.LastContactMS) * time.Millisecond).Round(10*time.Millisecond).String()
			}
		}
		if n.FormatLevel > 0 {
			formats = fmt.Sprintf("%d", n.FormatLevel)
		}
		row(w, n.NodeID, role, n.PeerAddr, n.URL, s.Term, applied, lag, health, cmp.Or(n.Version, "-"), formats)
	}
	row(w)
	switch {
	case s.ClusterID == "":
		rowf(w, "Cluster: replica %s has not joined a cluster yet", s.NodeID)
	case s.Leader.NodeID == "":
		rowf(w, "Cluster: %s, no leader (reported by replica %s)", s.ClusterID, s.NodeID)
	default:
		rowf(w, "Cluster: %s, leader %s", s.ClusterID, s.Leader.NodeID)
	}
	size := "chunk size not set yet"
	if s.ChunkSize > 0 {
		size = fmt.Sprintf("chunk size %d", s.ChunkSize)
	}
	rowf(w, "In-process engines: %s, %s", count(s.Workers, "worker"), count(s.Keys, "key"))
	rowf(w, "MP servers: %d, %s", s.Servers, size)
	if s.Ports.Servers != 0 && s.Servers == 0 && s.Workers == 0 && !hasVLLMEngines(s) {
		row(w, "    to register an MP server, start it with --coordinator-url (LMCache operator: spec.coordinator.url)")
	}
	printRouting(w, s.Routing)
	printPrefixStore(w, s)
	rowf(w, "Raft log on %s: %s, last snapshot at index %d", s.NodeID, sizeText(s.LogBytes), s.LastSnapshotIndex)
	printLevel(w, s.Status)
	printHash(w, s)
}

// printRouting prints one line for each routing feature that is configured.
func printRouting(w io.Writer, routing *replica.Routing) {
	if routing == nil {
		return
	}
	if e := routing.Engines; e != nil {
		rowf(w, "vLLM engines: %d of %d connected for KV events, %s indexed",
			e.Connected, e.Total, count(e.Blocks, "block"))
	}
	if m := routing.PodMap; m != nil {
		rowf(w, "Pod map: %s, %s", count(m.Servers, "server"), count(m.Pods, "pod"))
	}
	if events := routing.KVEvents; events != nil {
		rowf(w, "KV events for routers: %s", count(events.RouterConnections, "connection"))
	}
}

// printPrefixStore prints the share of cached chunks that KV events and drains can use.
func printPrefixStore(w io.Writer, s replica.Status) {
	p := s.PrefixStore
	if p == nil || p.CachedChunks == 0 {
		return
	}
	percent := func(n int64) float64 { return float64(n*1000/p.CachedChunks) / 10 } // never rounded up to 100
	rowf(w, "Prefix store on %s: token IDs for %.1f%% and parents for %.1f%% of %s, %s of %s used", s.NodeID,
		percent(p.WithTokenIDs), percent(p.WithParent), count(p.CachedChunks, "cached chunk"),
		sizeText(p.UsedBytes), sizeText(p.BudgetBytes))
}

// printLevel prints the format level, and during an upgrade which replicas hold it down.
func printLevel(w io.Writer, s cluster.Status) {
	newest, hold := 0, []string{}
	for _, n := range s.Nodes {
		newest = max(newest, n.FormatLevel)
		if n.FormatLevel <= s.FormatLevel {
			hold = append(hold, n.NodeID)
		}
	}
	switch {
	case s.FormatLevel == 0: // the replica is older
	case newest > s.FormatLevel && len(hold) > 0:
		rowf(w, "Format level: %d (held back by %s)", s.FormatLevel, strings.Join(hold, ", "))
	default:
		rowf(w, "Format level: %d", s.FormatLevel)
	}
}

// maxListedInstances is the number of instances that the table lists for one hash profile.
const maxListedInstances = 8

// printHash prints how the replica hashes prompts. Each replica detects that through its
// own lookups.
func printHash(w io.Writer, s replica.Status) {
	switch {
	case s.Hash == nil || s.Workers == 0 && s.Servers > 0:
		return
	case len(s.Hash.Profiles) == 0:
		rowf(w, "Hash profile: %s, chunk size %d; no lookup on %s has had a hit yet",
			s.Hash.Mode, s.Hash.ChunkSize, s.NodeID)
		return
	}
	rowf(w, "Hash profile: %s; lookups on %s have had hits with these profiles:", s.Hash.Mode, s.NodeID)
	row(w)
	row(w, "PROFILE", "CHUNK SIZE", "HITS", "LAST HIT", "INSTANCES")
	for _, p := range s.Hash.Profiles {
		name, last := p.Name, "never"
		if !p.InUse {
			name += " (inactive)"
		}
		if p.LastHit > 0 {
			last = clock(p.LastHit)
		}
		names := strings.Join(p.Instances[:min(len(p.Instances), maxListedInstances)], ", ")
		if more := p.Count - min(len(p.Instances), maxListedInstances); more > 0 {
			names += fmt.Sprintf(" and %d more", more)
		}
		row(w, name, p.ChunkSize, p.Hits, last, names)
	}
}

func newJoin() *remote {
	var id, peer, rest string
	var noVote bool
	r := verb("join --node-id ID --peer-addr HOST:PORT",
		"add a running replica to the cluster, or change its address",
		func(r *remote, _ []string) ([]byte, error) {
			if _, err := hostPort(peer); err != nil {
				return nil, misuse("--peer-addr is %w", err)
			}
			body := map[string]any{"node_id": id, "peer_addr": peer, "voter": !noVote}
			if rest != "" {
				to, err := restURL(rest)
				if err != nil {
					return nil, misuse("--url: %w", err)
				}
				body["url"] = to
			}
			return r.order("", http.MethodPost, "/admin/join", body)
		}, func(w io.Writer, v cluster.JoinResult) {
			switch {
			case !v.Changed:
				rowf(w, "node %q is already a member; nothing changed", id)
			case v.Voter || noVote:
				rowf(w, "node %q joined the cluster", id)
			default:
				rowf(w, "node %q joined the cluster and becomes a voter once it has caught up", id)
			}
		})
	f := r.Flags()
	f.StringVar(&id, "node-id", "", "node ID of the replica to add, as shown by kvctrld status --addr REPLICA")
	f.StringVar(&peer, "peer-addr", "", "Raft address (host:port) at which the other replicas reach the replica")
	f.StringVar(&rest, "url", "",
		"REST URL at which clients reach the replica (default: the replica's --advertise-url)")
	f.BoolVar(&noVote, "no-vote", false, "add the replica as a non-voting replica")
	must(r.MarkFlagRequired("node-id"))
	must(r.MarkFlagRequired("peer-addr"))
	return r
}

func newLeave() *remote {
	var force bool
	r := verb("leave NODE", "remove a replica from the cluster and stop its process",
		func(r *remote, args []string) ([]byte, error) {
			if err := r.look(); err != nil {
				return nil, err
			}
			if left, need := without(r.good[0].Status.Status, args[0]); need > 0 {
				r.yes = r.yes || force
				if err := r.confirm("replica %s is healthy. Without it, writes need %d of %d voters, so the cluster "+
					"tolerates no further failure. It can rejoin only with an empty data directory",
					args[0], need, left); err != nil {
					return nil, err
				}
			}
			return r.order("", http.MethodPost, "/admin/leave", map[string]any{"node_id": args[0], "force": force})
		}, func(w io.Writer, v struct {
			NodeID string `json:"node_id"`
		}) {
			rowf(w, "node %q has left the cluster", v.NodeID)
		})
	r.SuggestFor = []string{"remove", "rm", "delete"}
	r.Flags().BoolVar(&force, "force", false, "remove the replica even if the remaining voters have no quorum")
	return r.asks()
}

// without returns how many voters a cluster has without one that is alive, and how many of them it then needs for each
// change, if none of them may fail. Otherwise need is 0.
func without(s cluster.Status, node string) (left, need int) {
	living, alive := false, 0
	for _, n := range s.Nodes {
		up := n.Voter && (n.Reachable == nil || *n.Reachable)
		switch {
		case n.NodeID == node:
			living = up
		case n.Voter:
			if left++; up {
				alive++
			}
		}
	}
	if need = left/2 + 1; !living || left == 0 || alive > need {
		return left, 0
	}
	return left, need
}
