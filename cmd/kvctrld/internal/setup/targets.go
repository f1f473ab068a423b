package setup

import (
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net"
	"os"
	"path"
	"strconv"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
)

// This file derives the directories of the machines and clients. The paths in them are those of the systemd units in
// deploy/.

const (
	agentTarget      = "agent"
	prometheusTarget = "prometheus"
	kubernetesTarget = "kubernetes"

	agentDir    = agentTarget + "/kvctrl-agent/"
	secretsFile = kubernetesTarget + "/secrets.yaml"

	replicaToken  = "replica" // the name of the token that all replicas share
	apiKeyFile    = "private/api.key"
	engineKeyFile = "private/engine.key"

	restPort         = 9000
	coordinatorPort  = 9300
	peerPort         = 9400
	agentMetricsPort = 9310

	generatedHeader = "# Written by kvctrld init, which overwrites any changes.\n"
)

// replicaFiles are the files in a replica's directory.
var replicaFiles = []string{"replica.env", "replica.crt", "replica.key", "ca.crt", "tokens.yaml", "replica.token",
	"api.key"}

func replicaDir(name string) string { return name + "/kvctrl/" }

func tokenFile(name string) string { return "private/" + name + ".token" }

// writer schedules the files of all targets.
type writer struct {
	tree    *tree
	cluster *cluster
	ca      *authority
	renew   bool
	now     time.Time

	// Set by loadSecrets.
	apiKey    string
	engineKey string            // for engines to present to their MP servers; the replicas do not accept it
	tokens    map[string]string // by name
	authFile  []byte

	hasRenewed bool // whether a certificate was replaced only because of its age
}

// loadSecrets reads the keys and the tokens, and creates the tokens that are missing. It deletes those of former
// clients, so that a name that is used again gets a new token.
func (w *writer) loadSecrets(isNew bool) (err error) {
	if w.apiKey, err = w.secret(apiKeyFile, isNew); err != nil {
		return err
	}
	// Before 0.8, init wrote no key for engines.
	if w.engineKey, err = w.secret(engineKeyFile, true); err != nil {
		return err
	}
	roles := map[string]string{replicaToken: "read"}
	maps.Copy(roles, w.cluster.Clients)
	w.tokens = map[string]string{}
	w.authFile = []byte(generatedHeader + "tokens:\n")
	for _, name := range sortedKeys(roles) {
		if w.tokens[name], err = w.secret(tokenFile(name), true); err != nil {
			return err
		}
		w.authFile = fmt.Appendf(w.authFile, "  - {name: %q, role: %s, sha256: \"%x\"}\n",
			name, roles[name], sha256.Sum256([]byte(w.tokens[name])))
	}
	stored, err := fs.Glob(os.DirFS(w.tree.dir), tokenFile("*"))
	for _, file := range stored {
		if _, inUse := roles[strings.TrimSuffix(path.Base(file), ".token")]; !inUse {
			w.tree.remove(file)
		}
	}
	return err
}

// secret returns the secret in a file. If the file is missing and mayCreate is true, it returns a new one.
func (w *writer) secret(name string, mayCreate bool) (string, error) {
	if _, err := w.tree.read(name); errors.Is(err, fs.ErrNotExist) && mayCreate {
		random := make([]byte, 32)
		rand.Read(random)
		secret := hex.EncodeToString(random)
		w.tree.put(name, []byte(secret+"\n"))
		return secret, nil
	}
	secret, err := values.ReadSecret(w.tree.path(name))
	if err != nil {
		return "", damaged(w.tree, name, err)
	}
	return secret, nil
}

// certificate returns the key pair that is stored under a name, after replacing it if necessary.
func (w *writer) certificate(name, subject string, hosts []string, usages ...x509.ExtKeyUsage) (keyPair, error) {
	pair, err := readKeyPair(w.tree, name)
	isKept := err == nil && !w.renew && w.ca.hasIssued(pair, hosts)
	if isKept && w.ca.isDueForRenewal(pair, w.now) {
		isKept = false
		w.hasRenewed = true
	}
	if !isKept {
		if pair, err = w.ca.issue(subject, hosts, usages, w.now); err != nil {
			return pair, err
		}
		pair.write(w.tree, name)
	}
	return pair, nil
}

