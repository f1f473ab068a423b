package setup

import (
	"context"
	"errors"
	"net/netip"
	"os"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// fakeDNS has the addresses of each name.
type fakeDNS map[string][]netip.Addr

func (d fakeDNS) LookupNetIP(_ context.Context, _, host string) ([]netip.Addr, error) {
	if d[host] == nil {
		return nil, errors.New("no such host")
	}
	return d[host], nil
}

var testDNS = fakeDNS{
	"dual.test": {netip.MustParseAddr("fd00::1"), netip.MustParseAddr("::ffff:10.0.0.1")},
	"six.test":  {netip.MustParseAddr("fd00::1")},
}

func TestRun_ProxyAndWorkerPortsAgreeOnTheIPVersion(t *testing.T) {
	const closed, open, proxy = "in-process=false", "in-process=true", "advertise-host=127.0.0.1"
	const ipv4Only, dualStack = "0.0.0.0", "::"
	const opensIPv6, advisesIPv6 = "on IPv6 too", "add --set host=::"
	for _, tt := range []struct {
		address     string // of the only replica
		earlier     string // the settings of an earlier run, if any
		settings    string
		wantHost    string // that the replica listens on
		wantBackend string // the replica's address in HAProxy's variables
		wantWarning string
	}{
		{address: "10.0.0.1", settings: open, wantHost: ipv4Only, wantBackend: "10.0.0.1"},
		{address: "dual.test", settings: open, wantHost: ipv4Only, wantBackend: "ipv4@dual.test"},
		{address: "unknown.test", settings: open, wantHost: ipv4Only, wantBackend: "ipv4@unknown.test"},
		{address: "dual.test", earlier: open, settings: open, wantHost: ipv4Only, wantBackend: "ipv4@dual.test"},
		{address: "dual.test", settings: open + ",host=::", wantHost: dualStack, wantBackend: "dual.test"},
		{address: "six.test", settings: closed, wantHost: ipv4Only, wantBackend: "six.test"},

		// The replica has no IPv4 address, and the workers' ports are opened for the first time.
		{address: "six.test", settings: open, wantHost: dualStack, wantBackend: "six.test", wantWarning: opensIPv6},
		{address: "fd00::1", settings: open, wantHost: dualStack, wantBackend: "'[fd00::1]'", wantWarning: opensIPv6},
		{
			address: "fd00::1", earlier: closed, settings: open,
			wantHost: dualStack, wantBackend: "'[fd00::1]'", wantWarning: opensIPv6,
		},

		// The operator has chosen IPv4, or has set up the firewall while the ports accepted only IPv4.
		{
			address: "fd00::1", settings: open + ",host=0.0.0.0",
			wantHost: ipv4Only, wantBackend: "'[fd00::1]'", wantWarning: advisesIPv6,
		},
		{
			address: "fd00::1", earlier: open, settings: open,
			wantHost: ipv4Only, wantBackend: "'[fd00::1]'", wantWarning: advisesIPv6,
		},
		{
			address: "six.test", earlier: "in-process=yes", settings: open,
			wantHost: ipv4Only, wantBackend: "six.test", wantWarning: advisesIPv6,
		},
	} {
		t.Run(tt.address+" "+tt.earlier+" "+tt.settings, func(t *testing.T) {
			dir := testutil.MemoryDir(t)
			if tt.earlier != "" {
				run(t, dir, Request{Replicas: []string{"n1=10.0.0.9"}, Settings: []string{proxy, tt.earlier}})
			}
			result, err := Run(dir, Request{Replicas: []string{"n1=" + tt.address},
				Settings: []string{proxy, tt.settings}, Resolver: testDNS}, now)
			warnings := strings.Join(result.Warnings, "\n")
			isUnexpected := tt.wantWarning == "" && warnings != ""
			if err != nil || isUnexpected || !strings.Contains(warnings, tt.wantWarning) {
				t.Fatalf("got error %v and warnings %q, want %q", err, warnings, tt.wantWarning)
			}
			if got := replicaConfig(t, dir, "n1").Host; got != tt.wantHost {
				t.Errorf("got the host %s, want %s", got, tt.wantHost)
			}
			if got := files(t, dir)[proxyVariables]; !strings.Contains(got, "FRONT_REPLICA_1="+tt.wantBackend+"\n") {
				t.Errorf("got the variables\n%swant the backend %s", got, tt.wantBackend)
			}
			if again, err := Run(dir, Request{Resolver: testDNS}, now); err != nil || len(again.Changed) > 0 {
				t.Errorf("a second run: got error %v and the changes %v", err, again.Changed)
			}
		})
	}
}

func TestRun_RegeneratedFilesDoNotOpenIPv6(t *testing.T) {
	dir := testutil.MemoryDir(t)
	run(t, dir, Request{Replicas: []string{"n1=six.test"}, Settings: []string{"in-process=true,advertise-host=lb"}})
	if err := os.RemoveAll(dir + "/n1"); err != nil {
		t.Fatal(err)
	}
	if _, err := Run(dir, Request{Resolver: testDNS}, now); err != nil {
		t.Fatal(err)
	}
	if got := replicaConfig(t, dir, "n1").Host; got != "0.0.0.0" {
		t.Errorf("got the host %s, want 0.0.0.0", got)
	}
}
