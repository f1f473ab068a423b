package cli

import (
	"cmp"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
)

// This file has the commands that administer the Raft cluster: join, leave, transfer, snapshot and digest.

// newJoin returns the join command, which adds a replica to the Raft configuration.
func newJoin() *clientCommand {
	var nodeID, peerAddr, restAddr string
	var noVote bool
	c := newRequestCommand("join NODE --peer-addr HOST:PORT",
		"add a running replica to the cluster, or change its address",
		func(c *clientCommand, _ []string) ([]byte, error) {
			if _, err := values.ParseHostPort(peerAddr); err != nil {
				return nil, usageErrorf("--peer-addr is %w", err)
			}
			body := map[string]any{"node_id": nodeID, "peer_addr": peerAddr, "voter": !noVote}
			if restAddr != "" {
				restURL, err := values.ParseRESTURL(restAddr)
				if err != nil {
					return nil, usageErrorf("--url: %w", err)
				}
				body["url"] = restURL
			}
			return c.mutate(anyPlane, http.MethodPost, "/admin/join", body)
		}, func(w io.Writer, result cluster.JoinResult) {
			switch {
			case !result.Changed:
				rowf(w, "node %q is already a member; nothing changed", nodeID)
			case result.Voter || noVote:
				rowf(w, "node %q joined the cluster", nodeID)
			default:
				rowf(w, "node %q joined the cluster and becomes a voter once it has caught up", nodeID)
			}
		})
	c.Long = "Join adds a running replica to the cluster, or changes a member's address. Start a new replica with an " +
		"empty data directory and --bootstrap-expect 0, so that it waits instead of forming its own cluster. One " +
		"that you start with --join adds itself, and does not need this command.\n\n" +
		"NODE is the replica's node ID, as shown by kvctrld status --addr REPLICA."
	flags := c.Flags()
	flags.StringVar(&nodeID, "node-id", "", "node ID of the replica to add, instead of the argument NODE")
	flags.StringVar(&peerAddr, "peer-addr", "",
		"Raft address (host:port) at which the other replicas reach the replica")
	flags.StringVar(&restAddr, "url", "",
		"REST URL to record for a member that is down; a running replica reports its own --advertise-url")
	flags.BoolVar(&noVote, "no-vote", false, "add the replica as a non-voting replica")
	c.Args = func(cmd *cobra.Command, args []string) error {
		if len(args) == 1 && strings.Contains(args[0], ":") {
			return fmt.Errorf("unexpected argument %q: to join that cluster, start the new replica with --join %[1]s "+
				"(or KVCTRL_JOIN)", args[0])
		}
		if cmd.Flags().Changed("node-id") {
			args = append([]string{cmp.Or(nodeID, "-")}, args...) // An empty flag gets the usual warning.
		} else if len(args) > 0 {
			nodeID = args[0]
		}
		return checkArguments(cmd, args)
	}
	must(c.MarkFlagRequired("peer-addr"))
	return c
}

// newLeave returns the leave command, which removes a replica from the Raft configuration.
func newLeave() *clientCommand {
	type leaveResponse struct {
		NodeID string `json:"node_id"`
	}
	var force bool
	send := func(c *clientCommand, args []string) ([]byte, error) {
		nodeID := args[0]
		if err := c.connect(); err != nil {
			return nil, err
		}
		nodes := c.preferredReplica().Nodes
		voters, quorum, risky := quorumAfterRemoval(nodes, nodeID)
		if risky {
			c.assumeYes = c.assumeYes || force
			state := "is healthy"
			isUnknown := func(n cluster.NodeStatus) bool { return n.NodeID == nodeID && n.Reachable == nil }
			if slices.ContainsFunc(nodes, isUnknown) { // A new leader has yet to hear from it.
				state = "may still be running"
			}
			err := c.confirm("replica %s %s. Without it, writes need %d of %d voters, so the cluster tolerates "+
				"no further failure. It can rejoin only with an empty data directory", nodeID, state, quorum, voters)
			if err != nil {
				return nil, err
			}
		}
		return c.mutate(anyPlane, http.MethodPost, "/admin/leave", map[string]any{"node_id": nodeID, "force": force})
	}
	c := newRequestCommand("leave NODE", "remove a replica from the cluster and stop its process", send,
		func(w io.Writer, result leaveResponse) { rowf(w, "node %q has left the cluster", result.NodeID) })
	c.SuggestFor = []string{"remove", "rm", "delete"}
	c.Flags().BoolVar(&force, "force", false, "remove the replica even if the remaining voters have no quorum")
	return c.withYesFlag()
}

// quorumAfterRemoval returns the number of voters and the quorum size of a cluster after the removal of nodeID. risky
// is true if that node is a healthy voter, and the remaining cluster could not tolerate another failure.
func quorumAfterRemoval(nodes []cluster.NodeStatus, nodeID string) (voters, quorum int, risky bool) {
	removesHealthyVoter := false
	healthyVoters := 0
	for _, node := range nodes {
		isHealthyVoter := node.Voter && (node.Reachable == nil || *node.Reachable)
		if node.NodeID == nodeID {
			removesHealthyVoter = isHealthyVoter
			continue
		}
		if node.Voter {
			voters++
		}
		if isHealthyVoter {
			healthyVoters++
		}
	}
	quorum = voters/2 + 1
	return voters, quorum, removesHealthyVoter && voters > 0 && healthyVoters <= quorum
}

// newTransfer returns the transfer command, which moves Raft leadership to another voter.
func newTransfer() *clientCommand {
	return newRequestCommand("transfer [NODE]", "transfer leadership to NODE, or to a voter that has caught up",
		func(c *clientCommand, args []string) ([]byte, error) {
			body := map[string]any{}
			if len(args) == 1 {
				body["node_id"] = args[0]
			}
			return c.mutate(anyPlane, http.MethodPost, "/admin/transfer", body)
		},
		func(w io.Writer, result struct{ Leader cluster.Leader }) {
			if result.Leader.NodeID == "" {
				row(w, "leadership transferred; the new leader is not known yet")
				return
			}
			rowf(w, "node %q is the leader", result.Leader.NodeID)
		})
}

// newSnapshot returns the snapshot command, which makes one replica take a Raft snapshot.
func newSnapshot() *clientCommand {
	return newRequestCommand("snapshot", "take a Raft snapshot on one replica and compact its log",
		func(c *clientCommand, _ []string) ([]byte, error) {
			return c.send(restRequest{method: http.MethodPost, path: "/admin/snapshot", body: map[string]any{},
				idempotent: true})
		},
		func(w io.Writer, status cluster.Status) {
			rowf(w, "snapshot taken at index %d", status.LastSnapshotIndex)
		})
}

// newDigest returns the digest command, which prints the hash of one replica's state and its log index.
func newDigest() *clientCommand {
	type digestResponse struct {
		Index  uint64
		Digest string
	}
	return newRequestCommand("digest", "show a hash of one replica's state, to compare replicas at the same log index",
		func(c *clientCommand, _ []string) ([]byte, error) { return c.get(anyPlane, "/admin/digest") },
		func(w io.Writer, result digestResponse) {
			row(w, "INDEX", "DIGEST")
			row(w, result.Index, result.Digest)
		})
}