// writeTargets schedules the files of all targets, and returns the targets.
func (w *writer) writeTargets() ([]Target, error) {
	var targets []Target
	c := w.cluster
	if c.Kubernetes != "" {
		if err := w.writeSecrets(); err != nil {
			return nil, err
		}
		targets = append(targets, Target{kubernetesTarget, "apply secrets.yaml with kubectl" + w.podRestarts()})
	} else {
		for _, name := range sortedKeys(c.Replicas) {
			if err := w.writeReplica(name); err != nil {
				return nil, err
			}
			use := "copy its contents to /etc on " + c.Replicas[name] + w.replicaRestart(name)
			targets = append(targets, Target{name, use})
		}
		if c.hasCoordinator() {
			w.writeAgent()
			use := "copy its contents to /etc on every node with an MP server" + w.nodeRestarts()
			targets = append(targets, Target{agentTarget, use})
		} else {
			w.removeAgent()
		}
		w.writePrometheus()
		targets = append(targets, Target{prometheusTarget, "add its scrape jobs and ca.crt to Prometheus"})
	}
	if c.hasProxy {
		if err := w.writeProxy(); err != nil {
			return nil, err
		}
		use := "copy its contents to /etc on every machine that runs HAProxy, and restart it"
		targets = append(targets, Target{proxyTarget, use})
	} else {
		w.removeProxy()
	}
	for _, name := range sortedKeys(c.Clients) {
		w.writeClient(name)
		use := "source its env file to use the CLI with the role " + c.Clients[name]
		if c.Clients[name] == "query" {
			use = "copy it to the router's machine"
			if c.config.InProcess && c.clientPort() != restPort {
				use += "; its env file has port 9300, so use 9000 for in-process engines"
			}
		}
		targets = append(targets, Target{name, use})
	}
	return targets, nil
}

func (w *writer) writeReplica(name string) error {
	c := w.cluster
	dir := replicaDir(name)
	if _, err := w.certificate(dir+"replica", name, c.certifiedHosts(c.Replicas[name]), replicaUsages...); err != nil {
		return err
	}
	env := c.replicaSettings(name)
	text := []byte(generatedHeader + "# /etc/default/kvctrld can override these settings on this machine.\n")
	for _, setting := range sortedKeys(env) {
		text = append(text, variable(variableName(setting), env[setting])...)
	}
	w.tree.put(dir+"replica.env", text)
	w.tree.put(dir+"ca.crt", w.ca.bundle)
	w.tree.put(dir+"tokens.yaml", w.authFile)
	w.tree.put(dir+"replica.token", []byte(w.tokens[replicaToken]+"\n"))
	if c.hasCoordinator() {
		w.tree.put(dir+"api.key", []byte(w.apiKey+"\n"))
	} else {
		w.tree.remove(dir + "api.key")
	}
	return nil
}

// writeAgent writes the directory that all GPU nodes share. It has no certificate, with which a node could act as a
// replica, and its API key has only the role operate.
func (w *writer) writeAgent() {
	const dir, etc = agentDir, "/etc/kvctrl-agent/"
	w.tree.put(dir+"agent.env", []byte(generatedHeader+
		"# /etc/default/kvctrld-agent can override these settings on this machine.\n"+
		variable("KVCTRL_COORDINATOR", w.cluster.urls(coordinatorPort))+
		variable("KVCTRL_CACERT", etc+"ca.crt")+
		variable("KVCTRL_API_KEY_FILE", etc+"api.key")))
	w.tree.put(dir+"ca.crt", w.ca.bundle)
	w.tree.put(dir+"api.key", []byte(w.apiKey+"\n"))
	w.tree.put(dir+"engine.key", []byte(w.engineKey+"\n"))
}

// removeAgent removes the directory of the GPU nodes, if an earlier run has written it.
func (w *writer) removeAgent() {
	w.tree.remove(agentDir+"agent.env", agentDir+"ca.crt", agentDir+"api.key", agentDir+"engine.key", agentDir,
		agentTarget)
}

func (w *writer) writeClient(name string) {
	port := w.cluster.clientPort()
	addr := w.cluster.urls(port)
	if w.cluster.Kubernetes != "" {
		addr = "https://" + hostPort("localhost", port) // through kubectl port-forward
	}
	w.tree.put(name+"/env", []byte(generatedHeader+`# Source this file in bash or zsh.
kvctrl_dir=$(CDPATH= cd -- "$(dirname -- "${BASH_SOURCE:-$0}")" && pwd)
export `+variable("KVCTRL_ADDR", addr)+`export KVCTRL_CACERT="$kvctrl_dir/ca.crt"
export KVCTRL_TOKEN="$(cat "$kvctrl_dir/token")"
unset kvctrl_dir
`))
	w.tree.put(name+"/ca.crt", w.ca.bundle)
	w.tree.put(name+"/token", []byte(w.tokens[name]+"\n"))
}

