package e2e

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
)

// network is a network of replicas in their own namespaces, created with ip and cut with
// iptables. The switch between them is in a namespace too, so that this machine's own rules
// (Docker's, for example) do not interfere. The test itself has the address host.
//
//	test (host) ── hub namespace: bridge ─┬─ namespace 0: eth0
//	                                      ├─ namespace 1: eth0
//
// It is not safe for concurrent use.
type network struct {
	t      testing.TB
	prefix string // common prefix of the names of the namespaces
	subnet string // the first three bytes of all addresses
	nodes  int
}

// networkPrefix is the start of every namespace's name. The process id follows, so that the
// namespaces of a killed test can be recognized.
const networkPrefix = "kvctrl-e2e-"

// networks counts the networks of this process. Its lock keeps two tests from choosing the same subnet.
var networks struct {
	sync.Mutex
	count int
}

// newNetwork creates a network without replicas, or skips the test. Its cleanup removes the
// network, after the cleanup of all replicas that are started later.
func newNetwork(t testing.TB) *network {
	t.Helper()
	for _, program := range []string{"ip", "iptables"} {
		if _, err := exec.LookPath(program); err != nil {
			skipPartitionTest(t, fmt.Sprintf("no %s (Debian: iproute2, iptables)", program))
		}
	}
	networks.Lock()
	defer networks.Unlock()
	networks.count++
	removeStaleNetworks(t)
	n := &network{t: t, prefix: fmt.Sprintf("%s%d-%d-", networkPrefix, os.Getpid(), networks.count),
		subnet: freeSubnet(t)}
	outside := fmt.Sprintf("kve%d-%d", os.Getpid(), networks.count)
	t.Cleanup(n.remove)
	for _, args := range []string{
		"netns add " + n.hub(),
		"-n " + n.hub() + " link add hub type bridge",
		"-n " + n.hub() + " link set hub up",
		"link add " + outside + " type veth peer name test netns " + n.hub(),
		"-n " + n.hub() + " link set test master hub up",
		"addr add " + n.host() + "/24 dev " + outside,
		"link set " + outside + " up",
	} {
		if err := run("ip", args); err != nil {
			skipPartitionTest(t, "no network namespaces: "+err.Error())
		}
	}
	return n
}

func skipPartitionTest(t testing.TB, why string) {
	t.Helper()
	skipUnlessRequired(t, "network partitions: %s", why)
}

// add creates the namespace of the next replica and returns its name and address.
func (n *network) add() (namespace, host string) {
	n.t.Helper()
	i := n.nodes
	n.nodes++
	namespace, host = n.namespace(i), n.address(i)
	port := "n" + strconv.Itoa(i)
	for _, args := range []string{
		"netns add " + namespace,
		"-n " + namespace + " link set lo up",
		"-n " + n.hub() + " link add " + port + " type veth peer name eth0 netns " + namespace,
		"-n " + n.hub() + " link set " + port + " master hub up",
		"-n " + namespace + " addr add " + host + "/24 dev eth0",
		"-n " + namespace + " link set eth0 up",
	} {
		if err := run("ip", args); err != nil {
			n.t.Fatal(err)
		}
	}
	return namespace, host
}

// drop drops everything that replica from sends to replica to.
func (n *network) drop(from, to int) {
	n.t.Helper()
	drop := "iptables -w -A INPUT -s " + n.address(from) + " -j DROP"
	if err := run("ip", "netns exec "+n.namespace(to)+" "+drop); err != nil {
		n.t.Fatal(err)
	}
}

// heal undoes all drops.
func (n *network) heal() {
	n.t.Helper()
	for i := range n.nodes {
		if err := run("ip", "netns exec "+n.namespace(i)+" iptables -w -F INPUT"); err != nil {
			n.t.Error(err)
		}
	}
}

func (n *network) hub() string            { return n.prefix + "hub" }
func (n *network) namespace(i int) string { return n.prefix + strconv.Itoa(i) }
func (n *network) host() string           { return n.subnet + ".1" }
func (n *network) address(i int) string   { return n.subnet + "." + strconv.Itoa(11+i) }

// remove deletes the network, even if it is incomplete.
func (n *network) remove() {
	if err := removeNamespaces(func(name string) bool { return strings.HasPrefix(name, n.prefix) }); err != nil {
		n.t.Error(err)
	}
}

// removeStaleNetworks removes the networks of tests that were killed.
func removeStaleNetworks(t testing.TB) {
	t.Helper()
	err := removeNamespaces(func(name string) bool {
		rest, ours := strings.CutPrefix(name, networkPrefix)
		digits, _, _ := strings.Cut(rest, "-")
		pid, err := strconv.Atoi(digits)
		return ours && err == nil && syscall.Kill(pid, 0) == syscall.ESRCH
	})
	if err != nil {
		skipPartitionTest(t, err.Error())
	}
}

// removeNamespaces removes the namespaces with matching names, and the links in them.
func removeNamespaces(matches func(name string) bool) error {
	entries, err := os.ReadDir(namespaces)
	if os.IsNotExist(err) {
		return nil
	}
	if err != nil {
		return err
	}
	for _, e := range entries {
		if !matches(e.Name()) {
			continue
		}
		if err := run("ip", "netns del "+e.Name()); err != nil {
			return err
		}
	}
	return nil
}

// freeSubnet returns a subnet in which this machine has no address.
func freeSubnet(t testing.TB) string {
	t.Helper()
	taken, err := net.InterfaceAddrs()
	if err != nil {
		t.Fatal(err)
	}
	for range 100 {
		subnet := fmt.Sprintf("10.%d.%d", 200+rand.IntN(50), rand.IntN(256))
		_, block, err := net.ParseCIDR(subnet + ".0/24")
		if err != nil {
			t.Fatal(err)
		}
		free := true
		for _, a := range taken {
			if ip, in := a.(*net.IPNet); in && (block.Contains(ip.IP) || ip.Contains(block.IP)) {
				free = false
			}
		}
		if free {
			return subnet
		}
	}
	skipPartitionTest(t, "no free subnet in 10.200.0.0 to 10.249.255.255")
	return ""
}

// run runs a program; the error includes its output.
func run(program, args string) error {
	out, err := exec.Command(program, strings.Fields(args)...).CombinedOutput()
	if err != nil {
		return fmt.Errorf("%s %s: %w: %s", program, args, err, bytes.TrimSpace(out))
	}
	return nil
}
