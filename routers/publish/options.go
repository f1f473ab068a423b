package publish

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/routers"
	"github.com/kvctrl/kvctrl/routers/podmap"
)

// Map says which pods there are; *podmap.Watcher implements it.
type Map interface {
	// Current returns nil before anything is known.
	Current() *podmap.Map
	// Changed returns a channel that is closed when Current returns something else.
	Changed() <-chan struct{}
}

// Options are what a Publisher needs. Source and Map are required.
type Options struct {
	Source routers.Source
	Map    Map
	// Connect are the routers that wait for publishers: tcp://host:port.
	Connect []string
	// SpeaksFor returns the tiers that a pod tells routers itself, so that they are left out.
	// Restate must be called when that changes. Default: none.
	SpeaksFor func(pod string) routers.Tiers
	// Ready returns nil while this replica has a leader and has caught up with it. Default: it always has.
	Ready  func() error
	Logger hclog.Logger // default: none

	// Deprecated: Leader is not needed: every replica serves the routers that dial it.
	Leader http.RoundTripper

	bound  func(pod string, events net.Addr, replay int)                // a pod's ports are open
	lookup func(ctx context.Context, host string) ([]netip.Addr, error) // default: as the machine does
}

// Validate reports addresses that cannot be dialled.
func (o Options) Validate() error {
	for _, address := range o.Connect {
		if _, err := hostPort(address); err != nil {
			return fmt.Errorf("router %q: %w", address, err)
		}
	}
	return nil
}

// hostPort returns the address in a ZeroMQ endpoint; * stands for all addresses of this machine.
func hostPort(endpoint string) (string, error) {
	address, ok := strings.CutPrefix(endpoint, "tcp://")
	host, port, err := net.SplitHostPort(address)
	if !ok || err != nil || port == "" {
		return "", fmt.Errorf("want tcp://host:port")
	}
	if host == "*" {
		host = ""
	}
	return net.JoinHostPort(host, port), nil
}

const (
	// gather is how long events wait for others. It is short beside the time that a prompt takes.
	gather = 20 * time.Millisecond
	// settle is how long the first call of Restate waits for others, because all engines are found
	// at about the same time, and looking at all chunks may take 100 ms.
	settle = 200 * time.Millisecond
	// batchTokens is about how many token ids a batch has: 200 to 330 kB.
	batchTokens = 1 << 16
	// patience is how long a router may not read at all before it is disconnected. It gets
	// everything anew when it comes back.
	patience = time.Minute
	// catchUp is how long a replica may take to learn what another one has told a router. Until then, it does not rely
	// on what it has told itself.
	catchUp = time.Minute
	// catchUpLimit is how long a router that has dialled waits for a replica that has not caught up, or has no leader.
	catchUpLimit = 5 * time.Second
	// ageing is the interval of tree.Age: new sessions repeat what was taken back in the last five minutes.
	ageing = time.Minute
	// remember is how long pods are remembered as they were before the map changed. maxFormer is how
	// many there may be more than pods, since some come and go all the time.
	remember, maxFormer = 5 * time.Minute, 64
	// redial is the pause before a router is dialled again, about. It is short, because llm-d does not
	// listen for 5 s whenever any publisher has left it, and knows what it knew before.
	redial = 200 * time.Millisecond
	// dialLimit is how long dialling may take, and retry the pause before a port is bound again.
	dialLimit, retry = 5 * time.Second, 5 * time.Second
	// repeat is how long a router that we dial goes without hearing everything of a pod again, up to
	// twice that. llm-d forgets blocks when there are too many, and pods that are away for a moment.
	repeat = 15 * time.Minute
	// farewell is how long routers stay connected to a port that is closed.
	farewell = 5 * time.Second
	// maxDialled is how many routers may have dialled the port of a pod.
	maxDialled = 64
)
