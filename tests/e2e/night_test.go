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

// TestNight plays the faults of a bad night, one after the other, on three replicas that serve engines and MP servers.
// After each, kvctrld status names the fault with what ends it; that is done, and all is well again.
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
	addrs := c.urls() // of engines; what is about MP servers is found, too

	beat := func() {} // keeps what is registered alive, between any two commands

	// says waits until status says all of these words, and none of the others. Its exit code may be any if code is -1.
	says := func(when string, code int, words []string, not ...string) {
		t.Helper()
		Eventually(t, formTimeout, when, func() error {
			time.Sleep(200 * time.Millisecond) // each try is a process, and the replicas need the machine, too
			beat()
			got, out, errs := runCLI(t, addrs, "status")
			for _, w := range words {
				if !strings.Contains(out, w) {
					return fmt.Errorf("status says\n%s%swant %q in it", out, errs, w)
				}
			}
			for _, w := range not {
				if strings.Contains(out, w) {
					return fmt.Errorf("status says\n%s%swant no %q in it", out, errs, w)
				}
			}
			if got != code && code >= 0 {
				return fmt.Errorf("exit code %d, want %d: %s", got, code, errs)
			}
			return nil
		})
	}
	well := func(when string) { t.Helper(); says(when, 0, []string{"All is well"}, "! ") }
	well("in the evening")
	var rest []string // of all replicas: each says it once there is a leader
	for _, r := range all {
		rest = append(rest, r.address(r.Ports.REST))
	}
	says("all addresses are known", 0, rest)

	// does runs a command, which must succeed and print all of these words.
	does := func(words []string, args ...string) {
		t.Helper()
		beat()
		code, out, errs := runCLI(t, addrs, args...)
		for _, w := range words {
			if code != 0 || !strings.Contains(out+errs, w) {
				t.Fatalf("kvctrld %v: got exit code %d and %s%swant 0 and %q", args, code, out, errs, w)
			}
		}
	}

	// The first replica hangs. Whoever asks does not notice, and a change reaches the others only.
	first := all[0]
	first.Pause()
	says("the first replica is frozen", 0, []string{"replica " + first.address(first.Ports.REST) +
		" is unreachable", "one more failure will lose quorum", "restart it if it hangs"})
	does([]string{"the quota of team is 5 GiB", "is not responding"}, "quota", "team", "5")
	does([]string{"no engine or MP server is registered yet"}, "instances")
	first.Resume()
	first.AwaitReady()
	well("it was woken up")

	// The certificates run out. New files are put in place, without a restart.
	put := func(valid time.Duration) {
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
		put(20 * time.Second) // anew each time, because an expired one is not taken
		_, out, errs := runCLI(t, addrs, "status")
		for _, r := range all { // each knows of its own only, and status asks all
			if !strings.Contains(out, "replica "+r.address(r.Ports.REST)+" has a certificate that expire") {
				return errors.New(out + errs)
			}
		}
		return nil
	})
	says("expired certificates", -1, []string{"has a certificate that expired",
		"replace the certificate files; no restart is needed"})
	put(month)
	well("new certificates")

	// Two of three are gone: nobody leads. Starting one of them is enough.
	left, gone := c.Roles()
	var names []string
	for _, r := range gone {
		names = append(names, r.address(r.Ports.REST))
		r.Kill()
	}
	slices.Sort(names)
	says("a lost quorum", 1,
		[]string{"there is no leader", "voters: 3", "start " + strings.Join(names, " or "),
			`"address":"` + left.PeerAddr() + `"`, "peers.json"})
	gone[0].Restart()
	says("one is back", 0, []string{" is unreachable"}, "no leader")
	gone[1].Restart()
	well("both are back")

	// A typing error in a quota deletes what a tenant has. This server cannot be reached, so it is still there.
	mp := "http://" + addr(ports+1)
	beat = func() {
		status, _ := doRequest(t, http.MethodPut, mp+"/instances/mp-0/heartbeat", "")
		if status == http.StatusNotFound {
			registerMP(t, mp, "mp-0")
		}
	}
	beat()
	if status, answer := doRequest(t, http.MethodPost, mp+"/events", fmt.Sprintf(`{"batches":[{"instance_id":"mp-0",
		"incarnation":1,"seq":1,"event_type":"store","tier":"l2","backend":"fs","entries":[
		{"key":{"chunk_hash_hex":"%064x","model_name":"m","kv_rank":16777472},"size_bytes":%d}]}]}`,
		1, 3<<30)); status != http.StatusOK {
		t.Fatalf("%d %s", status, answer)
	}
	Eventually(t, formTimeout, "the tenant's usage", func() error {
		beat()
		if _, out, errs := runCLI(t, addrs, "quota"); !strings.Contains(out, "_default  3.0") {
			return errors.New(out + errs)
		}
		return nil
	})
	does([]string{"will evict 2.5 GiB stored by _default", "the quota of _default is 0.5 GiB"}, "quota",
		"_default", "0.5")
	says("a wrong quota", 0,
		[]string{"tenant _default: uses 3.0 GiB, over its quota of 512 MiB", "kvctrld quota _default SIZE"})
	does([]string{"the quota of _default is 50 GiB"}, "quota", "_default", "50")
	says("the right quota", 0, nil, "tenant _default")
}
