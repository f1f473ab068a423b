package main

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"math"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/cluster"
)

// discover is cluster.Options.Discover: it asks which replica answers at a REST address. Any goroutine may call it.
func (c config) discover(ctx context.Context, url string) (cluster.Identity, error) {
	client, err := c.client()
	if err != nil {
		return cluster.Identity{}, err
	}
	defer client.http.CloseIdleConnections()
	s := client.statusOf(ctx, url)
	if s.err == nil && s.NodeID == "" {
		s.err = errors.New("the replica is still opening its log and has no node ID yet")
	}
	if s.err != nil {
		err := fmt.Errorf("%s: %w", url, s.err)
		if advice := tlsAdvice(s.err, "--join", "--join-ca", "--tls-cert and --tls-key"); advice != "" {
			err = fmt.Errorf("%w. %s", err, advice)
		}
		return cluster.Identity{}, err
	}
	return cluster.Identity{NodeID: s.NodeID, PeerAddr: s.PeerAddr, URL: s.URL, ClusterID: s.ClusterID}, nil
}

// client returns what asks other replicas. It presents this replica's own certificate and token, and accepts
// certificates that are signed by join-ca, tls-ca or a CA of the system. The files are read each time, because they
// are replaced.
func (c config) client() (*client, error) {
	security, err := tlsFiles{cert: c.TLSCert, key: c.TLSKey}.config()
	if err != nil {
		return nil, err
	}
	for _, file := range []string{c.TLSCA, c.JoinCA} {
		if file == "" {
			continue
		}
		if security.RootCAs == nil {
			if security.RootCAs, err = x509.SystemCertPool(); err != nil {
				return nil, fmt.Errorf("cannot load the system CAs: %w", err)
			}
		}
		if err := addAuthority(security.RootCAs, file); err != nil {
			return nil, err
		}
	}
	key, err := ownToken(c.TokenFile, c.Coordinator.Keys...) // the others may ask for one, although this one does not
	inside := &http.Transport{TLSClientConfig: security}     // without HTTP_PROXY, which is for the world outside
	return &client{http: &http.Client{Transport: inside}, key: key, patience: 3 * time.Second}, err
}

// replicaHTTPClient implements app.Config.ReplicaClient.
func (c config) replicaHTTPClient() (*http.Client, error) {
	client, err := c.client()
	if err != nil {
		return nil, err
	}
	return client.http, nil
}

// newAlive is the health check of containers. Whoever restarts unhealthy ones must not
// restart a replica for lack of a leader: it still answers lookups.
func newAlive() *cobra.Command {
	var timeout time.Duration
	cmd := &cobra.Command{
		Use:   "alive [URL]",
		Short: "liveness check: exit with code 0 if the local replica responds, even without a leader",
		RunE: func(cmd *cobra.Command, args []string) error {
			var own tlsFiles // replicas with a tls-ca ask for it
			if len(args) == 0 {
				// In a container, this is the replica, or a small init that has the replica's command line at its end.
				first, _ := os.ReadFile("/proc/1/cmdline")
				c, err := configOf(strings.Split(strings.TrimRight(string(first), "\x00"), "\x00"))
				if err != nil {
					return configError(err)
				}
				own, args = tlsFiles{cert: c.TLSCert, key: c.TLSKey}, []string{c.ownURL() + "/healthz"}
			}
			security, err := own.config()
			if err != nil {
				return configError(err)
			}
			// The certificate is for the name that others use, and nothing secret is sent.
			security.InsecureSkipVerify = true
			c := client{http: &http.Client{Transport: &http.Transport{TLSClientConfig: security}},
				patience: cmp.Or(timeout, math.MaxInt64)}
			if _, err = c.send(cmd.Context(), args[0], request{method: http.MethodGet}); err != nil {
				return fmt.Errorf("%s: %w", args[0], err)
			}
			return nil
		},
	}
	cmd.Flags().DurationVar(&timeout, "timeout", 3*time.Second, "request timeout")
	return cmd
}

// configOf returns the configuration of a replica that was started with a command line, in
// this environment.
func configOf(commandLine []string) (config, error) {
	line, args := serveCommand, []string(nil)
	for _, l := range []serverCommand{serveCommand, coordinatorCommand} {
		if i := slices.Index(commandLine, l.name); i > 0 && filepath.Base(commandLine[i-1]) == "kvctrld" {
			line, args = l, commandLine[i+1:]
		}
	}
	return line.parse(args, os.Environ())
}

// ownURL returns the REST address at which a replica reaches itself.
func (c config) ownURL() string {
	addr := c.Coordinator.Addr
	if c.Controller {
		addr = net.JoinHostPort(c.Host, strconv.Itoa(c.Port))
	}
	return c.URLOf(addr, "localhost")
}

// ownToken returns the token to show: that in a file, or else the one in the environment or an API key.
func ownToken(file string, keys ...string) (string, error) {
	if file == "" {
		variable := func(name string) []string { return []string{strings.TrimSpace(os.Getenv(name))} }
		return cmp.Or(slices.Concat(variable("KVCTRL_TOKEN"), keys, variable("LMCACHE_API_KEY"))...), nil
	}
	token, err := secretIn(file)
	if err != nil {
		return "", fmt.Errorf("token-file: %w", err)
	}
	return token, nil
}

// secretIn reads a file with one line.
func secretIn(file string) (string, error) {
	text, err := readInput("@"+file, nil, 4096)
	secret := strings.TrimSpace(text)
	if err == nil && (secret == "" || strings.ContainsAny(secret, "\r\n")) {
		err = errors.New("want a single line with the token or key")
	}
	if err != nil {
		return "", fmt.Errorf("%s: %w", file, err)
	}
	return secret, nil
}
