package setup

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"regexp"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/settings"
	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
)

// cluster is the content of cluster.yaml.
type cluster struct {
	Kubernetes string            `yaml:"kubernetes,omitempty"` // NAMESPACE or NAMESPACE/NAME
	Planes     []string          `yaml:"planes,omitempty"`     // see planes.go
	Replicas   map[string]string `yaml:"replicas,omitempty"`   // addresses by name
	Agents     map[string]string `yaml:"agents,omitempty"`     // addresses by name
	Clients    map[string]string `yaml:"clients,omitempty"`    // roles by name
	SANs       []string          `yaml:"tls-sans,omitempty"`   // additional names in all certificates
	Settings   settingMap        `yaml:"settings,omitempty"`   // of all replicas

	source []byte // the text of the file
	loaded []byte // the encoding of what the file held, which tells what the run has changed

	// Set by validate.
	config     settings.Config // of the first replica
	sharedHost string          // the load balancer or DNS name in front of the replicas, if any
	hasProxy   bool            // whether to write HAProxy's files

	ipv4Names []string // the replicas' host names that HAProxy must resolve to IPv4; set by chooseIPVersion
}

// apply changes the cluster as requested, and schedules the removal of the files of the names that go.
func (c *cluster) apply(t *tree, r Request) (err error) {
	c.Kubernetes = cmp.Or(r.Kubernetes, c.Kubernetes)
	c.SANs = append(c.SANs, r.SANs...)
	if len(r.Planes) > 0 {
		c.Planes = slices.Clone(r.Planes)
	}
	if err := errors.Join(
		assign(&c.Replicas, "--replica", "NAME=ADDRESS, such as n1=10.0.0.1", r.Replicas),
		assign(&c.Agents, "--agent", "NAME=ADDRESS, such as gpu-1=10.0.0.5", r.Agents),
		assign(&c.Clients, "--client", "NAME=ROLE, such as router=query", r.Clients),
	); err != nil {
		return err
	}
	var changes map[string]string
	pairs := splitSettings(r.Settings...)
	if err := assign(&changes, "--set", "SETTING=VALUE, such as l2-limit=500GiB", pairs); err != nil {
		return err
	}
	for _, key := range sortedKeys(changes) { // Resetting a misspelled name must not look like a success.
		if name := settingName(key); settings.Serve.FindOption(name) == nil && c.Settings[name] == "" {
			return settings.Serve.UnknownKeyError(name)
		}
	}
	if c.Settings, err = mergeSettings(c.Settings, changes); err != nil {
		return err
	}
	for _, name := range r.Remove {
		if slices.ContainsFunc(slices.Concat(r.Replicas, r.Agents, r.Clients),
			func(pair string) bool { return strings.HasPrefix(pair, name+"=") }) {
			return fmt.Errorf("%s is both added and removed; do this in two runs", name)
		}
		if err := c.remove(t, name); err != nil {
			return err
		}
	}
	return nil
}

// otherReplicas returns the replicas that a request neither names nor removes.
func (c *cluster) otherReplicas(r Request) []string {
	mentioned := slices.Clone(r.Remove)
	for _, pair := range r.Replicas {
		name, _, _ := strings.Cut(pair, "=")
		mentioned = append(mentioned, strings.TrimSpace(name))
	}
	return slices.DeleteFunc(sortedKeys(c.Replicas), func(name string) bool { return slices.Contains(mentioned, name) })
}

// assign adds the KEY=VALUE pairs of a flag to a map.
func assign(to *map[string]string, flag, want string, pairs []string) error {
	given := map[string]string{}
	for _, pair := range pairs {
		key, value, found := strings.Cut(pair, "=")
		key, value = strings.TrimSpace(key), strings.TrimSpace(value)
		if !found || key == "" {
			return fmt.Errorf("%s is %q, want %s", flag, pair, want)
		}
		if first, repeated := given[key]; repeated && first != value {
			return fmt.Errorf("%s gives %s twice, as %q and %q", flag, key, first, value)
		}
		given[key] = value
	}
	if *to == nil {
		*to = map[string]string{}
	}
	maps.Copy(*to, given)
	return nil
}

func (c *cluster) remove(t *tree, name string) error {
	if _, ok := c.Replicas[name]; ok {
		delete(c.Replicas, name)
		for _, file := range replicaFiles {
			t.remove(replicaDir(name) + file)
		}
		t.remove(replicaDir(name), name)
	} else if _, ok := c.Clients[name]; ok {
		delete(c.Clients, name)
		t.remove(name+"/token", name+"/env", name+"/ca.crt", name)
	} else if _, ok := c.Agents[name]; ok {
		delete(c.Agents, name)
	} else if i := slices.Index(c.SANs, strings.ToLower(name)); i >= 0 {
		c.SANs = slices.Delete(c.SANs, i, i+1)
		return nil
	} else {
		return fmt.Errorf("--remove: the cluster has no replica, agent, client or TLS SAN named %q", name)
	}
	return validateName(name) // A name in an edited file could be a path.
}

