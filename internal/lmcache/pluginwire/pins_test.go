package pluginwire

import (
	"reflect"
	"testing"
)

// The plugin parses and writes these texts, so they must not change.
func TestListPins(t *testing.T) {
	const field = "LocalCPUBackend;list=0a"
	request := ListPins{Location: "LocalCPUBackend", After: "0a"}
	if got, ok := ParseListPins(field); !ok || got != request || request.String() != field {
		t.Errorf("got %#v and %q, want %#v and %q", got, request, request, field)
	}

	got, err := ParsePinPage(`{"pins":[{"prompt":"0b","id":"x","tokens":256,"ttl":null},`+
		`{"prompt":"0c","id":"y","tokens":512,"ttl":1.5,"length":600,"created":7.5}],"more":false}`, request)
	want := PinPage{Pins: []ListedPin{{"0b", "x", 256, nil, 0, 0}, {"0c", "y", 512, new(1.5), 600, 7.5}}}
	if err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v (%v), want %+v", got, err, want)
	}

	for _, invalid := range []string{
		``, `[`, `{"pins":[],"more":true}`, `{"pins":[{"prompt":"0a"}]}`, `{"pins":[{"prompt":"0c"},{"prompt":"0b"}]}`,
		`{"pins":[{"prompt":"0b","tokens":-1}]}`, `{"pins":[{"prompt":"0b","ttl":1e300}]}`,
	} {
		if _, err := ParsePinPage(invalid, request); err == nil {
			t.Errorf("got no error for the page %s", invalid)
		}
	}
}

// The plugin's test_pins.py has the same example.
func TestPromptDigest_MatchesThePlugin(t *testing.T) {
	if got, want := PromptDigest([]int64{1, 2, 1 << 40}), "f537992fa302fe8c54c91207199bf218"; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
