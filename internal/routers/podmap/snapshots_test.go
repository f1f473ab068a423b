package podmap

import (
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/routers"
)

var commit = strings.Repeat("0e", 20)

// snapshotOfSize returns the path of a snapshot of org/model that takes the given number of bytes in a file name.
func snapshotOfSize(size int) string {
	path := "/models--org--model/snapshots/" + commit
	return "/" + strings.Repeat("x", size-len(strings.ReplaceAll("/"+path, "/", "-SEP-"))) + path
}

func TestShortName_AgreesWithThePlugin(t *testing.T) {
	long := snapshotOfSize(154)
	for path, want := range map[string]string{
		long:                            "org/model",
		long + "/":                      "org/model",
		long + "/fp8":                   "org/model/fp8",
		routers.JoinLoRATag(long, "5b"): routers.JoinLoRATag("org/model", "5b"),
		strings.Replace(long, "org--", "", 1) + "/": "model",

		"org/model":         "",
		snapshotOfSize(153): "",
		routers.JoinLoRATag(snapshotOfSize(153), "5b"):   "",
		strings.Replace(long, "0e", "zz", 1):             "",
		strings.Replace(long, "models--", "copies--", 1): "",
		strings.Replace(long, "/snap", "/old/snap", 1):   "",
		"/" + strings.Repeat("x", 200):                   "",
	} {
		if got := ShortName(path); got != want {
			t.Errorf("%q: got %q, want %q", path, got, want)
		}
	}
}

func TestMap_TranslatesAShortNameInBothDirections(t *testing.T) {
	path := snapshotOfSize(200)
	m, err := Parse([]byte("models: {" + path + ": llama}\nservers: {other: {models: {x: y}, pods: []}}\n" +
		"adapters: {sql: {model: " + path + ", path: /adapters/sql}}"))
	if err != nil {
		t.Fatal(err)
	}
	const tag = "f1e373e435c011e6d47be051d306fe17"
	if got := m.RequestNames("org/model"); !slices.Equal(got, []string{"llama"}) {
		t.Errorf("got the request names %q, want llama", got)
	}
	if got := m.AdapterName("org/model", tag); got != "sql" {
		t.Errorf("got the adapter %q, want sql", got)
	}
	for _, tt := range []struct {
		server, engineModel string
		want                bool
	}{
		{"s", "llama", true}, {"s", "org/model", true}, {"s", "another", false},
		{"other", "llama", false}, {"other", path, true},
	} {
		engine := routers.EnginePrefix{Server: tt.server, Model: tt.engineModel}
		if got := m.MayRunModel(&engine, "org/model"); got != tt.want {
			t.Errorf("%+v: got %t", tt, got)
		}
	}
}
