package pluginwire

import (
	"slices"
	"strings"
	"testing"
)

func TestParseSample(t *testing.T) {
	const text = "ffffffffffffffff0000010000" + "00000000000000020000000a01"
	want := []SampledChunk{{Key: 1<<64 - 1, Tokens: 256}, {Key: 2, Tokens: 10, IsLost: true}}
	if got, err := ParseSample(nil, text); err != nil || !slices.Equal(got, want) {
		t.Errorf("got %v and the error %v, want %v", got, err, want)
	}
	if got := want[0].String() + want[1].String(); got != text {
		t.Errorf("got %s, want %s", got, text)
	}
	for _, invalid := range []string{text[1:], "x" + text[1:], strings.Repeat(text, MaxSampledChunks)} {
		if _, err := ParseSample(nil, invalid); err == nil {
			t.Errorf("%.30s: got no error", invalid)
		}
	}
}
