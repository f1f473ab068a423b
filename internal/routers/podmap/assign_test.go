package podmap

import (
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// fourEngines returns four engines of one StatefulSet. Node 1 has vllm-0, vllm-1 and a dual-stack MP server pod. Node 2
// has vllm-2. Node 3 has vllm-3, which uses the host's network.
func fourEngines() discoveredPods {
	inStatefulSet := func(p podObject) kubePod {
		p.Metadata.Labels[statefulSetPodLabel] = p.Metadata.Name
		return p.toKubePod()
	}
	hostNetworkEngine := enginePod(3, "vllm-3", "192.168.0.3")
	hostNetworkEngine.Spec.HostNetwork = true
	server := serverPod(1, "10.0.1.9")
	server.Status.PodIPs = []struct{ IP string }{{"10.0.1.9"}, {"fd00::19"}}
	return discoveredPods{
		config: discoveryConfig{engineSelector: "app=vllm", enginePort: 8000},
		engines: []kubePod{
			inStatefulSet(enginePod(1, "vllm-0", "10.0.1.1")),
			inStatefulSet(enginePod(1, "vllm-1", "10.0.1.2")),
			inStatefulSet(enginePod(2, "vllm-2", "10.0.2.1")),
			inStatefulSet(hostNetworkEngine),
		},
		servers: []kubePod{server.toKubePod()},
	}
}

func TestAssignPods_MatchesInstancesByPodOrNodeAddress(t *testing.T) {
	const node1Engines = "10.0.1.1:8000 10.0.1.2:8000"
	for name, test := range map[string]struct {
		servers        string // the entries of the file's servers mapping
		instances      []Instance
		wantPods       map[string]string
		wantUnassigned string
	}{
		"server with its pod's address": {
			instances: []Instance{{ID: "mp", IP: "10.0.1.9"}},
			wantPods:  map[string]string{"mp": node1Engines},
		},
		"server with its pod's second address": {
			instances: []Instance{{ID: "mp", IP: "fd00::19"}},
			wantPods:  map[string]string{"mp": node1Engines},
		},
		"server with its node's address": {
			instances: []Instance{{ID: "mp", IP: "192.168.0.1"}, {ID: "mp-3", IP: "::ffff:192.168.0.3"}},
			wantPods:  map[string]string{"mp": node1Engines, "mp-3": "192.168.0.3:8000"},
		},
		"sidecar server in an engine's pod": {
			instances: []Instance{{ID: "sidecar", IP: "10.0.1.2"}, {ID: "mp", IP: "10.0.1.9"}},
			wantPods:  map[string]string{"sidecar": "10.0.1.2:8000", "mp": "10.0.1.1:8000"},
		},
		"server that registered again with a new ID": {
			instances: []Instance{{ID: "old", IP: "10.0.1.9"}, {ID: "new", IP: "10.0.1.9"}},
			wantPods:  map[string]string{"new": node1Engines},
		},
		"in-process engines": {
			instances: []Instance{
				{ID: "a", IP: "10.0.1.1", Alone: true},
				{ID: "b", IP: "192.168.0.1", Alone: true},
				{ID: "c", IP: "192.168.0.3", Alone: true},
			},
			wantPods:       map[string]string{"a": "10.0.1.1:8000", "c": "192.168.0.3:8000"},
			wantUnassigned: "b",
		},
		"unknown addresses": {
			instances:      []Instance{{ID: "x", IP: "10.9.9.9"}, {ID: "y", IP: "host.name"}},
			wantPods:       map[string]string{},
			wantUnassigned: "x y",
		},
		"the file takes precedence": {
			servers:   "mp: {pods: [h:1]}, other: {pods: ['10.0.2.1:8000']}",
			instances: []Instance{{ID: "mp", IP: "10.0.1.9"}, {ID: "mp-2", IP: "192.168.0.2"}},
			wantPods:  map[string]string{"mp": "h:1", "other": "10.0.2.1:8000"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			file, err := Parse([]byte("servers: {" + test.servers + "}"))
			if err != nil {
				t.Fatal(err)
			}
			m, problems, unassigned := assignPods(file, []discoveredPods{fourEngines()}, test.instances)
			if diff := cmp.Diff(test.wantPods, podAddresses(m)); diff != "" {
				t.Errorf("pods (-want +got):\n%s", diff)
			}
			if got := strings.Join(unassigned, " "); got != test.wantUnassigned || problems != nil {
				t.Errorf("got unassigned servers %q and problems %q, want %q and none",
					got, problems, test.wantUnassigned)
			}
		})
	}
}

func TestAssignPods_DerivesEngineEventEndpointsFromPodAddress(t *testing.T) {
	file, err := Parse(
		[]byte(`{kubernetes: {selector: app=vllm, vllm_events_port: 5557, vllm_replay_port: 5558}, servers: {}}`))
	if err != nil {
		t.Fatal(err)
	}
	s := fourEngines()
	s.config = file.discovery[0]
	e := enginePod(2, "vllm-2", "fd00::21")
	s.engines = []kubePod{e.toKubePod()}
	m, _, _ := assignPods(file, []discoveredPods{s}, []Instance{{ID: "mp-2", IP: "192.168.0.2"}})
	want := []Pod{{Address: "[fd00::21]:8000", VLLM: "tcp://[fd00::21]:5557", VLLMReplay: "tcp://[fd00::21]:5558"}}
	if diff := cmp.Diff(want, m.Servers["mp-2"].Pods); diff != "" {
		t.Errorf("pods (-want +got):\n%s", diff)
	}
}

// wantProblem checks that problems has exactly one message, and that the message contains want.
func wantProblem(t *testing.T, problems []string, want string) {
	t.Helper()
	if len(problems) != 1 || !strings.Contains(problems[0], want) {
		t.Errorf("got problems %q, want one that contains %q", problems, want)
	}
}

// A port must refer to the same pod regardless of which other pods are ready.
func TestAssignPods_DerivesListenPortsFromStatefulSetOrdinal(t *testing.T) {
	file, err := Parse([]byte(`servers: {x: {pods: [{address: "h:1", events: "tcp://*:5602"}]}}`))
	if err != nil {
		t.Fatal(err)
	}
	s := fourEngines()
	s.config.eventsBasePort = 5600
	s.config.replayBasePort = 5700
	s.config.topic = "kv"
	instances := []Instance{{ID: "mp-1", IP: "192.168.0.1"}, {ID: "mp-2", IP: "192.168.0.2"}}
	s.engines[0].ready = false
	m, problems, _ := assignPods(file, []discoveredPods{s}, instances)
	want := map[string]Server{
		"mp-1": {Pods: []Pod{{Address: "10.0.1.2:8000", Events: "tcp://*:5601", Replay: "tcp://*:5701", Topic: "kv"}}},
		"mp-2": {Pods: []Pod{{Address: "10.0.2.1:8000", Replay: "tcp://*:5702", Topic: "kv"}}},
		"x":    {Pods: []Pod{{Address: "h:1", Events: "tcp://*:5602"}}},
	}
	if diff := cmp.Diff(want, m.Servers); diff != "" {
		t.Errorf("servers (-want +got):\n%s", diff)
	}
	wantProblem(t, problems, "port 5602 for llm/vllm-2 is already in use")

	s.engines[3].statefulSet = "llm/another"
	m, problems, _ = assignPods(file, []discoveredPods{s}, instances)
	if diff := cmp.Diff([]Pod{{Address: "10.0.1.2:8000"}}, m.Servers["mp-1"].Pods); diff != "" {
		t.Errorf("pods (-want +got):\n%s", diff)
	}
	wantProblem(t, problems, `"app=vllm" finds llm/vllm-0 and llm/vllm-3`)

	s.engines[1].statefulSet = ""
	_, problems, _ = assignPods(file, []discoveredPods{s}, instances)
	wantProblem(t, problems, "llm/vllm-1 does not belong to one")
}

// A terminated pod still lists its addresses, although another pod may have them by now.
func TestToKubePod_IgnoresAddressesOfTerminatedPod(t *testing.T) {
	o := enginePod(1, "a", "10.0.1.1")
	o.Status.Phase = "Succeeded"
	if p := o.toKubePod(); p.ready || p.ips[0].IsValid() {
		t.Errorf("got %+v, want a pod that is not ready and has no address", p)
	}
}

func TestAssignPods_ReportsServerThatLosesItsEnginesToAnotherOnTheNode(t *testing.T) {
	file, err := Parse([]byte("servers: {}"))
	if err != nil {
		t.Fatal(err)
	}
	group := func(engineIP string, serverIPs ...string) discoveredPods {
		e := enginePod(1, "vllm-"+engineIP, engineIP)
		s := discoveredPods{config: discoveryConfig{enginePort: 8000}, engines: []kubePod{e.toKubePod()}}
		for _, ip := range serverIPs {
			server := serverPod(1, ip)
			s.servers = append(s.servers, server.toKubePod())
		}
		return s
	}
	const ipA, ipB, nodeIP = "10.0.1.8", "10.0.1.9", "192.168.0.1"
	inPods := []Instance{{ID: "mp-a", IP: ipA}, {ID: "mp-b", IP: ipB}}
	for name, test := range map[string]struct {
		discovered     []discoveredPods
		instances      []Instance
		wantUnassigned string
	}{
		"two server pods": {
			discovered:     []discoveredPods{group("10.0.1.1", ipA, ipB), group("10.0.1.2", ipA, ipB)},
			instances:      inPods,
			wantUnassigned: "mp-a",
		},
		"two ports on the host network": {
			discovered:     []discoveredPods{group("10.0.1.1")},
			instances:      []Instance{{ID: "mp-a", IP: nodeIP, Port: 8080}, {ID: "mp-b", IP: nodeIP, Port: 8081}},
			wantUnassigned: "mp-a",
		},
		"a servers selector per entry": {
			discovered: []discoveredPods{group("10.0.1.1", ipA), group("10.0.1.2", ipB)},
			instances:  inPods,
		},
	} {
		m, _, unassigned := assignPods(file, test.discovered, test.instances)
		isDisplaced := len(m.displaced) == 1 && m.displaced[0] == displacement{server: "mp-a", by: "mp-b"}
		got := strings.Join(unassigned, " ")
		if got != test.wantUnassigned || isDisplaced != (test.wantUnassigned != "") {
			t.Errorf("%s: got unassigned servers %q and displacements %v, want %q",
				name, got, m.displaced, test.wantUnassigned)
		}
	}
}

func TestAssignPods_SubscribesToIPv4AddressOfDualStackEngine(t *testing.T) {
	file, err := Parse([]byte(`kubernetes: {selector: {matchLabels: {app: vllm}}, vllm_events_port: 5557}`))
	if err != nil {
		t.Fatal(err)
	}
	if got := file.discovery[0].engineSelector; got != "app=vllm" {
		t.Errorf("got selector %q from matchLabels, want app=vllm", got)
	}
	e := enginePod(2, "vllm-2", "fd00::21")
	e.Status.PodIPs = []struct{ IP string }{{"fd00::21"}, {"10.0.2.1"}}
	s := discoveredPods{config: file.discovery[0], engines: []kubePod{e.toKubePod()}}
	m, _, _ := assignPods(file, []discoveredPods{s}, []Instance{{ID: "mp", IP: "192.168.0.2"}})
	want := []Pod{{Address: "[fd00::21]:8000", VLLM: "tcp://10.0.2.1:5557"}}
	if diff := cmp.Diff(want, m.Servers["mp"].Pods); diff != "" {
		t.Errorf("pods (-want +got):\n%s", diff)
	}
}
