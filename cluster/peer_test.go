package cluster

import (
	"bytes"
	"context"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
	"github.com/kvctrl/kvctrl/internal/testutil/testcert"
)

// barePort is a peer port without a node, with what it answers.
func barePort(t testing.TB, id, cluster string, net Network, addr string, answers ...func(*peer.Port)) *peer.Port {
	t.Helper()
	p, err := peer.Listen(context.Background(), peer.Config{Network: net, Listen: addr, Log: hclog.NewNullLogger()})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = p.Close() })
	for _, f := range answers {
		f(p)
	}
	p.Start(peer.Hooks{
		Cluster: peer.NewCluster(id, cluster, nil), Connected: func(string) {}, Lost: func(string) {},
		Address: func(s raft.Server) string { return string(s.Address) },
	})
	return p
}

func mustMarshal(v any) []byte {
	b, err := json.Marshal(v)
	if err != nil {
		panic(err)
	}
	return b
}

// Times and files of internal/members that tests wait for or look at.
const (
	foundingFile  = "founding"
	formTick      = time.Second
	joinListEvery = 30 * time.Second
	promoteLag    = 250
	promoteAfter  = 3 * time.Second
)

func TestNode_Identity(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startCluster(t, 2, nil)
		c.mustLead()
		got, err := c.nodes[0].membership.Describe(context.Background(), peer.Target{ID: "n2", Addr: "peer2:9400"})
		want := Identity{NodeID: "n2", PeerAddr: "peer2:9400", URL: "http://n2:9000", ClusterID: "in-memory"}
		if err != nil || got.Identity != want || c.nodes[1].Identity() != want {
			t.Errorf("identity %+v, %v, want %+v", got.Identity, err, want)
		}
		c.stop()
	})
}

// leaf makes a certificate for 127.0.0.1, changed by tune.
func leaf(ca *testcert.CA, tune ...func(*x509.Certificate)) PeerTLS {
	cert, key := ca.Leaf(tune...)
	return PeerTLS{Cert: cert, Key: key, CA: ca.File}
}

// A cluster forms over mutual TLS and does all that it does without.
func TestPeerTLS_Cluster(t *testing.T) {
	ca := testcert.New(t, "peers")
	c := openCluster(t, 3, func(i int, o *Options) {
		// A certificate without usages is good for any.
		o.PeerTLS = leaf(ca, func(c *x509.Certificate) {
			if i == 2 {
				c.ExtKeyUsage = nil
			}
		})
	})
	leader, others := c.leader()
	for i, n := range c.nodes {
		if _, err := n.Submit(ctxFor(t, patience), batch(byte(i+1), 1, i)); err != nil {
			t.Errorf("%s: %v", n.id, err)
		}
		if _, err := n.Read(ctxFor(t, patience), Read{Consistency: Linearizable}); err != nil {
			t.Errorf("%s: %v", n.id, err)
		}
		await(t, "ready", n.Ready)
	}
	// Without a certificate nothing is heard of, or told to, the cluster.
	plain := barePort(t, "n9", "real", peer.TCP{}, "127.0.0.1:0")
	if _, err := plain.Call(ctxFor(t, patience), peer.Target{Addr: leader.PeerAddr()}, "/",
		nil); !errors.Is(err, ErrUnreachable) {
		t.Errorf("a connection without TLS was let in: %v", err)
	}
	if leader.Counters().PeerConnectionsRefused == 0 {
		t.Error("it was not counted")
	}
	// On a busy machine, a transfer can take longer than Raft allows.
	await(t, "the transfer", func() error {
		current, _ := c.leader()
		return current.Transfer(ctxFor(t, patience), others[0].id)
	})
	c.leader()
	for _, n := range c.nodes {
		mustClose(t, n)
	}
}

