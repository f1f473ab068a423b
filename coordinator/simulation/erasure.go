package simulation

import (
	"fmt"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/erasure"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// erasers models the replicas' side of an erasure.
type erasers struct {
	// downUntil is when each replica can be reached again.
	downUntil [replicas]time.Duration
	// request is the newest request that each replica has seen, and doneAt when the replica has fulfilled it.
	request [replicas]int64
	doneAt  [replicas]time.Duration
	// override, if set, replaces the state of the last replica, unless it returns erasure.Erased.
	override func() erasure.State
}

func (s *session) startConfirmErasure(c *call, a *plan.ConfirmErasure) {
	e := &s.w.erasers
	now := s.w.now
	s.finishAfter(10*time.Millisecond, c, func() {
		for i := range replicas {
			answer := erasure.Confirmation{Replica: fmt.Sprint("n", i), State: erasure.Unreachable}
			if now >= e.downUntil[i] {
				if request := s.directory.RequestedErasure(); e.request[i] != request {
					e.request[i] = request
					e.doneAt[i] = now + time.Duration(i+2)*time.Second
				}
				answer.State = erasure.Working
				if now >= e.doneAt[i] && e.request[i] >= a.Request {
					answer.State = erasure.Erased
				}
			}
			if i == replicas-1 && e.override != nil && e.override() != erasure.Erased {
				answer.State = e.override()
			}
			a.Replicas = append(a.Replicas, answer)
		}
	})
}
