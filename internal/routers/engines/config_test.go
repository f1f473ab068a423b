package engines

import (
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/routers/podmap"
)

func TestParseFile_ReportsInvalidValues(t *testing.T) {
	const valid = `{pods: {"10.0.0.5:8000": {events: "tcp://10.0.0.5:5557", replay: "tcp://10.0.0.5:5558", server: ` +
		`mp-node-1}}}`
	for text, want := range map[string]string{ // want is a part of the error, or "" for a valid file
		valid:                 "",
		valid + "\n---\n":     "",
		"\ufeff" + valid:      "",
		`pods: {}`:            "",
		``:                    "the file is empty",
		"pods:":               "the file has no pods key; for an empty list, write pods: {}",
		"pods: []":            "pods is a list, want a mapping",
		"pods: {a: b}":        `a is "b", want a mapping`,
		"pods:\n a: {}":       `line 2: events of a is "", want tcp://HOST:PORT`,
		valid + "\n---\na: 1": "line 2: found a second YAML document",

		`pods: {a: {events: "tcp://[::1]:1"}}`:             "",
		`pods: {a: {events: "tcp://*:5557"}}`:              "want tcp://HOST:PORT",
		`pods: {a: {events: "ipc:///tmp/x"}}`:              "want tcp://HOST:PORT",
		`pods: {a: {event: "tcp://a:1"}}`:                  `unknown key "event"; did you mean "events"?`,
		`pods: {a: {events: "tcp://a:0"}}`:                 "invalid port",
		`pods: {a: {events: "tcp://a:99999"}}`:             "invalid port",
		`pods: {a: {Events: "tcp://a:65535"}}`:             "",
		`{pods: {a: {events: "tcp://a:65535", ranks: 2}}}`: "invalid port",
		`{pods: {a: {events: "tcp://a:1", ranks: -1}}}`: `ranks is "-1", want an integer from 0 ` +
			`to 1024`,
		`pods: {a: {events: "tcp://a:1", replay: "tcp://a:70000"}}`:    "replay of a",
		`{pods: {a: {events: "tcp://a:1", ranks: 8.0, model: llama}}}`: "",
	} {
		_, err := parseFile([]byte(text))
		if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got error %v, want %q", text, err, want)
		}
	}
}

func TestParseFile_SpellsAddressesAsThePodMapDoes(t *testing.T) {
	for _, key := range []string{"10.0.0.5:8000", "http://10.0.0.5:8000", "https://h:1/", "[FD00:0::5]:8000"} {
		pods, err := parseFile([]byte(`pods: {"` + key + `": {events: "tcp://h:5557"}}`))
		m, mapErr := podmap.Parse([]byte(`servers: {mp: {pods: ["` + key + `"]}}`))
		if err != nil || mapErr != nil {
			t.Fatalf("%s: got errors %v and %v, want none", key, err, mapErr)
		}
		if want := m.Servers["mp"].Pods[0].Address; pods[want].Events == "" {
			t.Errorf("%s: got pods %v, want the key %s", key, pods, want)
		}
	}
	_, err := parseFile([]byte(`pods: {"h:1": {events: "tcp://h:2"}, "http://h:1": {events: "tcp://h:3"}}`))
	if err == nil || !strings.Contains(err.Error(), "listed twice") {
		t.Errorf("got error %v for two spellings of one engine, want \"listed twice\"", err)
	}
}
