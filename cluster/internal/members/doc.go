// Package members gets a replica into a cluster, and decides who the members are.
//
//   - search.go: the loop that every replica runs. An empty one finds a cluster (discovery.go) and joins
//     it, or founds one with others (bootstrap.go). A member announces its address (address.go), and notices
//     that it was removed (removed.go)
//   - changes.go: the leader's loop, which makes one change at a time: join.go, leave.go, promote.go
//   - joinlist.go: members that have moved, or that belong to another cluster by mistake
//   - look.go: what replicas say of themselves
//
// Package cluster starts a Membership with each replica, and offers its callers Join and Leave.
// ../../DESIGN.md, "Joining and leaving a cluster", has the reasons.
package members
