// Package zmtp listens for ZeroMQ sockets as PULL and ROUTER do, with heartbeats.
//
// A ZeroMQ socket whose peer is frozen, or on a host that is gone, keeps its connection for a
// quarter of an hour, and what it sends waits. ZMTP has an answer to that: a PING with a time
// to live makes the other side give up the connection if nothing follows in time, and connect
// again. Workers need no setting for it.
//
// libzmq sends such PINGs too (ZMQ_HEARTBEAT_IVL), but it cannot be used for that: up to
// 4.3.5, it ends the whole process if a peer disappears while its messages are not read
// ("Assertion failed: !_io_error", libzmq issue 4364). That is what happens when workers
// restart while there is no leader.
//
// Hardly anything is read ahead, so whatever is not taken waits at the sender.
//
// All other sockets are a Link: a connection to one peer. For SUB sockets, nothing keeps messages for
// all of them, so the user of each Link decides what a slow one misses.
//
// The protocol is ZMTP 3.1 (https://rfc.zeromq.org/spec/37/) with the NULL mechanism, which
// every libzmq since 4.0 speaks.
//
// Callers: ingest, routers/publish, routers/engines, internal/sim/simworker. Goroutines of a Socket: one that accepts,
// one that sends heartbeats, one for each connection, and one for each connection with something
// to send. Close waits for all. A Link has none.
package zmtp
