package zmtp

import "net"

// DisconnectPeers makes the connected peers reconnect, except those for which keep returns true. keep receives a
// Message.Peer and may be nil. The socket keeps listening.
//
// Only the sending side of each connection is closed, so messages that the peer has already sent are still received.
// A connection with unsent data is skipped, because its peer is waiting for that data.
func (s *Socket) DisconnectPeers(keep func(peer string) bool) {
	for _, c := range s.connections(func(c *conn) bool { return c.established }) {
		if keep == nil || !keep(c.peer) {
			c.closeWriteIfIdle()
		}
	}
}

// closeWriteIfIdle closes the sending side of the connection, unless a write is in progress.
func (c *conn) closeWriteIfIdle() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if tcp, ok := c.Conn.(*net.TCPConn); ok && c.writing == nil {
		c.ended = true
		_ = tcp.CloseWrite() // fails only if the connection is already broken
	}
}
