package podmap

import (
	"strings"

	"github.com/kvctrl/kvctrl/internal/encoding/yamlfile"
)

// kubernetes is an entry of the file that says which pods are engines, and which are MP servers.
type kubernetes struct {
	Selector  string // of the engines
	Servers   string // selector of the MP servers
	Namespace string // "" for that of the pod in which this runs, "*" for all
	Port      int    // of the engines
	// Events and Replay are where routers find pod 0 of a StatefulSet. Pod 1 has the port after it,
	// so a port means the same pod on every replica and at any time. 0 for none.
	Events, Replay int
	Topic          string
	// VLLM and VLLMReplay are the ports of the engines' own events. 0 for none.
	VLLM, VLLMReplay int

	API, Token, CA string // "" for those of the pod in which this runs
}

const (
	defaultPort    = 8000                             // of vLLM
	defaultServers = "app.kubernetes.io/name=lmcache" // as LMCache's operator labels them
)

func kubernetesOf(v yamlfile.Value) kubernetes {
	k := kubernetes{Port: defaultPort, Servers: defaultServers}
	port := func(n *int) func(yamlfile.Value) { return yamlfile.Whole(n, 1, 1<<16-1) }
	label := func(s *string) func(yamlfile.Value) { return func(v yamlfile.Value) { *s = selector(v) } }
	v.Keys(yamlfile.Keys{
		"selector": label(&k.Selector), "servers": label(&k.Servers), "namespace": yamlfile.Text(&k.Namespace),
		"port": port(&k.Port), "events_port": port(&k.Events), "replay_port": port(&k.Replay),
		"topic": yamlfile.Text(&k.Topic), "vllm_events_port": port(&k.VLLM), "vllm_replay_port": port(&k.VLLMReplay),
		"api_server": yamlfile.Text(&k.API), "token_file": yamlfile.Text(&k.Token), "ca_file": yamlfile.Text(&k.CA),
	})
	if k.Selector == "" && !v.IsText() {
		v.Fault("kubernetes has no selector for the engines' pods, such as app=vllm")
	}
	return k
}

// selector returns labels in the form that Kubernetes' API takes. They may be keys with values,
// too, as in matchLabels.
func selector(v yamlfile.Value) string {
	if v.IsText() {
		return v.Text()
	}
	var labels []string
	v.Each(func(v yamlfile.Value) {
		if v.Name == "matchLabels" && !v.IsText() { // a selector copied from a Kubernetes object
			labels = append(labels, selector(v))
		} else {
			labels = append(labels, v.Name+"="+v.Text())
		}
	})
	return strings.Join(labels, ",")
}

// fleet is what Kubernetes has for an entry.
type fleet struct {
	kubernetes
	engines, servers *podList
}

func fleetsOf(entries []kubernetes, o Options) (all []*fleet, err error) {
	for _, k := range entries {
		api, err := apiOf(k, o)
		if err != nil {
			return nil, err
		}
		all = append(all, &fleet{k, &podList{api: api, selector: k.Selector, log: o.Logger},
			&podList{api: api, selector: k.Servers, log: o.Logger}})
	}
	return all, nil
}
