package p2p

import (
	"context"
	"maps"
	"net"
	"sync/atomic"
	"time"
)

// dialTimeout limits Accepts. A firewall may drop the replicas' packets.
const dialTimeout = 500 * time.Millisecond

// Local connects the parts of one replica that deal with P2P.
//
// Concurrency: all methods may be called from any goroutine.
type Local struct {
	dropping atomic.Pointer[Set]
}

// Set is a set of registration IDs.
type Set map[uint64]bool

// Has reports whether the set contains an ID. A nil set is empty.
func (s *Set) Has(registrationID uint64) bool { return s != nil && (*s)[registrationID] }

// Dropping returns the withdrawn servers that are listed with the signal to drop them. The pointer changes only with
// the contents.
func (l *Local) Dropping() *Set { return l.dropping.Load() }

// SetDropping replaces the result of Dropping. The set must not be modified afterwards.
func (l *Local) SetDropping(dropping Set) {
	if previous := l.dropping.Load(); previous == nil || !maps.Equal(*previous, dropping) {
		l.dropping.Store(&dropping)
	}
}

// Accepts reports whether a TCP port promptly accepts a connection. It sends nothing.
func Accepts(ctx context.Context, address string) bool {
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return false
	}
	conn.Close()
	return true
}
