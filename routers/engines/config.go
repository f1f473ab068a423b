package engines

import (
	"fmt"
	"net"
	"strconv"
	"strings"

	"github.com/kvctrl/kvctrl/internal/encoding/yamlfile"
	"github.com/kvctrl/kvctrl/internal/osutil/reload"
	"github.com/kvctrl/kvctrl/routers"
)

// Pod says where an engine publishes its events.
type Pod struct {
	// Events is the endpoint of the first data parallel rank, as tcp://HOST:PORT. Those of the
	// others have the ports after it.
	Events string
	Replay string // the same for its replay socket; "" for none
	Ranks  int    // data parallel ranks; 0 is 1
	Server string // the MP server that it stores in; "" if that is unknown
	// Model is its name in requests. If it is "", the topic of the events may have it.
	Model string
}

// maxRanks and maxPods bound what a slip of the pen costs.
const (
	maxRanks = 1024
	maxPods  = 10000
)

// Load reads the file with the engines: a map with the key pods, from the address of an engine as
// routers have it to its Pod.
func Load(name string) (map[string]Pod, error) {
	f, err := reload.File(name, parse, func(error) {})
	return f.Get(), err
}

func parse(b []byte) (pods map[string]Pod, err error) {
	err = yamlfile.ReadFirst(b, func(v yamlfile.Value) {
		v.Keys(yamlfile.Keys{"pods": func(v yamlfile.Value) {
			pods = map[string]Pod{}
			v.Each(func(v yamlfile.Value) {
				address := routers.PodAddress(v.Name)
				if _, listed := pods[address]; listed {
					v.Fault("%s is listed twice: both keys name the engine %s", v.Name, address)
				}
				pods[address] = podOf(v)
			})
		}})
		switch {
		case pods == nil: // whoever writes the file anew empties it first
			v.Fault("the file has no pods key; for an empty list, write pods: {}")
		case len(pods) > maxPods:
			v.Fault("%d pods, the limit is %d", len(pods), maxPods)
		}
	})
	return pods, err
}

func podOf(v yamlfile.Value) (p Pod) {
	v.Keys(yamlfile.Keys{
		"events": yamlfile.Text(&p.Events), "replay": yamlfile.Text(&p.Replay), "server": yamlfile.Text(&p.Server),
		"model": yamlfile.Text(&p.Model), "ranks": yamlfile.Whole(&p.Ranks, 0, maxRanks),
	})
	for name, first := range map[string]string{"events": p.Events, "replay": p.Replay} {
		if name == "replay" && first == "" {
			continue
		}
		if _, err := endpoint(first, max(p.Ranks, 1)-1); err != nil {
			v.Fault("%s of %s is %v", name, v.Name, err)
		}
	}
	return p
}

// endpoint returns the address of a rank's socket.
func endpoint(first string, rank int) (string, error) {
	address, ok := strings.CutPrefix(first, "tcp://")
	host, service, err := net.SplitHostPort(address)
	if !ok || err != nil || host == "" || host == "*" {
		return "", fmt.Errorf("%q, want tcp://HOST:PORT", first)
	}
	port, err := strconv.Atoi(service)
	if err != nil || port < 1 || port+rank > 65535 {
		return "", fmt.Errorf("%q: invalid port", first)
	}
	return net.JoinHostPort(host, strconv.Itoa(port+rank)), nil
}