var (
	namePattern  = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$`) // as for a node ID
	labelPattern = regexp.MustCompile(`^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$`)

	// reservedNames are those of the other directories, and that of the replicas' token.
	reservedNames = []string{agentTarget, prometheusTarget, kubernetesTarget, "private", clusterFile, replicaToken}
	roles         = []string{"query", "read", "operate", "admin"}
)

// validate checks the cluster, and brings its addresses into their canonical form.
func (c *cluster) validate() (warnings []string, err error) {
	errs := []error{validateAddresses("replica", c.Replicas), validateAddresses("agent", c.Agents), c.validateSANs(),
		c.validatePlanes()}
	taken := map[string]bool{}
	for _, name := range slices.Concat(sortedKeys(c.Replicas), sortedKeys(c.Agents), sortedKeys(c.Clients)) {
		errs = append(errs, validateName(name))
		if taken[strings.ToLower(name)] {
			errs = append(errs, fmt.Errorf("the name %s is used twice", name))
		}
		taken[strings.ToLower(name)] = true
	}
	for _, name := range sortedKeys(c.Clients) {
		if role := c.Clients[name]; !slices.Contains(roles, role) {
			errs = append(errs, fmt.Errorf("the role of %s is %q, want query, read, operate or admin", name, role))
		}
	}
	if c.Kubernetes != "" {
		return nil, errors.Join(append(errs, c.validateRelease())...)
	}
	if len(c.Replicas) == 0 {
		errs = append(errs, errors.New("the cluster has no replicas; "+
			"name them with --replica n1=10.0.0.1,n2=10.0.0.2,n3=10.0.0.3, or use --kubernetes"))
	}
	if err := errors.Join(errs...); err != nil {
		return nil, err
	}
	if warnings, err = c.validateSettings(); err != nil {
		return nil, err
	}
	warnings = append(warnings, c.resolveSharedHost()...)
	if len(c.Replicas) == 2 {
		warnings = append(warnings, "two replicas tolerate no failure; add a third")
	}
	replicaAddresses := slices.Collect(maps.Values(c.Replicas))
	for _, name := range sortedKeys(c.Agents) {
		if slices.Contains(replicaAddresses, c.Agents[name]) {
			warnings = append(warnings, fmt.Sprintf("%s also runs a replica, which needs port 9300; set "+
				"KVCTRL_LISTEN=127.0.0.1:9301 in its /etc/default/kvctrld-agent, and give its MP server that address",
				name))
		}
	}
	return warnings, nil
}

func (c *cluster) validateSANs() error {
	var hosts []string
	for _, text := range c.SANs {
		host, err := parseAddress(strings.TrimSpace(text))
		if err != nil {
			return fmt.Errorf("a TLS SAN is %w", err)
		}
		if !slices.Contains(hosts, host) {
			hosts = append(hosts, host)
		}
	}
	c.SANs = hosts
	return nil
}

func validateName(name string) error {
	if !namePattern.MatchString(name) {
		return fmt.Errorf("the name %q is invalid, want up to 64 letters, digits, dots, dashes and underscores", name)
	}
	if slices.Contains(reservedNames, strings.ToLower(name)) {
		return fmt.Errorf("the name %s is reserved; choose another", name)
	}
	return nil
}

func validateAddresses(kind string, addresses map[string]string) error {
	var errs []error
	owners := map[string]string{}
	for _, name := range sortedKeys(addresses) {
		address, err := parseAddress(addresses[name])
		if err != nil {
			errs = append(errs, fmt.Errorf("the address of %s %s is %w", kind, name, err))
			continue
		}
		if owner, taken := owners[address]; taken {
			errs = append(errs, fmt.Errorf("the %ss %s and %s have the same address, %s", kind, owner, name, address))
		}
		addresses[name] = address
		owners[address] = name
	}
	return errors.Join(errs...)
}

// parseAddress parses an IP address or host name that other machines can connect to, and that a certificate can name.
func parseAddress(text string) (string, error) {
	host, err := values.ParseHost(text)
	if err != nil {
		return "", err
	}
	if ip, err := netip.ParseAddr(host); err == nil {
		ip = ip.Unmap()
		if ip.IsUnspecified() || ip.IsMulticast() || ip.Zone() != "" {
			return "", fmt.Errorf("%q, want an address at which the other machines reach it", text)
		}
		return ip.String(), nil
	}
	host = strings.ToLower(strings.TrimSuffix(host, "."))
	labels := strings.Split(host, ".")
	isMistypedIP := strings.Trim(labels[len(labels)-1], "0123456789") == ""
	isInvalidLabel := func(label string) bool { return !labelPattern.MatchString(label) }
	const maxHostNameLength = 253
	if isMistypedIP || len(host) > maxHostNameLength || slices.ContainsFunc(labels, isInvalidLabel) {
		return "", fmt.Errorf("%q, want a host name or IP address, such as 10.0.0.1", text)
	}
	return host, nil
}

// release returns the namespace and the name of the chart's StatefulSet and Service.
func (c *cluster) release() (namespace, name string) {
	namespace, name, found := strings.Cut(c.Kubernetes, "/")
	if !found {
		name = "kvctrl"
	}
	return namespace, name
}

func (c *cluster) validateRelease() error {
	if namespace, name := c.release(); !labelPattern.MatchString(namespace) || !labelPattern.MatchString(name) {
		return fmt.Errorf("--kubernetes is %q, want NAMESPACE or NAMESPACE/NAME, such as llm/kvctrl", c.Kubernetes)
	}
	if len(c.Replicas)+len(c.Agents)+len(c.Settings) > 0 {
		return errors.New("a cluster on Kubernetes takes no --replica, --agent or --set; use the chart's values")
	}
	return nil
}

func sortedKeys(m map[string]string) []string { return slices.Sorted(maps.Keys(m)) }
