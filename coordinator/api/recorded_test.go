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
)

// row is one step of a scenario in http.jsonl (testdata/mp and testdata/mp-0.5.8). A step is either a request to
// LMCache's coordinator with its response, or an action such as a restart.
type row struct {
	Name, Scenario string
	// Verdict says how closely kvctrl must follow the recording. A "contract" row must match. A "shape" row needs the
	// same status and fields, in any wording. In a "defect" row, LMCache misbehaves, and deviations has the result.
	Verdict string
	Request *struct {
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
	// Nodes are the requests that MP servers received because of this step.
	Nodes []nodeRequest `json:"node_requests"`
}

// scenario holds the configuration of LMCache's coordinator and of its MP servers during a recording.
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
			err = json.Unmarshal(raw, &all) // merges into the scenarios of earlier releases
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	return all
}

// releases are the directories with the recordings of LMCache 0.5.7 and 0.5.8. A row of the later release replaces the
// row with the same name.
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

// flag returns the value of a flag, or fallback if the scenario does not set the flag.
func (s scenario) flag(name, fallback string) string {
	if i := slices.Index(s.Args, name); i >= 0 && i+1 < len(s.Args) {
		return s.Args[i+1]
	}
	return fallback
}

func (s scenario) number(t testing.TB, flag string, fallback float64) float64 {
	t.Helper()
	n, err := strconv.ParseFloat(s.flag(flag, fmt.Sprint(fallback)), 64)
	if err != nil {
		t.Fatal(err)
	}
	return n
}

// replicas returns the cluster configuration that corresponds to the scenario's flags.
func (s scenario) replicas(t testing.TB) replicas {
	t.Helper()
	seconds := func(flag string, fallback float64) time.Duration {
		return time.Duration(s.number(t, flag, fallback) * float64(time.Second))
	}
	var extra struct {
		Disabled []string `json:"disabled_controllers"`
	}
	if err := json.Unmarshal([]byte(s.flag("--extra-config", "{}")), &extra); err != nil {
		t.Fatal(err)
	}
	return replicas{
		timing: liveness.Options{Timeout: seconds("--instance-timeout", 30),
			CheckInterval: seconds("--health-check-interval", 10)},
		eviction: servers.Eviction{
			Interval: seconds("--eviction-check-interval", 5), Ratio: s.number(t, "--eviction-ratio", 0.2),
			Watermark: s.number(t, "--trigger-watermark", 1),
		},
		keys: strings.Fields(s.Files["key"] + " " + s.Env["LMCACHE_API_KEY"]),
		change: []func(*Options){func(o *Options) {
			o.ChunkSize = int64(s.number(t, "--chunk-size", 0))
			o.Directory.Blend = slices.Contains(s.Args, "--enable-blend-lookup")
			o.Directory.BlendSize = int(o.ChunkSize)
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
		t.Fatalf("got %d lines and error %v, want at least one line and no error", len(all), err)
	}
	return all
}

// The test replays the recorded requests against one replica and against three. With three replicas, consecutive
// requests go to different replicas.
func TestRecorded_ResponsesMatchLMCache(t *testing.T) {
	names, rows := recordedRows(t)
	configs := scenarios(t)
	for _, size := range []int{1, 3} {
		for _, name := range names {
			t.Run(fmt.Sprintf("%d/%s", size, name), func(t *testing.T) {
				config := configs[name].replicas(t)
				config.commitTimeout = 5 * time.Millisecond // The recordings allow little time between requests.
				withCluster(t, config, size, func(t *testing.T, c *replicas) {
					m := startServers(t, c.net, configs[name].Nodes)
					defer m.close()
					c.replay(t, rows[name], m)
				})
			})
		}
	}
}

// silentKafka returns a consumer that reads nothing. In the recording, LMCache's broker never responds.
func silentKafka(t testing.TB) *kafka.Consumer {
	c, err := kafka.New(kafka.Options{Servers: []string{"127.0.0.1:9"}, Topic: "lmcache-cache-events"})
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// replay executes the rows of a scenario and checks each result.
func (c *replicas) replay(t *testing.T, rows []row, m *mpServers) {
	var last *httptest.ResponseRecorder
	for i, r := range rows {
		if r.Request == nil {
			time.Sleep(time.Duration(r.Action.Wait * float64(time.Second)))
			if c.timing.Timeout < 30*time.Second {
				// Heartbeats take up to a second to reach the leader, which checks them once a second.
				time.Sleep(2 * time.Second)
			}
			if r.Action.Restart != "" {
				c.restart()
			}
			r.checkNodeRequests(t, m.takeRequests())
			continue
		}
		at := c.all[i%len(c.all)]
		if last != nil {
			at.waitForIndex(t, last)
		}
		if r.Name == "restart: i2 never came back: its l1 goes after the timeout" {
			for range 8 { // The recording has only the result of these heartbeats.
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
		r.checkResponse(t, last, len(c.all) == 1)
		r.checkNodeRequests(t, m.takeRequests())
	}
}

// The test sends the requests of LMCache's own clients, including the API key that the clients of 0.5.7 send.
func TestClients_RecordedRequestsGetRecordedStatus(t *testing.T) {
	type request struct {
		Name, Method, Path string
		Headers            map[string]string
		Body               json.RawMessage
		Reply              int // status code in the recording
	}
	for _, tt := range []struct {
		keys         []string
		wantRequests int
	}{
		{keys: nil, wantRequests: 13},
		{keys: []string{"second", "first"}, wantRequests: 6},
	} {
		withCluster(t, replicas{keys: tt.keys}, 1, func(t *testing.T, c *replicas) {
			numRequests := 0
			for _, q := range readLines[request](t, "mp/clients.jsonl") {
				lacksKey := tt.keys != nil && q.Headers["authorization"] == ""
				if lacksKey || q.Reply >= 400 {
					continue
				}
				numRequests++
				body := string(q.Body)
				if body == "null" {
					body = ""
				}
				w := c.all[0].send(t, q.Method, q.Path, body, "Authorization", q.Headers["authorization"])
				if w.Code != q.Reply {
					t.Errorf("%s: got %d %s, want %d", q.Name, w.Code, w.Body, q.Reply)
				}
			}
			if numRequests != tt.wantRequests {
				t.Errorf("got %d requests, want %d", numRequests, tt.wantRequests)
			}
		})
	}
}
