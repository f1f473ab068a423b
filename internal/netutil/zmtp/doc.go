// Package zmtp implements the ZeroMQ wire protocol (ZMTP) for listening PULL and ROUTER sockets, with heartbeats.
//
// A ZeroMQ socket whose peer is frozen, or whose peer's host is down, keeps its connection for 15 minutes, and its
// messages stay queued. ZMTP heartbeats solve this: a PING with a TTL makes the other side reconnect if no traffic
// follows in time. Workers need no setting for this.
//
// libzmq sends such PINGs too (ZMQ_HEARTBEAT_IVL), but it cannot be used for that: up to
// 4.3.5, it ends the whole process if a peer disappears while its messages are not read
// ("Assertion failed: !_io_error", libzmq issue 4364). That is what happens when workers
// restart while there is no leader.
//
// A Socket reads ahead very little, so unconsumed messages stay queued at the sender.
//
// All other socket types are a Link, which is a connection to a single peer. There is no shared queue for subscribers,
// so the user of each Link decides what a slow subscriber misses.
//
// The protocol is ZMTP 3.1 (https://rfc.zeromq.org/spec/37/) with the NULL mechanism, which
// every libzmq since 4.0 speaks.
//
// Goroutines of a Socket: one that accepts, one that sends heartbeats, one for each connection, and one for each
// connection with something to send. Close waits for all. A Link has none.
package zmtp
