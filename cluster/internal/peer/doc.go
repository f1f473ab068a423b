// Package peer implements the peer port: a single TCP port that carries Raft's messages and the HTTP requests between
// replicas, optionally with mutual TLS.
//   - port.go accepts and dials connections, and implements Raft's stream layer.
//   - handshake.go exchanges identities on each new connection. hello.go has the wire format, cluster.go decides which
//     peers are admitted, and tls.go verifies certificates.
//   - client.go sends requests to other replicas, and server.go handles their requests.
//   - errors.go encodes the errors that cross the port.
//
// raft connections from a replica of this cluster are trusted: raft's decoders have no limits, and
// some bytes make them panic. Without TLS, anybody can send a valid hello, so only replicas may be
// able to reach the port.
//
// Package cluster opens the port when a replica starts, registers its handlers, and re-exports the types and errors
// that its callers need. ../../DESIGN.md, "The peer port", explains the limits. fsm/FORMATS.md has the wire format.
package peer
