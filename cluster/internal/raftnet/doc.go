// Package raftnet is the Raft transport between replicas. It extends hashicorp/raft's NetworkTransport:
//   - Heartbeats go through Raft's main loop like every other request (invariant I1 in cluster/DESIGN.md). Raft's
//     heartbeat fast path runs concurrently with the leader loop, and can store an entry under a term in which this
//     node is not the leader (hashicorp/raft #695).
//   - Committed entries are applied before new entries are written, and the leader's commit index is capped at the
//     entries that its request covers (inbound.go).
//   - A leader's requests never touch the entries that the replica has applied. Those that contradict them are
//     reported to the node, and the others are trimmed (history.go).
//   - The node can refuse candidates and leaders that Raft would accept (node.go).
//   - Entries for an unresponsive peer wait until the peer responds to heartbeats (contacts.go).
//   - After a large message to a peer has failed, the following messages are small (messagelimit.go).
//   - Connections are pooled by node ID and address. Raft pools by address alone, which confuses the responses of
//     members that swap addresses.
//   - The leader's messages carry a timestamped commit index (commitpoint.go).
//   - The transport tracks which peers respond, and when a majority last confirmed the leader (contacts.go).
//   - Raft's repetitive log messages about unreachable peers are rate-limited (quiet.go).
//
// Package cluster creates the transport over its peer port, and hands it to raft.
package raftnet
