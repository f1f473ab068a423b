// Package cluster runs the Raft node of a replica. It orders log entries, stores them on
// disk, and knows which replica leads and how fresh the local state is.
//
// The package does not interpret entries: to it they are bytes with a size limit, and
// package fsm defines what they mean. It does not decide what to propose either, except
// for the entries of its own: the start of a term, a member's addresses, the removal of a
// member, a higher format level, a backup that replaces the state, and no-ops for linearizable reads and
// consistency checks.
//
// Work that must run on one replica only, such as the executor, is a LeaderTask. Usage:
//
//	n := cluster.New()
//	err := n.Start(ctx, cluster.Options{DataDir: dir, FSM: machine, OnFatal: stop})
//	applied, err := n.Propose(ctx, entry)                    // leader only; see ErrNotLeader
//	applied, err = n.Submit(ctx, batch.Encode(number, now))  // any replica, worker batches
//	applied, err = cluster.Commit(ctx, submit)               // either, until it is applied
//	fresh, err := n.Read(ctx, cluster.Read{})                // any replica; then read the state
//	err = n.Close(ctx)                                       // hands leadership over first
//
// A node without data joins a cluster (Options.Join) or founds one with others
// (Options.BootstrapExpect). Until then, Ready returns ErrForming with an explanation.
// Join and Leave change the membership.
//
// A single replica is a cluster of one and works in the same way: every change is an
// entry, committed by a majority of one.
//
// # Reading order
//
//  1. node.go and options.go: the Node and its settings.
//  2. create_raft_node.go: opening the data directory and the peer port, and starting Raft.
//  3. propose.go and forward.go: how an entry reaches the leader's log.
//  4. machine.go: how a committed entry reaches the state machine.
//  5. read.go: how a read waits until the state is fresh enough.
//  6. leadership.go: what a leader does during its term.
//  7. members.go, and then internal/members: bootstrapping, joining and leaving.
//  8. snapshots.go and close.go: compacting the log, and stopping.
//
// The other files add failure detection, consistency checks, repairs and backups, and can be read in any order.
//
// # Concurrency
//
// The Node owns the following goroutines, and Close waits for them:
//
//   - the leadership loop, and while this node leads: one for the term, one for each
//     LeaderTask, one that makes all membership changes, and one that looks which members may vote
//   - one that forms or joins a cluster, announces this node's addresses, and notices its
//     removal
//   - one that tracks the leader from raft's observations
//   - one that makes raft check for a dead leader in time
//   - one that takes snapshots, and one that watches the free disk space
//   - one that reports to the leader, and one that polls the other members' vitals, with one for each poll
//   - one each that detects a partition, a lagging state, stalled commits and a copied data directory
//   - one that probes an idle disk, and one that hands leadership over while this node is unfit
//   - one that hashes the state for consistency checks, and repairs it
//   - one that lets reads begin, and some that contact the other members at the start
//   - one for each outstanding proposal, and up to two for the shared rounds of
//     linearizable reads
//   - those of the peer port, one for each connection, and those of net/http for its
//     connections
//
// Raft runs its own goroutines as well, and Close waits for them for a limited time.
//
// Every exported method may be called from any goroutine.
//
// # Subpackages
//
// Below internal/, members gets a replica into its cluster and decides who votes, peer is the port
// between replicas, raftnet carries raft's messages over it, and disk keeps what a replica must not lose.
//
// DESIGN.md describes the path of an entry, the numbered invariants and the design
// decisions.
package cluster
