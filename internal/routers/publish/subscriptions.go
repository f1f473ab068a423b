package publish

import (
	"strings"
	"sync"

	"github.com/kvctrl/kvctrl/internal/netutil/zmtp"
)

// maxSubscriptions bounds the subscriptions of one connection. Further subscriptions are ignored.
const maxSubscriptions = 1024

// subscriptions holds the topic prefixes that a router has subscribed to.
//
// Concurrency: all methods may be called from any goroutine.
type subscriptions struct {
	changed chan struct{} // capacity 1

	mu       sync.Mutex
	prefixes map[string]bool
	hasNew   bool // a prefix was added since the last poll
}

func newSubscriptions() *subscriptions {
	return &subscriptions{changed: make(chan struct{}, 1), prefixes: map[string]bool{}}
}

// receive applies the router's subscribe and unsubscribe messages until the connection fails. It ignores
// duplicates, because a router that binds its socket repeats all subscriptions whenever a publisher connects.
func (s *subscriptions) receive(link *zmtp.Link) error {
	for {
		prefix, subscribe, err := link.Next()
		if err != nil {
			return err
		}
		s.mu.Lock()
		if !subscribe {
			delete(s.prefixes, prefix)
		} else if !s.prefixes[prefix] && len(s.prefixes) < maxSubscriptions {
			s.prefixes[prefix] = true
			s.hasNew = true
		}
		s.mu.Unlock()
		select {
		case s.changed <- struct{}{}:
		default:
		}
	}
}

// poll reports whether the router has any subscription, and whether it added one since the last call.
func (s *subscriptions) poll() (hasAny, hasNew bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	hasNew = s.hasNew
	s.hasNew = false
	return len(s.prefixes) > 0, hasNew
}

// matches reports whether the router has subscribed to a prefix of the topic.
func (s *subscriptions) matches(topic string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for prefix := range s.prefixes {
		if strings.HasPrefix(topic, prefix) {
			return true
		}
	}
	return false
}
