package settings

import (
	"net"
	"strings"
	"testing"
)

// startup is the input of a server command. KEY in args stands for a file with an API key.
type startup struct{ args, environ, yaml string }

func (s startup) parse(t *testing.T, sc Command) (Config, error) {
	t.Helper()
	args := strings.Fields(strings.ReplaceAll(s.args, "KEY", tempFile(t, "secret\n")))
	if s.yaml != "" {
		args = append(args, "--config", tempFile(t, s.yaml))
	}
	return sc.Parse(args, strings.Fields(s.environ))
}

const (
	withPeerTLS   = " --peer-tls-cert=c --peer-tls-key=k --peer-tls-ca=ca"
	withMutualTLS = " --tls-cert=c --tls-key=k --tls-ca=ca"
)

func TestHost_FollowsThePeerAddressWithoutAuthentication(t *testing.T) {
	for _, tt := range []struct {
		startup
		want       string
		isPeerHost bool
	}{
		{startup{}, "127.0.0.1", true},
		{startup{args: "--peer-addr=10.0.0.1:9400"}, "10.0.0.1", true},
		{startup{args: "--peer-addr=[fd00::1]:9400"}, "fd00::1", true},
		{startup{args: "--peer-addr=kv-1:9400"}, "kv-1", true},
		{startup{args: "--tls-cert=c --tls-key=k"}, "127.0.0.1", true},
		{startup{args: "--host="}, "127.0.0.1", true},
		{startup{args: "--peer-addr=0.0.0.0:9400"}, "0.0.0.0", false},
		{startup{args: "--peer-addr=:9400"}, "0.0.0.0", false},

		{startup{args: "--host=0.0.0.0"}, "0.0.0.0", false},
		{startup{environ: "KVCTRL_HOST=*"}, "0.0.0.0", false},
		{startup{args: "--auth-file=a"}, "0.0.0.0", false},
		{startup{args: "--api-key-file=KEY"}, "0.0.0.0", false},
		{startup{args: withMutualTLS}, "0.0.0.0", false},
		{startup{args: "--auth-file=a", yaml: "host: 10.0.0.1", environ: "KVCTRL_HOST="}, "10.0.0.1", false},
	} {
		for _, sc := range []Command{Serve, Coordinator} {
			in := tt.startup
			if sc.servesEngines {
				in.args += " --coordinator-port=9300"
			}
			c, err := in.parse(t, sc)
			if err != nil || c.Host != tt.want || c.Coordinator.Addr != net.JoinHostPort(tt.want, "9300") ||
				c.HostIsPeerHost != tt.isPeerHost {
				t.Errorf("%s %+v: got host %q (of the peer address: %t), MP servers at %q and error %v",
					sc.Name, tt, c.Host, c.HostIsPeerHost, c.Coordinator.Addr, err)
			}
		}
	}
	// A controller ignores this variable, so it must not open the ports.
	if c := mustLoad(t, sources{env: []string{"LMCACHE_API_KEY=k"}}); c.Host != "127.0.0.1" {
		t.Errorf("with an API key that is not checked: got host %q, want 127.0.0.1", c.Host)
	}
}

func TestAuthentication_NeverFailsOpen(t *testing.T) {
	const routable = " --peer-addr=10.0.0.1:9400"
	for _, tt := range []struct {
		sc Command
		startup
		wantError string // "" if the configuration is valid
	}{
		{Serve, startup{args: "--auth-file=a" + routable}, "--trust-peer-network"},
		{Serve, startup{args: "--auth-file=a --peer-addr=0.0.0.0:9400"}, "--trust-peer-network"},
		{Serve, startup{args: "--auth-file=a --peer-addr=:9400"}, "--trust-peer-network"},
		{Serve, startup{args: "--auth-file=a --peer-addr=kv-1:9400 --host=127.0.0.1"}, "--trust-peer-network"},
		{Serve, startup{args: withMutualTLS + routable}, "--trust-peer-network"},
		{Coordinator, startup{args: routable, environ: "LMCACHE_API_KEY=k"}, "--trust-peer-network"},
		{Serve, startup{args: "--auth-file=a --trust-peer-network" + routable}, ""},
		{Serve, startup{args: "--auth-file=a" + withPeerTLS + routable}, ""},
		{Serve, startup{args: "--auth-file=a --peer-addr=[::1]:9400"}, ""},
		{Serve, startup{args: "--auth-file=a --peer-addr=localhost:9400"}, ""},
		{Serve, startup{args: routable}, ""},

		{Serve, startup{args: "--token-file=t"}, "remove --token-file"},
		{Serve, startup{args: "--token-file=t" + withMutualTLS}, "remove --token-file"},
		{Serve, startup{args: "--join=localhost:9000", environ: "KVCTRL_TOKEN=t"}, "remove KVCTRL_TOKEN"},
		{Serve, startup{environ: "KVCTRL_TOKEN=t"}, ""}, // An operator's shell has it for the CLI.
		{Serve, startup{args: "--token-file=t --auth-file=a"}, ""},
		{Coordinator, startup{args: "--token-file=t --api-key-file=KEY"}, ""},

		{Serve, startup{args: "--api-key-file=KEY"}, "set --auth-file"},
		{Serve, startup{args: "--api-key-file=KEY --auth-file=a"}, ""},
		{Serve, startup{args: "--api-key-file=KEY --in-process=false"}, ""},

		{Serve, startup{yaml: "auth-file:"}, ":1: auth-file is empty"},
		{Serve, startup{yaml: "auth-file: a", environ: "KVCTRL_AUTH_FILE="}, "KVCTRL_AUTH_FILE: auth-file is empty"},
		{Serve, startup{yaml: "auth-file: a", args: "--auth-file="}, "--auth-file is empty"},
		{Serve, startup{yaml: "auth-file:", environ: "LMCACHE_API_KEY=k"}, "auth-file is empty"},
		{Serve, startup{args: "--tls-cert=c --tls-key=k --tls-ca="}, "tls-ca is empty"},
		{Serve, startup{args: "--tls-cert= --tls-key= --tls-ca="}, ""},
		{Coordinator, startup{args: "--api-key-file="}, "api-key-file is empty"},
		{Coordinator, startup{environ: "LMCACHE_API_KEY="}, "LMCACHE_API_KEY is empty"},
		{Coordinator, startup{environ: "LMCACHE_HTTP_API_KEY_FILE="}, "LMCACHE_HTTP_API_KEY_FILE is empty"},

		{Serve, startup{args: "--config= --host=0.0.0.0"}, "--config is empty"},
		{Coordinator, startup{args: routable, environ: "KVCTRL_CONFIG="}, "KVCTRL_CONFIG is empty"},
		{Serve, startup{args: "--config= --auth-file=a"}, ""},
		{Serve, startup{args: routable, environ: "KVCTRL_CONFIG=", yaml: "port: 1"}, ""},
		{Serve, startup{yaml: "\n"}, "has no settings"},
		{Serve, startup{yaml: "---\n# nothing was rendered\n"}, "has no settings"},
		{Serve, startup{yaml: "port: 1\n---\nauth-file: a"}, "line 2: found a second YAML document"},
	} {
		_, err := tt.parse(t, tt.sc)
		if (err == nil) != (tt.wantError == "") || err != nil && !strings.Contains(err.Error(), tt.wantError) {
			t.Errorf("%s %+v: got error %v, want %q", tt.sc.Name, tt.startup, err, tt.wantError)
		}
	}
}
