// Package p2p decides which MP servers GET /instances offers as P2P peers.
//
// An MP server polls that list once per heartbeat interval, and keeps a connection to every peer in it. These rules of
// LMCache 0.5.5 to 0.5.7 (multiprocess/modules/p2p_controller.py) shape the package:
//
//   - Every lookup waits 3 s for a dead peer, so the peer should be dropped as early as possible.
//   - A peer that is missing from the list, or has no port, is dropped at the fourth such poll.
//   - A peer whose entry changes is dropped at once, and connected again. An entry to which no connection can be made
//     thus drops a peer in one poll: DropPort is that signal for ZeroMQ, and DropHost for gRPC.
//   - A broken connection is never repaired. A restarted server is unreadable until its peers have dropped it.
//   - Transfer connections are cached by the peer's URL, and are closed when a peer with that URL is dropped. A server
//     that connects to another also creates such a connection in the opposite direction.
//
// Each replica decides for itself, from the replicated registrations and incarnations, the leader's heartbeat ages and
// its own probes. A needless withdrawal costs only P2P hits, and ends with the next heartbeat or successful probe.
// Package departure tells the replicas of the servers that are shutting down.
package p2p
