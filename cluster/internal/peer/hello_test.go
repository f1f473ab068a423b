package peer

import (
	"bytes"
	"encoding/hex"
	"errors"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// peerBlock matches a named hex dump in fsm/FORMATS.md.
var peerBlock = regexp.MustCompile("(?ms)^```peer (\\S+)\n(.*?)^```")

// TestHello_MatchesDocumentation tests that the examples, refusal codes and limits in fsm/FORMATS.md match the
// handshake's implementation.
func TestHello_MatchesDocumentation(t *testing.T) {
	text, err := os.ReadFile(filepath.Join("..", "..", "..", "fsm", "FORMATS.md"))
	if err != nil {
		t.Fatal(err)
	}
	want := map[string][]byte{
		"hello": append([]byte{streamRaft},
			hello{ClusterID: "c1", NodeID: "n1", PeerAddr: "host1:9400", Wanted: "n2"}.frame()...),
		"answer": helloResponse{Code: WrongNode, NodeID: "n3", ClusterID: "c1",
			Reason: `this is node "n3", not`}.frame(),
	}
	for _, m := range peerBlock.FindAllSubmatch(text, -1) {
		var digits strings.Builder
		for line := range strings.Lines(string(m[2])) {
			code, _, _ := strings.Cut(line, "#")
			digits.WriteString(strings.Join(strings.Fields(code), ""))
		}
		got, err := hex.DecodeString(digits.String())
		if name := string(m[1]); err != nil || !bytes.Equal(got, want[name]) {
			t.Errorf("example %q (%v): got\n% x\nwant\n% x", name, err, got, want[name])
		}
		delete(want, string(m[1]))
	}
	for name := range want {
		t.Errorf("got no example %q in FORMATS.md, want one", name)
	}
	for _, code := range []string{
		malformed, otherVersion, WrongNode, SameNode, WrongCluster, noCluster, notExpected, notMember, tooMany,
	} {
		if !bytes.Contains(text, []byte("| "+code+" |")) {
			t.Errorf("got no row for code %q in FORMATS.md, want one", code)
		}
	}
	if maxHello != 1024 || MaxAddr != 512 || helloVersion != 1 || MaxBody != 64<<10 {
		t.Error("got changed limits, want those in FORMATS.md; update the page and this test")
	}
}

// FuzzHello tests that arbitrary bytes are either refused with a reason, or parse into a message that survives a round
// trip.
func FuzzHello(f *testing.F) {
	f.Add(hello{Identity{ClusterID: "c", NodeID: "n1", PeerAddr: "a:1"}, "n2", Process{}}.frame())
	f.Add(hello{Identity{NodeID: "n1", PeerAddr: "a:1"}, "", Process{"run", Progress{1, 2, 3}}}.frame())
	f.Add(helloResponse{Code: tooMany, NodeID: "n1", Reason: "no"}.frame())
	f.Add([]byte{0, 1, 1})
	f.Add([]byte{4, 0, 1, 0xff, 0xff})
	f.Fuzz(func(t *testing.T, b []byte) {
		frame, err := readHelloFrame(bytes.NewReader(b))
		if err != nil {
			if len(b) > maxHello+2 && !errors.Is(err, errHelloSize) {
				t.Errorf("%d bytes: got %v, want a frame or errHelloSize", len(b), err)
			}
			return
		}
		if h, refused := parseHello(frame); refused == nil {
			got, refused := parseHello(h.frame()[2:])
			if refused != nil || got != h {
				t.Errorf("round trip of %+v: got %+v, %v, want it unchanged", h, got, refused)
			}
		} else if refused.Code == "" || refused.Reason == "" {
			t.Errorf("got refusal %+v, want a code and a reason", refused)
		}
		if resp, err := parseHelloResponse(frame); err == nil {
			if got, err := parseHelloResponse(resp.frame()[2:]); err != nil || got != resp {
				t.Errorf("round trip of %+v: got %+v, %v, want it unchanged", resp, got, err)
			}
		}
	})
}
