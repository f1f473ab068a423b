package lmcache

import (
	"bytes"
	"reflect"
	"testing"
)

func TestFence_RoundTrip(t *testing.T) {
	m := &PinWorkerMsg{WorkerEventID: "id", Location: "LocalCPUBackend", Tokens: TokensOf(1, 2)}
	for _, fence := range []Fence{{}, {Instance: "a"}, {Instance: "a", Worker: 3, Term: 7}} {
		frame := AppendWith(nil, m, Options{Fence: fence})
		if got, err := DecodeFence(frame); got != fence || err != nil {
			t.Errorf("got the fence %+v, %v, want %+v", got, err, fence)
		}
		if got, err := Decode(frame); !reflect.DeepEqual(got, Message(m)) || err != nil {
			t.Errorf("%+v: got the message %+v, %v, want %+v", fence, got, err, m)
		}
		if got, want := bytes.Contains(frame, []byte("kvctrl")), fence != (Fence{}); got != want {
			t.Errorf("%+v: got %q, want fields of kvctrl only with a fence", fence, frame)
		}
	}
}
