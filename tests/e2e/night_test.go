package e2e

import (
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil/testcert"
)

const month = 30 * 24 * time.Hour

// anyExitCode makes awaitStatus in TestNight accept every exit code.
const anyExitCode = -1

// TestNight injects a series of faults into three replicas that serve engines and MP servers. For each fault, kvctrld
// status must report the problem and its remedy. The test then applies the remedy and checks that the problem clears.
func TestNight(t *testing.T) {
	t.Parallel()
	ca := testcert.New(t, "peers")
	cert, key := ca.Leaf(func(c *x509.Certificate) { c.NotAfter = time.Now().Add(month) })
	c := StartCluster(t, 3,
		ClusterOptions{Args: []string{"--peer-tls-cert", cert, "--peer-tls-key", key, "--peer-tls-ca", ca.File}})
	ports := FreePorts(t, 3)
	for i, r := range c.Replicas() {
		r.Terminate()
		r.Restart(append(r.opts.Args, "--coordinator-port", strconv.Itoa(ports+i))...)
	}
	c.Await()
	all := c.Replicas()
	addrs := c.urls() // These are the controller ports. The CLI discovers the coordinator ports itself.

	// sendHeartbeat runs before each command. It does nothing until the last fault, which needs a live MP server.
	sendHeartbeat := func() {}

	// awaitStatus waits until kvctrld status exits with code, and prints everything in want and nothing in unwanted.
	awaitStatus := func(when string, code int, want []string, unwanted ...string) {
		t.Helper()
		Eventually(t, formTimeout, when, func() error {
			time.Sleep(200 * time.Millisecond) // Each attempt starts a process, so leave CPU time for the replicas.
			sendHeartbeat()
			got, out, errs := runCLI(t, addrs, "status")
			for _, w := range want {
				if !strings.Contains(out, w) {
					return fmt.Errorf("status says\n%s%swant %q in it", out, errs, w)
				}
			}
			for _, w := range unwanted {
				if strings.Contains(out, w) {
					return fmt.Errorf("status says\n%s%swant no %q in it", out, errs, w)
				}
			}
			if code != anyExitCode && got != code {
				return fmt.Errorf("exit code %d, want %d: %s", got, code, errs)
			}
			return nil
		})
	}
	awaitHealthy := func(when string) {
		t.Helper()
		awaitStatus(when, 0, []string{"All is well"}, "! ")
	}
	// mustRun runs a command, which must succeed and print everything in want.
	mustRun := func(want []string, args ...string) {
		t.Helper()
		sendHeartbeat()
		code, out, errs := runCLI(t, addrs, args...)
		for _, w := range want {
			if code != 0 || !strings.Contains(out+errs, w) {
				t.Fatalf("kvctrld %v: got exit code %d and %s%swant 0 and %q", args, code, out, errs, w)
			}
		}
	}

	awaitHealthy("before the first fault")
	var restAddrs []string // Each replica announces its address once there is a leader.
	for _, r := range all {
		restAddrs = append(restAddrs, r.address(r.Ports.REST))
	}
	awaitStatus("all addresses are known", 0, restAddrs)

	// Fault 1: the first replica hangs. Reads and writes still succeed through the other two.
	first := all[0]
	first.Pause()
	awaitStatus("the first replica is frozen", 0, []string{
		"replica " + first.address(first.Ports.REST) + " is unreachable",
		"one more failure will lose quorum",
		"restart it if it hangs",
	})
	mustRun([]string{"the quota of team is 5 GiB", "is not responding"}, "quota", "team", "5")
	mustRun([]string{"no engine or MP server is registered yet"}, "instances")
	first.Resume()
	first.AwaitReady()
	awaitHealthy("the first replica has resumed")

	// Fault 2: the certificates expire. Replacing the files fixes that without a restart.
	replaceCertificate := func(valid time.Duration) {
		t.Helper()
		newCert, newKey := ca.Leaf(func(c *x509.Certificate) { c.NotAfter = time.Now().Add(valid) })
		for from, to := range map[string]string{newKey: key, newCert: cert} {
			b, err := os.ReadFile(from)
			if err == nil {
				err = os.WriteFile(to, b, 0o600)
			}
			if err != nil {
				t.Fatal(err)
			}
		}
	}
	Eventually(t, formTimeout, "certificates that are about to expire", func() error {
		replaceCertificate(20 * time.Second) // Repeat this, because a replica does not load an expired certificate.
		_, out, errs := runCLI(t, addrs, "status")
		for _, r := range all { // A replica knows only its own certificate, so status must query all of them.
			if !strings.Contains(out, "replica "+r.address(r.Ports.REST)+" has a certificate that expire") {
				return errors.New(out + errs)
			}
		}
		return nil
	})
	awaitStatus("expired certificates", anyExitCode, []string{"has a certificate that expired",
		"replace the certificate files; no restart is needed"})
	replaceCertificate(month)
	awaitHealthy("new certificates")

	// Fault 3: two of the three replicas die, and quorum is lost. Restarting one of them restores it.
	left, gone := c.Roles()
	var names []string
	for _, r := range gone {
		names = append(names, r.address(r.Ports.REST))
		r.Kill()
	}
	slices.Sort(names)
	awaitStatus("a lost quorum", 1,
		[]string{"there is no leader", "voters: 3", "start " + strings.Join(names, " or "),
			`"address":"` + left.PeerAddr() + `"`, "peers.json"})
	gone[0].Restart()
	awaitStatus("one is back", 0, []string{" is unreachable"}, "no leader")
	gone[1].Restart()
	awaitHealthy("both are back")

	// Fault 4: a mistyped quota starts to evict a tenant's data. The MP server is unreachable, so the deletes fail and
	// the tenant stays over its quota until the quota is corrected.
	mp := "http://" + addr(ports+1)
	sendHeartbeat = func() {
		status, _ := doRequest(t, http.MethodPut, mp+"/instances/mp-0/heartbeat", "")
		if status == http.StatusNotFound {
			registerMP(t, mp, "mp-0")
		}
	}
	sendHeartbeat()
	store := fmt.Sprintf(`{"batches":[{"instance_id":"mp-0",
		"incarnation":1,"seq":1,"event_type":"store","tier":"l2","backend":"fs","entries":[
		{"key":{"chunk_hash_hex":"%064x","model_name":"m","kv_rank":16777472},"size_bytes":%d}]}]}`,
		1, 3<<30)
	if status, answer := doRequest(t, http.MethodPost, mp+"/events", store); status != http.StatusOK {
		t.Fatalf("%d %s", status, answer)
	}
	Eventually(t, formTimeout, "the tenant's usage", func() error {
		sendHeartbeat()
		if _, out, errs := runCLI(t, addrs, "quota"); !strings.Contains(out, "_default  3.0") {
			return errors.New(out + errs)
		}
		return nil
	})
	mustRun([]string{"will evict 2.5 GiB stored by _default", "the quota of _default is 0.5 GiB"},
		"quota", "_default", "0.5")
	awaitStatus("a wrong quota", 0,
		[]string{"tenant _default: uses 3.0 GiB, over its quota of 512 MiB", "kvctrld quota _default SIZE"})
	mustRun([]string{"the quota of _default is 50 GiB"}, "quota", "_default", "50")
	awaitStatus("the right quota", 0, nil, "tenant _default")
}
