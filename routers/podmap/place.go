package podmap

import (
	"fmt"
	"maps"
	"net"
	"net/netip"
	"strconv"
	"strings"
)

// pod is what counts of a pod of Kubernetes.
type pod struct {
	name        string        // with its namespace
	node        string        // "" until it is scheduled
	ips         [2]netip.Addr // one for each family, the main one first; none before it runs and after its end
	hostIPs     [2]netip.Addr
	hostNetwork bool
	ready       bool
	set         string // its StatefulSet, with the namespace; "" for none
	number      int    // in that
}

// at returns the address of one of its ports.
func (p *pod) at(port int) string { return net.JoinHostPort(p.ips[0].String(), strconv.Itoa(port)) }

// eventEndpoint returns the endpoint of one of the engine's ZeroMQ sockets. It prefers the pod's IPv4 address, because
// vLLM binds tcp://*:PORT only for IPv4.
func (p *pod) eventEndpoint(port int) string {
	ip := p.ips[0]
	if p.ips[1].Is4() {
		ip = p.ips[1]
	}
	return "tcp://" + net.JoinHostPort(ip.String(), strconv.Itoa(port))
}

// sight is what Kubernetes has for one entry of the file, in the order of names.
type sight struct {
	kubernetes
	engines, servers []pod
}

// place adds the servers whose pods Kubernetes knows to those that the file names. problems describes the
// settings that cannot be applied. unplaced lists the servers that get no engines, because their address matches no pod
// or node, or because another server on their node gets the engines.
//
// A discovered pod belongs to one server at most. Only the file can declare a multi-node engine.
func place(file *Map, sights []sight, registered []Registered) (m *Map, problems, unplaced []string) {
	if len(sights) == 0 {
		return file, nil, nil
	}
	p := placing{file: file, servers: maps.Clone(file.Servers), taken: map[string]bool{}, found: map[string]bool{},
		displacedBy: map[string]string{}}
	for _, s := range file.Servers {
		for _, pod := range s.Pods {
			p.taken[pod.Address], p.taken[portOf(pod.Events)], p.taken[portOf(pod.Replay)] = true, true, true
		}
	}
	for _, s := range sights {
		p.add(s, registered)
	}
	m = file.With(p.servers)
	for _, r := range registered {
		if _, hasPods := p.servers[r.ID]; hasPods {
			continue
		}
		displacedBy, displaced := p.displacedBy[r.ID]
		displaced = displaced && len(p.servers[displacedBy].Pods) > 0
		if displaced {
			m.displaced = append(m.displaced, displacement{server: r.ID, by: displacedBy})
		}
		if displaced || !p.found[r.ID] {
			unplaced = append(unplaced, r.ID)
		}
	}
	return m, p.problems, unplaced
}

// displacement records that an MP server has no pods, because another server on its node gets the node's engines.
type displacement struct{ server, by string }

type placing struct {
	file     *Map
	servers  map[string]Server
	taken    map[string]bool // addresses of pods, and ports for routers
	found    map[string]bool // servers whose address is known
	problems []string
	// displacedBy maps a server to another server on its node that registered later and got the node's engines.
	displacedBy map[string]string
}

func (p *placing) add(s sight, registered []Registered) {
	serves := p.serving(s, registered)
	numbered := s.Events != 0 && p.isOneSet(s)
	for _, e := range s.engines {
		id := serves[e.name]
		address := e.at(s.Port)
		if _, named := p.file.Servers[id]; named || id == "" || !e.ready || p.taken[address] {
			continue
		}
		p.taken[address] = true
		told := Pod{Address: address}
		if s.VLLM != 0 {
			told.VLLM = e.eventEndpoint(s.VLLM)
		}
		if s.VLLMReplay != 0 {
			told.VLLMReplay = e.eventEndpoint(s.VLLMReplay)
		}
		if numbered {
			told.Topic = s.Topic
			told.Events = p.listen(e, s.Events)
			told.Replay = p.listen(e, s.Replay)
		}
		server := p.servers[id]
		server.Pods = append(server.Pods, told)
		p.servers[id] = p.file.rest.filled(server)
	}
}

// serving says which server each engine belongs to: the one in the same pod, or else the one on
// its node that registered last. An earlier server with the same address and port has ended. An earlier server with
// another address is recorded in p.displacedBy, because only the file can say which engines use it.
func (p *placing) serving(s sight, registered []Registered) map[string]string {
	nodes := map[netip.Addr]string{} // by the addresses of nodes, and of servers' pods
	own := map[netip.Addr][]pod{}    // engines that have the address
	for _, e := range s.engines {
		for i := range e.ips {
			nodes[e.hostIPs[i]] = e.node
			own[e.ips[i]] = append(own[e.ips[i]], e)
		}
	}
	for _, server := range s.servers {
		for i := range server.ips {
			nodes[server.hostIPs[i]], nodes[server.ips[i]] = server.node, server.node
		}
	}
	delete(nodes, netip.Addr{})
	delete(own, netip.Addr{})

	onNode, inPod := map[string][]Registered{}, map[string]string{}
	for _, r := range registered {
		ip, err := netip.ParseAddr(r.IP)
		if err != nil {
			continue
		}
		ip = ip.Unmap()
		if pods := own[ip]; len(pods) == 1 && (r.Alone || !pods[0].hostNetwork) {
			inPod[pods[0].name], p.found[r.ID] = r.ID, true
		} else if node, ok := nodes[ip]; ok && !r.Alone {
			onNode[node], p.found[r.ID] = append(onNode[node], r), true
		}
	}
	for _, e := range s.engines {
		candidates := onNode[e.node]
		if len(candidates) == 0 || inPod[e.name] != "" {
			continue
		}
		newest := candidates[len(candidates)-1]
		inPod[e.name] = newest.ID
		for _, r := range candidates {
			if r.IP != newest.IP || r.Port != newest.Port {
				p.displacedBy[r.ID] = newest.ID
			}
		}
	}
	return inPod
}

// isOneSet reports whether the engines are of one StatefulSet, so that their numbers are ports
// which never change.
func (p *placing) isOneSet(s sight) bool {
	for _, e := range s.engines {
		switch first := s.engines[0]; {
		case e.set == "":
			p.problems = append(p.problems,
				fmt.Sprintf("events_port needs the pods of a StatefulSet, and %s does not belong to one", e.name))
		case e.set != first.set:
			p.problems = append(p.problems,
				fmt.Sprintf("events_port needs the pods of one StatefulSet, but %q finds %s and %s", s.Selector,
					first.name, e.name))
		default:
			continue
		}
		return false
	}
	return true
}

// listen returns where routers find what is for a pod.
func (p *placing) listen(e pod, first int) string {
	if first == 0 {
		return ""
	}
	port := strconv.Itoa(first + e.number)
	if !isPort(port) || p.taken[port] {
		p.problems = append(p.problems, fmt.Sprintf("port %s for %s is already in use or out of range", port, e.name))
		return ""
	}
	p.taken[port] = true
	return "tcp://*:" + port
}

// portOf returns the port of an endpoint, or "".
func portOf(endpoint string) string {
	_, port, _ := net.SplitHostPort(strings.TrimPrefix(endpoint, "tcp://"))
	return port
}
