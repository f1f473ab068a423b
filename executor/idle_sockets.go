package executor

import (
	"sync"
	"time"
)

// idleSockets keeps each worker's socket from one command to the next, for as long as it may be reused. The sockets
// still count toward the dialer's limit. The zero value is ready for concurrent use.
type idleSockets struct {
	mu        sync.Mutex
	byProcess map[process]*idleSocket
}

type idleSocket struct {
	*connection
	expiry *time.Timer
}

// put takes over a connection on which a process has responded.
func (s *idleSockets) put(w process, conn *connection) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.byProcess == nil {
		s.byProcess = map[process]*idleSocket{}
	}
	s.closeLocked(w)
	idle := &idleSocket{connection: conn}
	idle.expiry = time.AfterFunc(conn.reusableFor(), func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.byProcess[w] == idle {
			s.closeLocked(w)
		}
	})
	s.byProcess[w] = idle
}

// take returns the connection to a process, or nil.
func (s *idleSockets) take(w process) *connection {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.takeLocked(w)
}

func (s *idleSockets) takeLocked(w process) *connection {
	idle := s.byProcess[w]
	if idle == nil {
		return nil
	}
	idle.expiry.Stop()
	delete(s.byProcess, w)
	return idle.connection
}

func (s *idleSockets) closeLocked(w process) {
	if conn := s.takeLocked(w); conn != nil {
		conn.close()
	}
}

// closeOne closes an arbitrary socket, if there is one.
func (s *idleSockets) closeOne() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for w := range s.byProcess {
		s.closeLocked(w)
		return
	}
}

func (s *idleSockets) closeAll() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for w := range s.byProcess {
		s.closeLocked(w)
	}
}

func (s *idleSockets) len() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.byProcess)
}
