package e2e

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"go.yaml.in/yaml/v3"
)

// TestKubernetes_FormsByNames checks that replicas with the settings of deploy/kubernetes/kvctrl.yaml form a cluster by
// their DNS names. It starts five replicas, of which --join lists three. Each has its own IP address, and a hosts file
// stands in for the cluster's DNS. As in Kubernetes, the names resolve only after the processes have started, and a
// recreated pod gets a new address.
func TestKubernetes_FormsByNames(t *testing.T) {
	t.Parallel()
	const pods = 5
	n := newNetwork(t)
	container := podContainer(t)
	hosts := filepath.Join(t.TempDir(), "hosts")
	hostLines := make([]string, pods)
	writeHosts := func() {
		// Overwrite the file in place, because a bind mount would not follow a rename.
		err := os.WriteFile(hosts, []byte("127.0.0.1 localhost\n"+strings.Join(hostLines, "\n")+"\n"), 0o644)
		if err != nil {
			t.Fatal(err)
		}
	}
	writeHosts()

	binary, dir := Binary(t), t.TempDir()
	address := make([]string, pods)
	running := make([]*process, pods)
	start := func(i int) {
		name := fmt.Sprintf("kvctrl-%d", i)
		namespace, host := n.add()
		address[i] = host
		hostLines[i] = host + " " + name + ".kvctrl-peers"
		env, args := container.expand(name)
		env = append(append(cleanEnv(), "HOSTS="+hosts), env...)
		// These override the manifest, because the last value of a variable wins.
		env = append(env, "KVCTRL_DATA_DIR="+filepath.Join(dir, name),
			"PATH="+filepath.Dir(binary)+":"+os.Getenv("PATH"))
		log := filepath.Join(dir, name+".log")
		// Run the replica in its own mount namespace, where the hosts file replaces /etc/hosts.
		p, err := launch("unshare", append([]string{"--mount", "sh", "-c",
			`mount --bind "$HOSTS" /etc/hosts && exec "$@"`, "sh"}, args...), env, log, namespace)
		if err != nil {
			t.Fatal(err)
		}
		running[i] = p
		t.Cleanup(func() {
			if err := p.killGroup(); err != nil {
				t.Error(err)
			}
			<-p.done
			if t.Failed() {
				text, _ := os.ReadFile(log)
				t.Logf("log of %s:\n%s", name, tail(string(text), 8<<10))
			}
		})
	}
	allHealthy := func() error {
		for i := range pods {
			if err := checkPodSeesCluster(address[i], pods); err != nil {
				return fmt.Errorf("kvctrl-%d: %w", i, err)
			}
		}
		return nil
	}

	for i := range pods {
		start(i)
	}
	Eventually(t, readyTimeout, "the first pod answers", func() error {
		_, err := podStatus(address[0])
		return err
	})
	writeHosts()
	Eventually(t, readyTimeout, "one cluster of all pods", allHealthy)

	// Recreate the first pod.
	if err := running[0].killGroup(); err != nil {
		t.Fatal(err)
	}
	<-running[0].done
	start(0)
	writeHosts()
	Eventually(t, readyTimeout, "the pod is back at another address", allHealthy)
}

// container is the part of a Kubernetes container spec that starts a replica.
type container struct {
	Command, Args []string
	Env           []struct{ Name, Value string }
}

// expand returns the environment and the command line of a pod. Like Kubernetes, it replaces each $(NAME) with the
// value of an earlier variable.
func (c container) expand(pod string) (env, args []string) {
	replacements := []string{"$(POD)", pod}
	env = []string{"POD=" + pod}
	for _, v := range c.Env {
		if v.Value == "" {
			continue
		}
		value := strings.NewReplacer(replacements...).Replace(v.Value)
		env = append(env, v.Name+"="+value)
		replacements = append(replacements, "$("+v.Name+")", value)
	}
	for _, arg := range slices.Concat(c.Command, c.Args) {
		args = append(args, strings.NewReplacer(replacements...).Replace(arg))
	}
	return env, args
}

// podContainer returns the only container of the manifest's StatefulSet.
func podContainer(t *testing.T) container {
	t.Helper()
	root, err := moduleRoot()
	if err != nil {
		t.Fatal(err)
	}
	text, err := os.ReadFile(filepath.Join(root, "deploy", "kubernetes", "kvctrl.yaml"))
	if err != nil {
		t.Fatal(err)
	}
	for documents := yaml.NewDecoder(bytes.NewReader(text)); ; {
		var d struct {
			Kind string
			Spec struct {
				Template struct {
					Spec struct{ Containers []container }
				}
			}
		}
		err := documents.Decode(&d)
		if errors.Is(err, io.EOF) {
			t.Fatal("no StatefulSet found")
		}
		if d.Kind != "StatefulSet" {
			continue
		}
		if err != nil || len(d.Spec.Template.Spec.Containers) != 1 {
			t.Fatal("want exactly one container: ", err)
		}
		return d.Spec.Template.Spec.Containers[0]
	}
}

func podStatus(host string) (s Status, err error) {
	client := http.Client{Timeout: 2 * time.Second}
	defer client.CloseIdleConnections()
	resp, err := client.Get("http://" + host + ":9000/admin/status")
	if err != nil {
		return s, err
	}
	defer resp.Body.Close()
	return s, json.NewDecoder(resp.Body).Decode(&s)
}

// checkPodSeesCluster checks that the replica on host reports the given number of members, all reachable voters.
func checkPodSeesCluster(host string, replicas int) error {
	s, err := podStatus(host)
	if err != nil {
		return err
	}
	if len(s.Nodes) != replicas {
		return fmt.Errorf("%d replicas in its cluster, want %d", len(s.Nodes), replicas)
	}
	for _, n := range s.Nodes {
		if !n.Voter || n.Reachable == nil || !*n.Reachable {
			return fmt.Errorf("replica %s is not a voter, or is unreachable", n.PeerAddr)
		}
	}
	return nil
}
