package podmap

import (
	"net"
	"net/netip"
	"strconv"
	"strings"
)

// statefulSetPodLabel is the label in which Kubernetes stores the name of a StatefulSet's pod, as SET-ORDINAL.
const statefulSetPodLabel = "statefulset.kubernetes.io/pod-name"

// dualStackIPs holds at most one address per IP family, with the primary address first. Unused elements are zero.
type dualStackIPs [2]netip.Addr

// kubePod holds the attributes of a Kubernetes pod that discovery uses.
type kubePod struct {
	name        string       // NAMESPACE/NAME
	node        string       // name of the node, or "" until the pod is scheduled
	ips         dualStackIPs // the pod's addresses; zero before the pod starts and after it terminates
	hostIPs     dualStackIPs // the node's addresses; zero after the pod terminates
	hostNetwork bool         // the pod shares its node's network, so ips equals hostIPs
	ready       bool         // the pod is Ready, has an address, and is not being deleted
	statefulSet string       // NAMESPACE/NAME of the pod's StatefulSet, or "" if it has none
	ordinal     int          // the pod's index in its StatefulSet
}

// hostPort joins the pod's primary IP address and a port.
func (p *kubePod) hostPort(port int) string {
	return net.JoinHostPort(p.ips[0].String(), strconv.Itoa(port))
}

// eventEndpoint returns the endpoint of one of the engine's ZeroMQ sockets. It prefers the pod's IPv4 address, because
// vLLM binds tcp://*:PORT only for IPv4.
func (p *kubePod) eventEndpoint(port int) string {
	ip := p.ips[0]
	if p.ips[1].Is4() {
		ip = p.ips[1]
	}
	return "tcp://" + net.JoinHostPort(ip.String(), strconv.Itoa(port))
}

// podObject is the subset of the Kubernetes v1.Pod schema that discovery decodes from JSON.
type podObject struct {
	Metadata struct {
		Name, Namespace, ResourceVersion string
		DeletionTimestamp                string
		Labels                           map[string]string
	}
	Spec struct {
		NodeName    string
		HostNetwork bool
	}
	Status struct {
		Phase           string
		PodIP, HostIP   string
		PodIPs, HostIPs []struct{ IP string }
		Conditions      []struct{ Type, Status string }
	}
}

// toKubePod extracts the attributes that discovery uses.
func (o *podObject) toKubePod() kubePod {
	p := kubePod{
		name:        o.Metadata.Namespace + "/" + o.Metadata.Name,
		node:        o.Spec.NodeName,
		hostNetwork: o.Spec.HostNetwork,
	}
	// A terminated pod still lists its addresses, although another pod may have them by now.
	hasTerminated := o.Status.Phase == "Succeeded" || o.Status.Phase == "Failed"
	if !hasTerminated {
		p.ips = parseIPs(o.Status.PodIP, o.Status.PodIPs)
		p.hostIPs = parseIPs(o.Status.HostIP, o.Status.HostIPs)
	}
	for _, condition := range o.Status.Conditions {
		if condition.Type == "Ready" && condition.Status == "True" {
			p.ready = o.Metadata.DeletionTimestamp == "" && p.ips[0].IsValid()
		}
	}
	name := o.Metadata.Labels[statefulSetPodLabel]
	if dash := strings.LastIndexByte(name, '-'); dash > 0 {
		if ordinal, err := strconv.ParseUint(name[dash+1:], 10, 16); err == nil {
			p.statefulSet = o.Metadata.Namespace + "/" + name[:dash]
			p.ordinal = int(ordinal)
		}
	}
	return p
}

// parseIPs combines the primary address of a pod or node with the list of all its addresses, and ignores invalid ones.
// Older versions of Kubernetes report only the primary address.
func parseIPs(primary string, all []struct{ IP string }) dualStackIPs {
	var ips dualStackIPs
	ips[0], _ = netip.ParseAddr(primary)
	for _, other := range all {
		if ip, err := netip.ParseAddr(other.IP); err == nil && ip != ips[0] {
			ips[1] = ip
		}
	}
	return ips
}
