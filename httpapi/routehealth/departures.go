package routehealth

import (
	"time"

	"github.com/kvctrl/kvctrl/internal/routers/podmap"
)

// departureGrace is how long a server may keep working after its last pod has left the pod map. A terminating pod is
// not ready, but finishes its requests.
const departureGrace = 2 * time.Minute

// podHistory is what a Monitor remembers of a server that has had pods in the pod map.
type podHistory struct {
	lastListed time.Time // when the server last had a pod
	lastActive time.Time // when its activity last changed
	activity   uint64
}

// trackDepartures returns the IDs of the servers whose engines have left, as in a scale-in. Their L1 stays full, and
// LMCache lists a killed engine for minutes, so only new stores and reads show that an engine still uses such a server.
// The caller holds mu.
func (m *Monitor) trackDepartures(pods *podmap.Map, servers []Server, now time.Time) (departed map[string]bool) {
	if pods == nil {
		return nil
	}
	departed = map[string]bool{}
	history := make(map[string]podHistory, len(servers))
	for _, server := range servers {
		h, hadPods := m.podHistory[server.ID]
		hasPods := len(pods.Servers[server.ID].Pods) > 0
		if !hadPods && !hasPods {
			continue
		}
		if hasPods {
			h.lastListed = now
		}
		if h.activity != server.Activity {
			h.activity = server.Activity
			h.lastActive = now
		}
		history[server.ID] = h
		stillUsed := h.lastActive.Sub(h.lastListed) > departureGrace && now.Sub(h.lastActive) < departureGrace
		departed[server.ID] = !hasPods && !stillUsed
	}
	m.podHistory = history
	return departed
}
