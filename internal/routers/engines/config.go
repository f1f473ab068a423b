package engines

import (
	"fmt"
	"math"
	"net"
	"strconv"
	"strings"

	"github.com/kvctrl/kvctrl/internal/encoding/yamlfile"
	"github.com/kvctrl/kvctrl/internal/osutil/reload"
	"github.com/kvctrl/kvctrl/internal/routers"
)

// These limits keep a typo in the file from opening a huge number of connections.
const (
	maxRanks = 1024  // data-parallel ranks per pod
	maxPods  = 10000 // pods per file
)

// Pod configures the subscription to one engine's KV events.
type Pod struct {
	// Events is the ZeroMQ endpoint at which the engine's first data-parallel rank publishes, as tcp://HOST:PORT. Each
	// further rank uses the next port.
	Events string
	// Replay is the endpoint of the first rank's replay socket, in the same form as Events. If Replay is empty, missed
	// events cannot be recovered.
	Replay string
	// Ranks is the number of data-parallel ranks. The value 0 means 1.
	Ranks int
	// Server is the ID of the engine's MP server, or "" if it is unknown.
	Server string
	// Model is the model's name in inference requests. If Model is empty, the name is taken from the event topic, if
	// the topic has one.
	Model string
}

// numRanks returns the number of data-parallel ranks, which is at least 1.
func (p Pod) numRanks() int { return max(p.Ranks, 1) }

// equalExceptServer reports whether two configurations are equal apart from the ID of the MP server.
func (p Pod) equalExceptServer(other Pod) bool {
	p.Server = other.Server
	return p == other
}

// Load reads and validates a --vllm-events file, and returns its engines by address. The file is YAML with one key,
// pods, which maps each engine's address, as routers know it, to the fields of a Pod.
func Load(name string) (map[string]Pod, error) {
	file, err := reload.File(name, parseFile, func(error) {})
	return file.Get(), err
}

// parseFile parses the content of a --vllm-events file. The error has one line per invalid value.
func parseFile(content []byte) (map[string]Pod, error) {
	var pods map[string]Pod
	parsePods := func(mapping yamlfile.Value) {
		pods = map[string]Pod{}
		mapping.Each(func(entry yamlfile.Value) {
			address := routers.PodAddress(entry.Name)
			if _, isDuplicate := pods[address]; isDuplicate {
				entry.Fault("%s is listed twice: both keys name the engine %s", entry.Name, address)
			}
			pods[address] = parsePod(entry)
		})
	}
	err := yamlfile.Read(content, func(root yamlfile.Value) {
		root.Keys(yamlfile.Keys{"pods": parsePods})
		switch {
		case pods == nil:
			// A file that is being rewritten is briefly truncated, which must not remove all engines.
			root.Fault("the file has no pods key; for an empty list, write pods: {}")
		case len(pods) > maxPods:
			root.Fault("%d pods, the limit is %d", len(pods), maxPods)
		}
	})
	return pods, err
}

// parsePod parses one entry of the pods mapping, and reports invalid values through entry.Fault.
func parsePod(entry yamlfile.Value) Pod {
	var p Pod
	entry.Keys(yamlfile.Keys{
		"events": yamlfile.Text(&p.Events),
		"replay": yamlfile.Text(&p.Replay),
		"server": yamlfile.Text(&p.Server),
		"model":  yamlfile.Text(&p.Model),
		"ranks":  yamlfile.Whole(&p.Ranks, 0, maxRanks),
	})
	validate := func(key, endpoint string) {
		// The last rank has the highest port.
		if _, err := rankAddress(endpoint, p.numRanks()-1); err != nil {
			entry.Fault("%s of %s is %v", key, entry.Name, err)
		}
	}
	validate("events", p.Events)
	if p.Replay != "" {
		validate("replay", p.Replay)
	}
	return p
}

// rankAddress returns the HOST:PORT of one rank's socket, given the tcp://HOST:PORT endpoint of the first rank. vLLM
// adds the rank to the port.
func rankAddress(firstEndpoint string, rank int) (string, error) {
	hostPort, isTCP := strings.CutPrefix(firstEndpoint, "tcp://")
	host, portText, err := net.SplitHostPort(hostPort)
	if !isTCP || err != nil || host == "" || host == "*" {
		return "", fmt.Errorf("%q, want tcp://HOST:PORT", firstEndpoint)
	}
	port, err := strconv.Atoi(portText)
	if err != nil || port < 1 || port+rank > math.MaxUint16 {
		return "", fmt.Errorf("%q: invalid port", firstEndpoint)
	}
	return net.JoinHostPort(host, strconv.Itoa(port+rank)), nil
}
