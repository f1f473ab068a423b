// Package members implements cluster bootstrap and Raft membership changes.
//   - search.go: the loop that every replica runs. An empty replica discovers a cluster (discovery.go) and joins it, or
//     bootstraps a cluster with other empty replicas (bootstrap.go). A member announces its address (address.go), and
//     detects its own removal (removed.go).
//   - changes.go: the leader's loop, which makes one change at a time (join.go, leave.go, promote.go).
//   - joinlist.go: detects members with a new address, and replicas in --join that belong to another cluster.
//   - identity_check.go, copy.go: detect processes that run on a copy of a member's data directory.
//   - describe.go: the requests for a replica's identity and membership status.
//
// Package cluster starts a Membership for each replica, and exposes Join and Leave. The section "Joining and leaving a
// cluster" of ../../DESIGN.md explains the design.
package members
