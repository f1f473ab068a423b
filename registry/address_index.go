package registry

import (
	"cmp"
	"slices"
	"strconv"
	"strings"
)

// Endpoint is a host and a port, as a worker has spelled them. An IPv6 host has no brackets.
type Endpoint struct{ Host, Port string }

// ParsePeerURL splits a peer_init_url at its last colon, as libzmq does.
func ParsePeerURL(url string) (_ Endpoint, ok bool) {
	url = strings.TrimPrefix(url, "tcp://")
	i := strings.LastIndexByte(url, ':')
	if i < 0 {
		return Endpoint{}, false
	}
	return Endpoint{bareIP(url[:i]), url[i+1:]}, true
}

// addressIndex lists the workers by their command and P2P addresses: first by port, and then by host. Registry.mu
// guards it.
type addressIndex map[string]map[string][]*worker

// endpoints returns the distinct addresses of a worker.
func (w *worker) endpoints() []Endpoint {
	all := []Endpoint{{bareIP(w.IP), strconv.FormatInt(w.Port, 10)}}
	if url := w.PeerInitURL.Load(); url != nil {
		if at, ok := ParsePeerURL(*url); ok && at != all[0] {
			all = append(all, at)
		}
	}
	return all
}

func (x addressIndex) add(w *worker) {
	for _, at := range w.endpoints() {
		if x[at.Port] == nil {
			x[at.Port] = map[string][]*worker{}
		}
		x[at.Port][at.Host] = append(x[at.Port][at.Host], w)
	}
}

// remove must be called before the worker's addresses change.
func (x addressIndex) remove(w *worker) {
	for _, at := range w.endpoints() {
		hosts := x[at.Port]
		if rest := slices.DeleteFunc(hosts[at.Host], func(other *worker) bool { return other == w }); len(rest) > 0 {
			hosts[at.Host] = rest
		} else {
			delete(hosts, at.Host)
			if len(hosts) == 0 {
				delete(x, at.Port)
			}
		}
	}
}

// appendAt appends the workers at an endpoint. An empty host matches all hosts.
func (x addressIndex) appendAt(dst []*worker, at Endpoint) []*worker {
	if at.Host != "" {
		return append(dst, x[at.Port][at.Host]...)
	}
	for _, workers := range x[at.Port] {
		dst = append(dst, workers...)
	}
	return dst
}

// inFleetOrder sorts workers into the order of Registry.Workers, and removes duplicates.
func inFleetOrder(workers []*worker) []*worker {
	slices.SortFunc(workers, func(a, b *worker) int {
		return cmp.Or(cmp.Compare(a.instance.Number, b.instance.Number), cmp.Compare(a.Number, b.Number))
	})
	return slices.Compact(workers)
}