// writePrometheus writes the jobs of deploy/prometheus.yml for this cluster. /metrics needs no token.
func (w *writer) writePrometheus() {
	text := generatedHeader + `# Copy /usr/share/kvctrld/deploy/alerts.yml and ca.crt into the directory of this file.
global: {scrape_interval: 15s, evaluation_interval: 15s}
rule_files: [alerts.yml]
scrape_configs:
  - job_name: kvctrl
    scheme: https
    tls_config: {ca_file: ca.crt}
    static_configs:
` + staticConfig(w.cluster.Replicas, restPort)
	if w.cluster.hasCoordinator() {
		text += `  # Keeps only the metrics that are specific to this port. The others would duplicate the first job's.
  - job_name: kvctrl-coordinator
    scheme: https
    tls_config: {ca_file: ca.crt}
    static_configs:
` + staticConfig(w.cluster.Replicas, coordinatorPort) + `    metric_relabel_configs:
      - {source_labels: [__name__], regex: "(kvctrl_coordinator|kvctrl_http|lmcache_coordinator)_.*", action: keep}
`
	}
	if len(w.cluster.Agents) > 0 {
		text += "  - job_name: kvctrl-agent\n    static_configs:\n" + staticConfig(w.cluster.Agents, agentMetricsPort)
	}
	w.tree.put(prometheusTarget+"/prometheus.yml", []byte(text))
	w.tree.put(prometheusTarget+"/ca.crt", w.ca.bundle)
}

func staticConfig(machines map[string]string, port int) string {
	var text strings.Builder
	text.WriteString("      - labels: {kvctrl_cluster: default}\n        targets:\n")
	for _, name := range sortedKeys(machines) {
		fmt.Fprintf(&text, "          - %q # %s\n", hostPort(machines[name], port), name)
	}
	return text.String()
}

// writeSecrets writes the Secrets that the chart takes as auth.existingSecret and tls.existingSecret. With the
// coordinator, the agents and the engines each get one with only the credentials that they need.
func (w *writer) writeSecrets() error {
	namespace, name := w.cluster.release()
	service := name + "." + namespace
	pods := "*." + name + "-peers." + namespace
	hosts := w.cluster.certifiedHosts(name, service, service+".svc", service+".svc.cluster.local",
		pods+".svc", pods+".svc.cluster.local")
	pair, err := w.certificate("private/kubernetes", name, hosts, replicaUsages...)
	if err != nil {
		return err
	}
	secret := func(suffix string, data map[string]string) any {
		return map[string]any{"apiVersion": "v1", "kind": "Secret", "stringData": data,
			"metadata": map[string]string{"name": name + suffix, "namespace": namespace}}
	}
	bundle := string(w.ca.bundle)
	tokens := map[string]string{"tokens.yaml": string(w.authFile), "replica.token": w.tokens[replicaToken]}
	var forNodes []any
	if w.cluster.hasCoordinator() {
		tokens["api-key"] = w.apiKey
		forNodes = []any{secret("-agent", map[string]string{"ca.crt": bundle, "api-key": w.apiKey}),
			secret("-engine", map[string]string{"engine-key": w.engineKey})}
	}
	tls := map[string]string{"tls.crt": string(pair.cert), "tls.key": string(pair.key), "ca.crt": bundle}
	text, err := encodeYAML(append([]any{secret("-tokens", tokens), secret("-tls", tls)}, forNodes...)...)
	w.tree.put(secretsFile, append([]byte(generatedHeader), text...))
	return err
}

// urls returns the comma-separated URLs of the replicas at a REST port.
func (c *cluster) urls(port int) string {
	var urls []string
	for _, name := range sortedKeys(c.Replicas) {
		urls = append(urls, "https://"+hostPort(c.Replicas[name], port))
	}
	return strings.Join(urls, ",")
}

func hostPort(host string, port int) string { return net.JoinHostPort(host, strconv.Itoa(port)) }

// variable returns a line that means the same to systemd and to a shell. The value must have no single quote.
func variable(name, value string) string {
	if strings.ContainsAny(value, " \"\\$`#&;|<>()[]{}*?~!") {
		value = "'" + value + "'"
	}
	return name + "=" + value + "\n"
}
