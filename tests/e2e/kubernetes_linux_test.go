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

// TestKubernetes_FormsByNames starts replicas with the settings of deploy/kubernetes/kvctrl.yaml,
// each with an address of its own and the names that pods have in their namespace. There are
// five, of which --join names three. The names appear later than the processes, and a pod
// that is made anew has another address.
func TestKubernetes_FormsByNames(t *testing.T) {
	t.Parallel()
	const pods = 5
	n := newNetwork(t)
	container := podContainer(t)
	hosts := filepath.Join(t.TempDir(), "hosts")
	known := make([]string, pods) // lines of hosts
	tell := func() {
		// In place, because the file is mounted.
		err := os.WriteFile(hosts, []byte("127.0.0.1 localhost\n"+strings.Join(known, "\n")+"\n"), 0o644)
		if err != nil {
			t.Fatal(err)
		}
	}
	tell()

	binary, dir := Binary(t), t.TempDir()
	address := make([]string, pods)
	running := make([]*process, pods)
	start := func(i int) {
		name := fmt.Sprintf("kvctrl-%d", i)
		namespace, host := n.add()
		address[i], known[i] = host, host+" "+name+".kvctrl-peers"
		env, args := container.of(name)
		env = append(append(cleanEnv(), "HOSTS="+hosts), env...)
		// The last one counts.
		env = append(env, "KVCTRL_DATA_DIR="+filepath.Join(dir, name),
			"PATH="+filepath.Dir(binary)+":"+os.Getenv("PATH"))
		log := filepath.Join(dir, name+".log")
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
	allWell := func() error {
		for i := range pods {
			if err := seesWell(address[i], pods); err != nil {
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
	tell()
	Eventually(t, readyTimeout, "one cluster of all pods", allWell)

	if err := running[0].killGroup(); err != nil {
		t.Fatal(err)
	}
	<-running[0].done
	start(0)
	tell()
	Eventually(t, readyTimeout, "the pod is back at another address", allWell)
}

// container is what Kubernetes takes from the file to start a replica.
type container struct {
	Command, Args []string
	Env           []struct{ Name, Value string }
}

// of returns the environment and the command line in a pod, with the variables in them replaced.
func (c container) of(pod string) (env, args []string) {
	known := []string{"$(POD)", pod}
	env = []string{"POD=" + pod}
	for _, v := range c.Env {
		if v.Value == "" {
			continue
		}
		value := strings.NewReplacer(known...).Replace(v.Value)
		env = append(env, v.Name+"="+value)
		known = append(known, "$("+v.Name+")", value)
	}
	for _, arg := range slices.Concat(c.Command, c.Args) {
		args = append(args, strings.NewReplacer(known...).Replace(arg))
	}
	return env, args
}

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
			t.Fatal("one container is wanted: ", err)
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

// seesWell checks that a replica belongs to a cluster of so many, which all vote and are there.
func seesWell(host string, replicas int) error {
	s, err := podStatus(host)
	if err != nil {
		return err
	}
	if len(s.Nodes) != replicas {
		return fmt.Errorf("%d replicas in its cluster, want %d", len(s.Nodes), replicas)
	}
	for _, n := range s.Nodes {
		if !n.Voter || n.Reachable == nil || !*n.Reachable {
			return fmt.Errorf("replica %s does not vote, or is not there", n.PeerAddr)
		}
	}
	return nil
}
