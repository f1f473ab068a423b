package setup

import (
	"crypto/tls"
	"crypto/x509"
	"maps"
	"slices"
	"strings"
	"testing"
)

// verifyProxy checks HAProxy's certificate for one name and usage.
func verifyProxy(all map[string]string, host string, usage x509.ExtKeyUsage) error {
	both := []byte(all["haproxy/haproxy/proxy.pem"])
	pair, err := tls.X509KeyPair(both, both)
	if err != nil {
		return err
	}
	o := x509.VerifyOptions{Roots: x509.NewCertPool(), DNSName: host, KeyUsages: []x509.ExtKeyUsage{usage}}
	o.Roots.AppendCertsFromPEM([]byte(all["operator/ca.crt"]))
	_, err = pair.Leaf.Verify(o)
	return err
}

func TestRun_CertifiesSharedNames(t *testing.T) {
	dir := newCluster(t)
	first := files(t, dir)
	r := Request{Settings: []string{"advertise-host=tcp://KV.example.com:8082"}, SANs: []string{"10.0.0.10"}}
	for _, want := range []string{"n1 n2 n3 haproxy", ""} {
		if got := run(t, dir, r); got != want {
			t.Errorf("got changes in %q, want %q", got, want)
		}
	}
	for _, step := range []string{"", "start", "switch", "finish"} {
		run(t, dir, Request{RotateCA: step})
		all := files(t, dir)
		for _, host := range []string{"kv.example.com", "10.0.0.10", "localhost", "127.0.0.1"} {
			for name := range hosts {
				pair := name + "/kvctrl/replica"
				err := verify(all[pair+".crt"], all[pair+".key"], all["haproxy/haproxy/ca.crt"], host, now)
				if err != nil {
					t.Errorf("%s after step %q: %v", name, step, err)
				}
			}
			if err := verifyProxy(all, host, x509.ExtKeyUsageServerAuth); err != nil {
				t.Errorf("HAProxy after step %q: %v", step, err)
			}
		}
		if verifyProxy(all, "", x509.ExtKeyUsageClientAuth) == nil ||
			verifyProxy(all, hosts["n1"], x509.ExtKeyUsageServerAuth) == nil {
			t.Error("HAProxy's certificate can act as a replica")
		}
	}

	run(t, dir, Request{Settings: []string{"advertise-host="}, Remove: []string{"10.0.0.10"}})
	last := files(t, dir)
	maps.DeleteFunc(last, func(name, _ string) bool { return strings.HasPrefix(name, "private/ca-2") })
	if got, want := sortedKeys(last), sortedKeys(first); !slices.Equal(got, want) {
		t.Errorf("without the shared name: got the files %q, want %q", got, want)
	}
	if verify(last["n1/kvctrl/replica.crt"], last["n1/kvctrl/replica.key"], last["operator/ca.crt"], "10.0.0.10",
		now) == nil {
		t.Error("the removed SAN is still certified")
	}
}

func TestRun_ProxyFollowsTheCluster(t *testing.T) {
	dir := newCluster(t)
	for _, step := range []struct {
		request Request
		want    string
	}{
		{Request{Settings: []string{"advertise-host=lb"}},
			"REPLICA_1=10.0.0.1 REPLICA_2=kv-2.example.com REPLICA_3='[fd00::3]' HOST='[::]' COORDINATOR_PORT=9300"},
		{Request{Settings: []string{"host=::,in-process=true,monitor-ports=pull=7001,reply=7002,heartbeat=7003"}},
			"PULL_PORT=7001 REPLY_PORT=7002 HEARTBEAT_PORT=7003"},
		{Request{Settings: []string{"kv-events-map=/etc/kvctrl/map.yml"}}, "KV_EVENTS_PORTS=5601-5664"},
		{Request{Remove: []string{"n2", "n3"}}, "REPLICA_2=10.0.0.1 REPLICA_3=10.0.0.1"},
	} {
		run(t, dir, step.request)
		got := files(t, dir)[proxyVariables]
		for want := range strings.FieldsSeq(step.want) {
			if !strings.Contains(got, "\nFRONT_"+want+"\n") {
				t.Errorf("got the variables\n%swant FRONT_%s", got, want)
			}
		}
	}
}
