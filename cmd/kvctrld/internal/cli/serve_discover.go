package cli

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
	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/settings"
	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
)

// discover implements cluster.Options.Discover: it returns the identity of the replica at a REST URL. It is safe for
// concurrent use.
func (c replicaConfig) discover(ctx context.Context, url string) (cluster.Identity, error) {
	client, err := c.client()
	if err != nil {
		return cluster.Identity{}, err
	}
	defer client.http.CloseIdleConnections()
	s := client.probe(ctx, url)
	if s.err == nil && s.NodeID == "" {
		s.err = errors.New("the replica is still opening its log and has no node ID yet")
	}
	if s.err != nil && asResponseError(s.err).status == http.StatusUnauthorized {
		return cluster.Identity{}, fmt.Errorf("%s: %w", url, cluster.ErrNeedsToken)
	}
	if s.err != nil {
		err := fmt.Errorf("%s: %w", url, s.err)
		if advice := tlsAdvice(s.err, "--join", "--join-ca", "--tls-cert and --tls-key"); advice != "" {
			err = fmt.Errorf("%w. %s", err, advice)
		} else if isNotHTTP(s.err) { // The cause varies between attempts, so each would be logged.
			err = fmt.Errorf("%s: no HTTP response; check that the replica is running, and note that --join takes "+
				"REST URLs, usually with port 9000 or 9300, not Raft addresses", url)
		}
		return cluster.Identity{}, err
	}
	return cluster.Identity{NodeID: s.NodeID, PeerAddr: s.PeerAddr, URL: s.URL, ClusterID: s.ClusterID}, nil
}

// isNotHTTP reports whether a server accepted the connection, and then closed it or spoke another protocol.
func isNotHTTP(err error) bool {
	return errors.Is(err, errNoResponse) && !errors.Is(err, errTimeout) && !errors.Is(err, context.DeadlineExceeded) &&
		!errors.Is(err, context.Canceled) && !strings.Contains(err.Error(), "tls:")
}

// client returns the REST client with which this replica calls other replicas. The client presents this replica's own
// certificate and token, and trusts --join-ca, --tls-ca and the system CAs. The files are read on every call, because
// they can be rotated.
func (c replicaConfig) client() (*restClient, error) {
	tlsConfig, err := tlsFiles{certFile: c.TLSCert, keyFile: c.TLSKey}.loadConfig()
	if err != nil {
		return nil, err
	}
	for _, file := range []string{c.TLSCA, c.JoinCA} {
		if file == "" {
			continue
		}
		if tlsConfig.RootCAs == nil {
			if tlsConfig.RootCAs, err = x509.SystemCertPool(); err != nil {
				return nil, fmt.Errorf("cannot load the system CAs: %w", err)
			}
		}
		if err := addCAFile(tlsConfig.RootCAs, file); err != nil {
			return nil, err
		}
	}
	token, err := ownToken(c.TokenFile, c.Coordinator.Keys...)
	transport := &http.Transport{TLSClientConfig: tlsConfig} // Traffic within the cluster ignores HTTP_PROXY.
	return &restClient{http: &http.Client{Transport: transport}, token: token, idleTimeout: 3 * time.Second}, err
}

// replicaHTTPClient implements app.Config.ReplicaClient.
func (c replicaConfig) replicaHTTPClient() (*http.Client, error) {
	client, err := c.client()
	if err != nil {
		return nil, err
	}
	return client.http, nil
}

// newAlive returns the alive command, the liveness check for containers. It succeeds without a leader: such a replica
// still serves lookups, and must not be restarted.
func newAlive() *cobra.Command {
	var timeout time.Duration
	cmd := &cobra.Command{
		Use:   "alive [URL]",
		Short: "liveness check: exit with code 0 if the local replica responds, even without a leader",
		RunE: func(cmd *cobra.Command, args []string) error {
			var own tlsFiles // A replica with --tls-ca requires a client certificate.
			if len(args) == 0 {
				// In a container, this is the replica, or a small init that has the replica's command line at its end.
				first, _ := os.ReadFile("/proc/1/cmdline")
				c, err := configOf(strings.Split(strings.TrimRight(string(first), "\x00"), "\x00"))
				if err != nil {
					return configError(err)
				}
				own = tlsFiles{certFile: c.TLSCert, keyFile: c.TLSKey}
				args = []string{c.ownURL() + "/healthz"}
			}
			tlsConfig, err := own.loadConfig()
			if err != nil {
				return configError(err)
			}
			// The certificate is for the name that others use, and nothing secret is sent.
			tlsConfig.InsecureSkipVerify = true
			c := restClient{http: &http.Client{Transport: &http.Transport{TLSClientConfig: tlsConfig}},
				idleTimeout: cmp.Or(timeout, math.MaxInt64)}
			if _, err = c.send(cmd.Context(), args[0], restRequest{method: http.MethodGet}); err != nil {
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
func configOf(commandLine []string) (replicaConfig, error) {
	line := settings.Serve
	var args []string
	for _, l := range []settings.Command{settings.Serve, settings.Coordinator} {
		if i := slices.Index(commandLine, l.Name); i > 0 && filepath.Base(commandLine[i-1]) == "kvctrld" {
			line = l
			args = commandLine[i+1:]
		}
	}
	c, err := line.Parse(args, os.Environ())
	return replicaConfig(c), err
}

// ownURL returns the REST address at which a replica reaches itself.
func (c replicaConfig) ownURL() string {
	addr := c.Coordinator.Addr
	if c.Controller {
		addr = net.JoinHostPort(c.Host, strconv.Itoa(c.Port))
	}
	return c.URLOf(addr, "localhost")
}

// ownToken returns the credential that this process sends to replicas: the content of file if that is set, and
// otherwise the first of KVCTRL_TOKEN, keys and LMCACHE_API_KEY that is not empty.
func ownToken(file string, keys ...string) (string, error) {
	if file == "" {
		variable := func(name string) []string { return []string{strings.TrimSpace(os.Getenv(name))} }
		return cmp.Or(slices.Concat(variable("KVCTRL_TOKEN"), keys, variable("LMCACHE_API_KEY"))...), nil
	}
	token, err := values.ReadSecret(file)
	if err != nil {
		return "", fmt.Errorf("token-file: %w", err)
	}
	return token, nil
}
