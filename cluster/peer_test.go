package cluster

import (
	"context"
	"crypto/x509"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/memnet"
	"github.com/kvctrl/kvctrl/internal/testutil/testcert"
)

// startPeerPort starts a peer port without a node. Each setup function can register handlers.
func startPeerPort(t testing.TB, id, cluster string, net Network, addr string, setup ...func(*peer.Port)) *peer.Port {
	t.Helper()
	p, err := peer.Listen(context.Background(), peer.Config{Network: net, Listen: addr, Log: hclog.NewNullLogger()})
	testutil.Must(t, err)
	t.Cleanup(func() { _ = p.Close() })
	for _, f := range setup {
		f(p)
	}
	p.Start(peer.Hooks{
		Cluster: peer.NewCluster(id, cluster, nil), Connected: func(string) {}, Lost: func(string) {},
		Address: func(s raft.Server) string { return string(s.Address) },
	})
	return p
}

// TestNode_Identity tests that a node reports the same identity to its peers as it does locally.
func TestNode_Identity(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{fakeFSM: true, replicas: 2})
		c.waitLeader()
		n1, n2 := c.nodes()[0], c.nodes()[1]
		want := Identity{NodeID: "n2", PeerAddr: "n2:9400", URL: "http://n2:9000", ClusterID: simClusterID}
		got, err := n1.membership.Describe(t.Context(), peer.Target{ID: "n2", Addr: "n2:9400"})
		testutil.Must(t, err)
		wantEqual(t, "identity seen by a peer", got.Identity, want)
		wantEqual(t, "local identity", n2.Identity(), want)
	})
}

// issueCert issues a certificate for 127.0.0.1. tune can change its template.
func issueCert(ca *testcert.CA, tune ...func(*x509.Certificate)) PeerTLS {
	cert, key := ca.Leaf(tune...)
	return PeerTLS{Cert: cert, Key: key, CA: ca.File}
}

// TestPeerTLS_Cluster tests that writes, reads and transfers work over mutual TLS, and that plaintext connections are
// refused.
func TestPeerTLS_Cluster(t *testing.T) {
	ca := testcert.New(t, "peers")
	c := startRealCluster(t, realOptions{tune: func(o *Options) {
		o.PeerTLS = issueCert(ca, func(c *x509.Certificate) {
			if o.NodeID == "n3" {
				c.ExtKeyUsage = nil // valid for any usage
			}
		})
	}})
	leader, follower := c.waitLeader(), c.followers()[0]
	for i, n := range c.nodes() {
		if _, err := n.Submit(testContext(t), registerBatch(byte(i+1), 1, i)); err != nil {
			t.Errorf("Submit on %s: got %v, want success", n.id, err)
		}
		if _, err := n.Read(testContext(t), Read{Consistency: Linearizable}); err != nil {
			t.Errorf("Read on %s: got %v, want success", n.id, err)
		}
		waitFor(t, "ready", n.Ready)
	}

	plaintext := startPeerPort(t, "n9", realClusterID, peer.TCP{}, "127.0.0.1:0")
	_, err := plaintext.Call(testContext(t), peer.Target{Addr: leader.PeerAddr()}, "/", nil)
	wantError(t, "call without TLS", err, ErrUnreachable)
	waitUntil(t, "the refusal is counted", func() bool { return leader.Counters().PeerConnectionsRejected > 0 })

	// On a busy machine, a transfer can take longer than Raft allows.
	waitFor(t, "the transfer succeeds", func() error { return c.waitLeader().Transfer(testContext(t), follower.id) })
	c.waitLeader()
	for _, n := range c.nodes() {
		mustClose(t, n)
	}
}