// Faults of the files are found at the start, in words.
func TestPeerTLS_Files(t *testing.T) {
	ca, other := testcert.New(t, "peers"), testcert.New(t, "others")
	good := leaf(ca)
	empty := filepath.Join(t.TempDir(), "empty")
	if err := os.WriteFile(empty, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		name  string
		files PeerTLS
		words string
	}{
		{"half of them", PeerTLS{Cert: good.Cert, Key: good.Key}, "all three or none"},
		{"no such file", PeerTLS{Cert: good.Cert, Key: good.Key, CA: empty + "-not"}, "no such file"},
		{"no CA in it", PeerTLS{Cert: good.Cert, Key: good.Key, CA: empty}, "no PEM certificate"},
		{"no certificate in it", PeerTLS{Cert: empty, Key: good.Key, CA: good.CA}, "certificate"},
		{"another key", PeerTLS{Cert: good.Cert, Key: leaf(ca).Key, CA: good.CA}, "does not match"},
		{"another CA", PeerTLS{Cert: good.Cert, Key: good.Key, CA: leaf(other).CA}, "rejected by the other replicas"},
		{"for clients only", leaf(ca, func(c *x509.Certificate) {
			c.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
		}), "serverAuth and clientAuth"},
	} {
		o := testOptions(t, t.TempDir())
		o.PeerTLS = c.files
		_, err := Open(context.Background(), o)
		if !errors.Is(err, ErrOptions) || !strings.Contains(err.Error(), c.words) {
			t.Errorf("%s: %v, want ErrOptions and %q", c.name, err, c.words)
		}
	}
}

// A certificate outside its dates does not end the start: the replica says what it waits for, and goes on with better
// files, of which the first may be there alone for a while, or when the clock is right.
func TestPeerTLS_Dates(t *testing.T) {
	ca := testcert.New(t, "peers")
	for name, dates := range map[string]func(*x509.Certificate){
		"expired": func(c *x509.Certificate) { c.NotAfter = time.Now().Add(-time.Minute) },
		"long ago": func(c *x509.Certificate) {
			c.NotBefore, c.NotAfter = c.NotBefore.AddDate(-2, 0, 0), c.NotAfter.AddDate(-1, 0, 0)
		},
		"not yet valid": func(c *x509.Certificate) {
			c.NotBefore = time.Now().Add(time.Hour)
			c.NotAfter = c.NotBefore.Add(time.Hour)
		},
		"soon": func(c *x509.Certificate) { c.NotBefore = time.Now().Add(5 * time.Second) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var log bytes.Buffer
			o := testOptions(t, t.TempDir())
			o.PeerTLS, o.Logger = leaf(ca, dates), hclog.New(&hclog.LoggerOptions{Output: &log})
			n, started := New(), make(chan error, 1)
			go func() { started <- n.Start(t.Context(), o) }()
			if name != "soon" { // on a busy machine, the clock is right before anybody looks
				await(t, "waits", func() error {
					err := n.Ready()
					if !errors.Is(err, ErrStarting) ||
						!strings.Contains(err.Error(), "has expired or is not yet valid") {
						return fmt.Errorf("%w", err)
					}
					return nil
				})
				better := leaf(ca)
				for _, f := range [][2]string{{better.Cert, o.PeerTLS.Cert}, {better.Key, o.PeerTLS.Key}} {
					select {
					case err := <-started:
						t.Fatalf("it did not wait: %v", err)
					case <-time.After(1100 * time.Millisecond): // it looks every second
					}
					if err := os.Rename(f[0], f[1]); err != nil {
						t.Fatal(err)
					}
				}
			}
			if err := <-started; err != nil {
				t.Fatal(err)
			}
			await(t, "ready", n.Ready)
			mustClose(t, n)
			said := log.String()
			if name != "soon" &&
				(!strings.Contains(said, "waiting for a valid peer certificate") ||
					!strings.Contains(said, o.PeerTLS.Cert)) {
				t.Errorf("the log does not say why it waited:\n%s", said)
			}
		})
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	o := testOptions(t, t.TempDir())
	o.PeerTLS = leaf(ca, func(c *x509.Certificate) { c.NotAfter = time.Now().Add(-time.Minute) })
	if _, err := Open(ctx, o); !errors.Is(err, context.Canceled) {
		t.Errorf("told to stop: %v", err)
	}
	o.PeerTLS = leaf(testcert.New(t, "others"), func(c *x509.Certificate) { c.NotAfter = time.Now().Add(-time.Minute) })
	o.PeerTLS.CA = ca.File
	if _, err := Open(t.Context(), o); !errors.Is(err, ErrOptions) {
		t.Errorf("expired and of another CA: %v", err)
	}
}
