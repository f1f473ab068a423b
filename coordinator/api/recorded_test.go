package api

import (
	"bufio"
	"encoding/json"
	"fmt"
	"net/http/httptest"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/kafka"
	"github.com/kvctrl/kvctrl/coordinator/liveness"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/registry"
)

// row is one step of a scenario: a request to LMCache's coordinator with its answer, or
// something that happened to the coordinator (http.jsonl in testdata/mp and testdata/mp-0.5.8).
type row struct {
	Name, Scenario, Verdict string
	Request                 *struct {
		Method, Path string
		Headers      map[string]string
		Body         *string
		Repeat       struct {
			Unit  string
			Count int
		}
	}
	Action struct {
		Wait    float64 `json:"wait_s"`
		Restart string
	}
	Response struct {
		Status  int
		Headers map[string]string
		Body    any
	}
	// Nodes are the requests that MP servers got because of this step.
	Nodes []nodeRequest `json:"node_requests"`
}

// scenario is how LMCache's coordinator was started, and the MP servers that it could ask.
type scenario struct {
	Args       []string
	Env, Files map[string]string
	Nodes      map[string]mpNode
}

func scenarios(t testing.TB) (all map[string]scenario) {
	t.Helper()
	for _, release := range releases {
		raw, err := os.ReadFile("../../testdata/" + release + "/scenarios.json")
		if err == nil {
			err = json.Unmarshal(raw, &all) // adds to what is there
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	return all
}

// releases are the recordings of LMCache 0.5.7 and 0.5.8. A row of the later one takes the place of the one with its
// name.
var releases = []string{"mp", "mp-0.5.8"}

func recordedRows(t testing.TB) (names []string, rows map[string][]row) {
	t.Helper()
	rows = map[string][]row{}
	for _, release := range releases {
		for _, r := range readLines[row](t, release+"/http.jsonl") {
			all, known := rows[r.Scenario]
			if !known {
				names = append(names, r.Scenario)
			}
			if i := slices.IndexFunc(all, func(old row) bool { return old.Name == r.Name }); i >= 0 {
				all[i] = r
			} else {
				rows[r.Scenario] = append(all, r)
			}
		}
	}
	return names, rows
}

// flag returns the value of a flag, or what it is by default.
func (s scenario) flag(name, byDefault string) string {
	if i := slices.Index(s.Args, name); i >= 0 && i+1 < len(s.Args) {
		return s.Args[i+1]
	}
	return byDefault
}

func (s scenario) number(t testing.TB, flag string, byDefault float64) float64 {
	t.Helper()
	n, err := strconv.ParseFloat(s.flag(flag, fmt.Sprint(byDefault)), 64)
	if err != nil {
		t.Fatal(err)
	}
	return n
}

// replicas returns how to start replicas with the scenario's flags.
func (s scenario) replicas(t testing.TB) replicas {
	t.Helper()
	seconds := func(flag string, byDefault float64) time.Duration {
		return time.Duration(s.number(t, flag, byDefault) * float64(time.Second))
	}
	var extra struct {
		Disabled []string `json:"disabled_controllers"`
	}
	if err := json.Unmarshal([]byte(s.flag("--extra-config", "{}")), &extra); err != nil {
		t.Fatal(err)
	}
	return replicas{
		level: registry.NewestLevel,
		timing: liveness.Options{Timeout: seconds("--instance-timeout", 30),
			CheckInterval: seconds("--health-check-interval", 10)},
		eviction: servers.Eviction{
			Every: seconds("--eviction-check-interval", 5), Ratio: s.number(t, "--eviction-ratio", 0.2),
			Watermark: s.number(t, "--trigger-watermark", 1),
		},
		keys: strings.Fields(s.Files["key"] + " " + s.Env["LMCACHE_API_KEY"]),
		change: []func(*Options){func(o *Options) {
			o.ChunkSize = int64(s.number(t, "--chunk-size", 0))
			o.Directory.Blend, o.Directory.BlendSize = slices.Contains(s.Args, "--enable-blend-lookup"),
				int(o.ChunkSize)
			o.NoEviction = slices.Contains(extra.Disabled, "FleetEvictionController")
			if s.flag("--event-transport", "http") == "kafka" {
				o.Kafka = silentKafka(t)
			}
		}},
	}
}

func readLines[T any](t testing.TB, name string) (all []T) {
	t.Helper()
	f, err := os.Open("../../testdata/" + name)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	lines := bufio.NewScanner(f)
	lines.Buffer(nil, 4<<20)
	for lines.Scan() {
		var v T
		if err := json.Unmarshal(lines.Bytes(), &v); err != nil {
			t.Fatal(err)
		}
		all = append(all, v)
	}
	if err := lines.Err(); err != nil || len(all) == 0 {
		t.Fatal(len(all), err)
	}
	return all
}

// TestRecorded replays what LMCache's clients and operators ask, at one replica and at three:
// there, each request goes to another one.
func TestRecorded(t *testing.T) {
	names, rows := recordedRows(t)
	how := scenarios(t)
	for _, size := range []int{1, 3} {
		for _, name := range names {
			t.Run(fmt.Sprintf("%d/%s", size, name), func(t *testing.T) {
				withCluster(t, how[name].replicas(t), size, func(t *testing.T, c *replicas) {
					m := startServers(t, c.net, how[name].Nodes)
					defer m.close()
					c.replay(t, rows[name], m)
				})
			})
		}
	}
}

// silentKafka returns a consumer that does not read, as LMCache's in the recording, whose broker
// never answers.
func silentKafka(t testing.TB) *kafka.Consumer {
	c, err := kafka.New(kafka.Options{Servers: []string{"127.0.0.1:9"}, Topic: "lmcache-cache-events"})
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// replay plays a scenario.
func (c *replicas) replay(t *testing.T, rows []row, m *mpServers) {
	var last *httptest.ResponseRecorder
	for i, r := range rows {
		if r.Request == nil {
			if time.Sleep(time.Duration(r.Action.Wait * float64(time.Second))); c.timing.Timeout < 30*time.Second {
				// signs of life are up to a second old at the leader, and checked each second
				time.Sleep(2 * time.Second)
			}
			if r.Action.Restart != "" {
				c.restart()
			}
			r.judgeNodes(t, m.take())
			continue
		}
		at := c.all[i%len(c.all)]
		if last != nil {
			at.see(t, last)
		}
		if r.Name == "restart: i2 never came back: its l1 goes after the timeout" {
			for range 8 { // of which the recording has only the result
				want(t, at.send(t, "PUT", "/instances/i1/heartbeat", ""), 200, "")
				time.Sleep(time.Second)
			}
		}
		var body string
		if r.Request.Body != nil {
			body = strings.ReplaceAll(*r.Request.Body, "{repeat}",
				strings.Repeat(r.Request.Repeat.Unit, r.Request.Repeat.Count))
		}
		var headers []string
		for k, v := range r.Request.Headers {
			headers = append(headers, k, v)
		}
		last = at.send(t, r.Request.Method, "http://example.com"+r.Request.Path, body, headers...)
		r.judge(t, last, len(c.all) == 1)
		r.judgeNodes(t, m.take())
	}
}

// TestClients_AreAnswered sends what LMCache's own clients put on the wire, with the key
// that those of 0.5.7 show.
func TestClients_AreAnswered(t *testing.T) {
	type request struct {
		Name, Method, Path string
		Headers            map[string]string
		Body               json.RawMessage
		Reply              int // of the recording's server
	}
	for _, keys := range [][]string{nil, {"second", "first"}} {
		withCluster(t, replicas{level: registry.NewestLevel, keys: keys}, 1, func(t *testing.T, c *replicas) {
			n := 0
			for _, q := range readLines[request](t, "mp/clients.jsonl") {
				if keys != nil && q.Headers["authorization"] == "" || q.Reply >= 400 {
					continue
				}
				n++
				body := string(q.Body)
				if body == "null" {
					body = ""
				}
				w := c.all[0].send(t, q.Method, q.Path, body, "Authorization", q.Headers["authorization"])
				if w.Code != q.Reply {
					t.Errorf("%s: %d %s", q.Name, w.Code, w.Body)
				}
			}
			if want := map[bool]int{true: 13, false: 6}[keys == nil]; n != want {
				t.Errorf("%d requests, want %d", n, want)
			}
		})
	}
}
