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
	for _, tt := range []struct {
		address     string
		earlier     string // the settings of an earlier run, if any
		settings    string
		wantHost    string
		wantBackend string
		wantWarning string
	}{
		{"10.0.0.1", "", open, "0.0.0.0", "10.0.0.1", ""},
		{"dual.test", "", open, "0.0.0.0", "ipv4@dual.test", ""},
		{"unknown.test", "", open, "0.0.0.0", "ipv4@unknown.test", ""},
		{"dual.test", open, open, "0.0.0.0", "ipv4@dual.test", ""},
		{"dual.test", "", open + ",host=::", "::", "dual.test", ""},
		{"six.test", "", closed, "0.0.0.0", "six.test", ""},

		{"six.test", "", open, "::", "six.test", "on IPv6 too"},
		{"fd00::1", "", open, "::", "'[fd00::1]'", "on IPv6 too"},
		{"fd00::1", closed, open, "::", "'[fd00::1]'", "on IPv6 too"},

		// The operator has chosen IPv4, or has set up the firewall while the ports accepted only IPv4.
		{"fd00::1", "", open + ",host=0.0.0.0", "0.0.0.0", "'[fd00::1]'", "add --set host=::"},
		{"fd00::1", open, open, "0.0.0.0", "'[fd00::1]'", "add --set host=::"},
		{"six.test", "in-process=yes", open, "0.0.0.0", "six.test", "add --set host=::"},
	} {
		t.Run(tt.address+" "+tt.earlier+" "+tt.settings, func(t *testing.T) {
			dir := testutil.MemoryDir(t)
			if tt.earlier != "" {
				run(t, dir, Request{Replicas: []string{"n1=10.0.0.9"}, Settings: []string{proxy, tt.earlier}})
			}
			result, err := Run(dir, Request{Replicas: []string{"n1=" + tt.address},
				Settings: []string{proxy, tt.settings}, Resolver: testDNS}, now)
			warnings := strings.Join(result.Warnings, "\n")
			if err != nil || !strings.Contains(warnings, tt.wantWarning) || tt.wantWarning == "" && warnings != "" {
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
