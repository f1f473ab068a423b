// Package partition decides whether a replica that has lost contact with the leader is cut off from a working
// cluster, or whether the cluster has no leader at all.
//
// The two cases need opposite reactions. A partitioned replica must send its clients elsewhere, because the leader
// expires the servers that only this replica hears from. The replicas of a cluster without a leader must keep their
// clients, because no other replica could serve them better.
//
// A Detector sends no messages while the replica is in contact with a leader. Without contact, it probes the other
// replicas, and uses the first of these rules that applies:
//
//  1. Another replica is in contact with a working leader: Partitioned.
//  2. The voters that did not respond are too few to elect a leader: Leaderless.
//  3. A DNS name that lists the ready replicas is configured and DNS responds: Partitioned if the name lists enough of
//     the unresponsive voters to elect a leader, and otherwise Leaderless.
//  4. The machines of a majority of the voters are unreachable: Partitioned. This is a guess, because the machines
//     may also have failed.
//  5. Otherwise the machines are reachable and their replicas are stopped or frozen: Leaderless.
//
// The result affects only where clients are sent. Raft's safety does not depend on it.
package partition
