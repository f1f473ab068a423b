package podmap

import (
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// Node 1 has the engines vllm-0 and vllm-1 of a StatefulSet and the MP server's pod 10.0.1.9,
// node 2 has vllm-2, and node 3 one that uses its host's network.
func fleetOfFour() sight {
	inSet := func(p podObject) pod {
		p.Metadata.Labels["statefulset.kubernetes.io/pod-name"] = p.Metadata.Name
		return p.pod()
	}
	host := engine(3, "vllm-3", "192.168.0.3")
	host.Spec.HostNetwork = true
	dual := mpServer(1, "10.0.1.9")
	dual.Status.PodIPs = []struct{ IP string }{{"10.0.1.9"}, {"fd00::19"}}
	return sight{kubernetes{Selector: "app=vllm", Port: 8000}, []pod{
		inSet(engine(1, "vllm-0", "10.0.1.1")), inSet(engine(1, "vllm-1", "10.0.1.2")),
		inSet(engine(2, "vllm-2", "10.0.2.1")), inSet(host),
	}, []pod{dual.pod()}}
}

func TestPlace_Servers(t *testing.T) {
	for _, tt := range []struct {
		name       string
		file       string
		registered []Registered
		want       map[string]string
		unplaced   string
	}{
		{"by its pod", "servers: {}", []Registered{{ID: "mp", IP: "10.0.1.9"}},
			map[string]string{"mp": "10.0.1.1:8000 10.0.1.2:8000"}, ""},
		{"by its pod's other address", "servers: {}", []Registered{{ID: "mp", IP: "fd00::19"}},
			map[string]string{"mp": "10.0.1.1:8000 10.0.1.2:8000"}, ""},
		{"by its host", "servers: {}",
			[]Registered{{ID: "mp", IP: "192.168.0.1"}, {ID: "mp-3", IP: "::ffff:192.168.0.3"}},
			map[string]string{"mp": "10.0.1.1:8000 10.0.1.2:8000", "mp-3": "192.168.0.3:8000"}, ""},
		{"in the pod of an engine", "servers: {}", []Registered{{ID: "beside", IP: "10.0.1.2"},
			{ID: "mp", IP: "10.0.1.9"}}, map[string]string{"beside": "10.0.1.2:8000", "mp": "10.0.1.1:8000"}, ""},
		{"registered again under another name", "servers: {}", []Registered{{ID: "old", IP: "10.0.1.9"},
			{ID: "new", IP: "10.0.1.9"}}, map[string]string{"new": "10.0.1.1:8000 10.0.1.2:8000"}, ""},
		{"engines of the controller plane", "servers: {}", []Registered{{ID: "a", IP: "10.0.1.1", Alone: true},
			{ID: "b", IP: "192.168.0.1", Alone: true}, {ID: "c", IP: "192.168.0.3", Alone: true}},
			map[string]string{"a": "10.0.1.1:8000", "c": "192.168.0.3:8000"}, "b"},
		{"elsewhere", "servers: {}", []Registered{{ID: "x", IP: "10.9.9.9"}, {ID: "y", IP: "host.name"}},
			map[string]string{}, "x y"},
		{"the file comes first", "servers: {mp: {pods: [h:1]}, other: {pods: ['10.0.2.1:8000']}}",
			[]Registered{{ID: "mp", IP: "10.0.1.9"}, {ID: "mp-2", IP: "192.168.0.2"}},
			map[string]string{"mp": "h:1", "other": "10.0.2.1:8000"}, ""},
	} {
		t.Run(tt.name, func(t *testing.T) {
			file, err := Parse([]byte(tt.file))
			if err != nil {
				t.Fatal(err)
			}
			m, problems, unplaced := place(file, []sight{fleetOfFour()}, tt.registered)
			got := map[string]string{}
			for id, s := range m.Servers {
				var addresses []string
				for _, p := range s.Pods {
					addresses = append(addresses, p.Address)
				}
				got[id] = strings.Join(addresses, " ")
			}
			if diff := cmp.Diff(tt.want, got); diff != "" {
				t.Errorf("pods (-want +got):\n%s", diff)
			}
			if strings.Join(unplaced, " ") != tt.unplaced || problems != nil {
				t.Errorf("unplaced %q, want %q; problems %q", unplaced, tt.unplaced, problems)
			}
		})
	}
}

// Engines publish their own events at the same port of each pod, whatever their address is.
func TestPlace_Engines(t *testing.T) {
	file, err := Parse(
		[]byte(`{kubernetes: {selector: app=vllm, vllm_events_port: 5557, vllm_replay_port: 5558}, servers: {}}`))
	if err != nil {
		t.Fatal(err)
	}
	s := fleetOfFour()
	s.kubernetes = file.kubernetes[0]
	e := engine(2, "vllm-2", "fd00::21")
	s.engines = []pod{e.pod()}
	m, _, _ := place(file, []sight{s}, []Registered{{ID: "mp-2", IP: "192.168.0.2"}})
	want := []Pod{{Address: "[fd00::21]:8000", VLLM: "tcp://[fd00::21]:5557", VLLMReplay: "tcp://[fd00::21]:5558"}}
	if diff := cmp.Diff(want, m.Servers["mp-2"].Pods); diff != "" {
		t.Errorf("pods (-want +got):\n%s", diff)
	}
}

// A port means the same pod whatever else there is.
func TestPlace_Ports(t *testing.T) {
	file, err := Parse([]byte(`servers: {x: {pods: [{address: "h:1", events: "tcp://*:5602"}]}}`))
	if err != nil {
		t.Fatal(err)
	}
	s := fleetOfFour()
	s.Events, s.Replay, s.Topic = 5600, 5700, "kv"
	registered := []Registered{{ID: "mp-1", IP: "192.168.0.1"}, {ID: "mp-2", IP: "192.168.0.2"}}
	s.engines[0].ready = false
	m, problems, _ := place(file, []sight{s}, registered)
	want := map[string]Server{
		"mp-1": {Pods: []Pod{{Address: "10.0.1.2:8000", Events: "tcp://*:5601", Replay: "tcp://*:5701", Topic: "kv"}}},
		"mp-2": {Pods: []Pod{{Address: "10.0.2.1:8000", Replay: "tcp://*:5702", Topic: "kv"}}},
		"x":    {Pods: []Pod{{Address: "h:1", Events: "tcp://*:5602"}}},
	}
	if diff := cmp.Diff(want, m.Servers); diff != "" {
		t.Errorf("servers (-want +got):\n%s", diff)
	}
	if len(problems) != 1 || !strings.Contains(problems[0], "port 5602 for llm/vllm-2 is already in use") {
		t.Errorf("problems %q", problems)
	}

	s.engines[3].set = "llm/another"
	m, problems, _ = place(file, []sight{s}, registered)
	if diff := cmp.Diff([]Pod{{Address: "10.0.1.2:8000"}}, m.Servers["mp-1"].Pods); diff != "" {
		t.Errorf("pods (-want +got):\n%s", diff)
	}
	if len(problems) != 1 || !strings.Contains(problems[0], `"app=vllm" finds llm/vllm-0 and llm/vllm-3`) {
		t.Errorf("problems %q", problems)
	}

	s.engines[1].set = ""
	_, problems, _ = place(file, []sight{s}, registered)
	if len(problems) != 1 || !strings.Contains(problems[0], "llm/vllm-1 does not belong to one") {
		t.Errorf("problems %q", problems)
	}
}

// Those that have ended keep their addresses, which others may have by now.
func TestPod_Ended(t *testing.T) {
	o := engine(1, "a", "10.0.1.1")
	o.Status.Phase = "Succeeded"
	if p := o.pod(); p.ready || p.ips[0].IsValid() {
		t.Errorf("%+v", p)
	}
}

func TestPlace_ReportsServerThatLosesItsEnginesToAnotherOnTheNode(t *testing.T) {
	file, err := Parse([]byte("servers: {}"))
	if err != nil {
		t.Fatal(err)
	}
	group := func(engineIP string, serverIPs ...string) sight {
		e := engine(1, "vllm-"+engineIP, engineIP)
		s := sight{kubernetes: kubernetes{Port: 8000}, engines: []pod{e.pod()}}
		for _, ip := range serverIPs {
			server := mpServer(1, ip)
			s.servers = append(s.servers, server.pod())
		}
		return s
	}
	const ipA, ipB, nodeIP = "10.0.1.8", "10.0.1.9", "192.168.0.1"
	inPods := []Registered{{ID: "mp-a", IP: ipA}, {ID: "mp-b", IP: ipB}}
	for name, test := range map[string]struct {
		sights       []sight
		registered   []Registered
		wantUnplaced string
	}{
		"two server pods": {[]sight{group("10.0.1.1", ipA, ipB), group("10.0.1.2", ipA, ipB)}, inPods, "mp-a"},
		"two ports on the host network": {[]sight{group("10.0.1.1")},
			[]Registered{{ID: "mp-a", IP: nodeIP, Port: 8080}, {ID: "mp-b", IP: nodeIP, Port: 8081}}, "mp-a"},
		"a servers selector per entry": {[]sight{group("10.0.1.1", ipA), group("10.0.1.2", ipB)}, inPods, ""},
	} {
		m, _, unplaced := place(file, test.sights, test.registered)
		isDisplaced := len(m.displaced) == 1 && m.displaced[0] == displacement{server: "mp-a", by: "mp-b"}
		if got := strings.Join(unplaced, " "); got != test.wantUnplaced || isDisplaced != (test.wantUnplaced != "") {
			t.Errorf("%s: got unplaced servers %q and displacements %v, want %q",
				name, got, m.displaced, test.wantUnplaced)
		}
	}
}

func TestPlace_SubscribesToIPv4AddressOfDualStackEngine(t *testing.T) {
	file, err := Parse([]byte(`kubernetes: {selector: {matchLabels: {app: vllm}}, vllm_events_port: 5557}`))
	if err != nil {
		t.Fatal(err)
	}
	if got := file.kubernetes[0].Selector; got != "app=vllm" {
		t.Errorf("got selector %q from matchLabels, want app=vllm", got)
	}
	e := engine(2, "vllm-2", "fd00::21")
	e.Status.PodIPs = []struct{ IP string }{{"fd00::21"}, {"10.0.2.1"}}
	s := sight{kubernetes: file.kubernetes[0], engines: []pod{e.pod()}}
	m, _, _ := place(file, []sight{s}, []Registered{{ID: "mp", IP: "192.168.0.2"}})
	want := []Pod{{Address: "[fd00::21]:8000", VLLM: "tcp://10.0.2.1:5557"}}
	if diff := cmp.Diff(want, m.Servers["mp"].Pods); diff != "" {
		t.Errorf("pods (-want +got):\n%s", diff)
	}
}