// TestPeerTLS_RejectsInvalidFiles tests that Open explains what is wrong with the certificate files.
func TestPeerTLS_RejectsInvalidFiles(t *testing.T) {
	ca, other := testcert.New(t, "peers"), testcert.New(t, "others")
	good := issueCert(ca)
	empty := filepath.Join(testutil.MemoryDir(t), "empty")
	testutil.Must(t, os.WriteFile(empty, nil, 0o600))
	for _, tt := range []struct {
		name  string
		files PeerTLS
		want  string
	}{
		{"CA not set", PeerTLS{Cert: good.Cert, Key: good.Key}, "all three or none"},
		{"no such file", PeerTLS{Cert: good.Cert, Key: good.Key, CA: empty + "-not"}, "no such file"},
		{"empty CA file", PeerTLS{Cert: good.Cert, Key: good.Key, CA: empty}, "no PEM certificate"},
		{"empty certificate file", PeerTLS{Cert: empty, Key: good.Key, CA: good.CA}, "certificate"},
		{"another key", PeerTLS{Cert: good.Cert, Key: issueCert(ca).Key, CA: good.CA}, "does not match"},
		{"another CA", PeerTLS{Cert: good.Cert, Key: good.Key, CA: issueCert(other).CA},
			"rejected by the other replicas"},
		{"for clients only", issueCert(ca, func(c *x509.Certificate) {
			c.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
		}), "serverAuth and clientAuth"},
	} {
		o := testOptions(t, testutil.MemoryDir(t))
		o.PeerTLS = tt.files
		wantError(t, tt.name, openError(t, o), ErrOptions, tt.want)
	}
}

// validFor sets a certificate's validity period, relative to now.
func validFor(from, until time.Duration) func(*x509.Certificate) {
	return func(c *x509.Certificate) { c.NotBefore, c.NotAfter = time.Now().Add(from), time.Now().Add(until) }
}

// TestPeerTLS_WaitsForValidCertificate tests that Start waits, and says why, while the certificate is outside its
// validity period. It continues when the files are replaced or the period begins.
func TestPeerTLS_WaitsForValidCertificate(t *testing.T) {
	for _, tt := range []struct {
		name        string
		from, until time.Duration
		replace     bool
	}{
		{"just expired", -time.Hour, -time.Minute, true},
		{"expired a year ago", -730 * day, -365 * day, true},
		{"valid in an hour", time.Hour, 2 * time.Hour, true},
		{"valid in five seconds", 5 * time.Second, time.Hour, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				ca := testcert.New(t, "peers")
				o := testOptions(t, testutil.MemoryDir(t))
				o.Network, o.PeerAddr = memnet.New(1).Host("127.0.0.1"), "127.0.0.1:9400"
				o.PeerTLS = issueCert(ca, validFor(tt.from, tt.until))
				var log logBuffer
				log.capture(&o)

				n, started := New(), make(chan error, 1)
				go func() { started <- n.Start(testContext(t), o) }()
				wantWaiting := func() {
					time.Sleep(1100 * time.Millisecond) // Start checks the files every second.
					wantError(t, "Ready", n.Ready(), ErrStarting, "has expired or is not yet valid")
					wantEqual(t, "Start has returned", len(started) > 0, false)
				}
				wantWaiting()
				if tt.replace {
					renewed := issueCert(ca)
					testutil.Must(t, os.Rename(renewed.Cert, o.PeerTLS.Cert))
					wantWaiting() // The key does not match yet.
					testutil.Must(t, os.Rename(renewed.Key, o.PeerTLS.Key))
				}
				testutil.Must(t, <-started)
				waitFor(t, "ready", n.Ready)
				mustClose(t, n)
				wantContains(t, "log", log.String(), "waiting for a valid peer certificate", o.PeerTLS.Cert)
			})
		})
	}
}

// TestPeerTLS_DoesNotWaitInVain tests that Open does not wait for an expired certificate's renewal if its context is
// canceled, or if the certificate is also from the wrong CA.
func TestPeerTLS_DoesNotWaitInVain(t *testing.T) {
	o := testOptions(t, testutil.MemoryDir(t))
	o.PeerTLS = issueCert(testcert.New(t, "peers"), validFor(-time.Hour, -time.Minute))
	_, err := openNode(canceledContext(), o)
	wantError(t, "canceled context", err, context.Canceled)

	o.PeerTLS.CA = testcert.New(t, "others").File
	wantError(t, "wrong CA", openError(t, o), ErrOptions)
}
