package ingest

import (
	"bufio"
	"encoding/hex"
	"encoding/json"
	"os"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// recordedFrame is a row of wire-odd.jsonl: a malformed, unusual or misdirected message, and how LMCache 0.5.6 reacted
// to it.
type recordedFrame struct {
	Name   string
	Frame  *string             `json:"frame_hex"`
	Frames []string            `json:"frames_hex"`
	Live   map[string]struct { // LMCache's reaction, by socket
		Loop    string // "ends" if its receive loop crashed
		Reply   *struct{ Type string }
		KeysNow *int64 `json:"keys_now"` // its key count afterward
	}
}

func loadRecordedFrames(t *testing.T) []recordedFrame {
	t.Helper()
	f, err := os.Open("../testdata/wire-odd.jsonl")
	testutil.Must(t, err)
	defer f.Close()
	var rows []recordedFrame
	lines := bufio.NewScanner(f)
	lines.Buffer(nil, 1<<20)
	for lines.Scan() {
		var row recordedFrame
		testutil.Must(t, json.Unmarshal(lines.Bytes(), &row))
		rows = append(rows, row)
	}
	testutil.Must(t, lines.Err())
	if len(rows) < 150 {
		t.Fatalf("got %d rows, want at least 150", len(rows))
	}
	return rows
}

// frames returns the row's message as a DEALER (with a delimiter) or PUSH sends it.
func (o recordedFrame) frames(t *testing.T, delimiter bool) [][]byte {
	t.Helper()
	texts := o.Frames
	if o.Frame != nil {
		texts = []string{*o.Frame}
	}
	var out [][]byte
	if delimiter && o.Frame != nil {
		out = append(out, nil)
	}
	for _, s := range texts {
		b, err := hex.DecodeString(s)
		testutil.Must(t, err)
		out = append(out, b)
	}
	return out
}

// registerRecordedWorkers registers the two workers that LMCache was recorded with.
func (ts *testServer) registerRecordedWorkers() {
	ts.t.Helper()
	d := ts.dialReply()
	for i, instance := range []string{"inst-a", "inst-b"} {
		m := registerMsg(instance)
		m.WorkerID, m.IP, m.Port, m.PeerInitURL = 0, "127.0.0.1", int64(1+i), nil
		wantType(ts.t, d.call(m), "RegisterRetMsg")
	}
}

// TestRouter_MalformedFrames tests that both ROUTER sockets respond to each recorded frame with the same message type
// as LMCache. A rejected frame must not change the state or break the socket.
func TestRouter_MalformedFrames(t *testing.T) {
	for socket, dial := range map[string]func(*testServer) *client{
		"reply":     (*testServer).dialReply,
		"heartbeat": (*testServer).dialHeartbeat,
	} {
		t.Run(socket, func(t *testing.T) {
			ts := startServer(t, nil)
			ts.registerRecordedWorkers()
			c := dial(ts)
			probe := heartbeatMsg("inst-b") // a valid request that follows each row
			probe.WorkerID, probe.IP, probe.Port, probe.PeerInitURL = 0, "127.0.0.1", 2, nil
			for _, row := range loadRecordedFrames(t) {
				want, recorded := row.Live[socket]
				if !recorded {
					continue
				}
				ts.waitApplied()
				before := ts.log.Registry().Digest()
				c.sendFrames(row.frames(t, true)...)
				c.sendRequest(probe)
				resp := c.receive()
				// Every row but these two gets a response, which precedes the probe's.
				answered := row.Name != "layout_no_delimiter" && row.Name != "layout_only_delimiter"
				if answered {
					if m := c.receive(); m.Type() != "HeartbeatRetMsg" {
						t.Fatalf("%s: response to the probe = %s, want HeartbeatRetMsg", row.Name, m.Type())
					}
				}
				mustMatch := want.Reply != nil && !slices.Contains(acceptedOnlyByKvctrl, row.Name)
				if mustMatch && (!answered || resp.Type() != want.Reply.Type) {
					t.Errorf("%s: response = %s, want %s", row.Name, resp.Type(), want.Reply.Type)
				}
				if resp.Type() == "ErrorMsg" && resp.(*lmcache.ErrorMsg).Error == "" {
					t.Errorf("%s: got an empty ErrorMsg, want a reason", row.Name)
				}
				ts.waitApplied()
				if resp.Type() == "ErrorMsg" && ts.log.Registry().Digest() != before {
					t.Errorf("%s: the digest changed, want no effect from a rejected frame", row.Name)
				}
			}
		})
	}
}

// TestPull_MalformedFrames tests that the PULL socket admits the keys that LMCache admits for each recorded frame. A
// frame that crashes LMCache's receive loop must not change the state or break the socket.
func TestPull_MalformedFrames(t *testing.T) {
	ts := startServer(t, nil)
	p := ts.dialPull()
	for _, row := range loadRecordedFrames(t) {
		want, recorded := row.Live["pull"]
		if !recorded {
			continue
		}
		ts.registerRecordedWorkers() // This clears their keys.
		ts.waitApplied()
		before, bad := ts.log.Registry().Digest(), ts.badFrames()
		messages := ts.server.Stats().Pull.Messages
		frames := row.frames(t, false)
		p.sendFrames(frames...)
		probe := admitMsg("inst-b", "probe", 0, 77)
		probe.WorkerID = 0
		eventually(t, row.Name+" is read", func() bool {
			return ts.server.Stats().Pull.Messages == messages+uint64(len(frames))
		})
		ts.waitApplied()
		keys := ts.log.Registry().Totals().Keys
		switch {
		case want.Loop == "ends" && ts.badFrames() > bad && len(frames) == 1:
			if ts.log.Registry().Digest() != before {
				t.Errorf("%s: the digest changed, want no effect from a bad frame", row.Name)
			}
		case want.KeysNow != nil && keys < *want.KeysNow && !slices.Contains(pythonOnly, row.Name):
			t.Errorf("%s: got %d keys, want at least %d", row.Name, keys, *want.KeysNow)
		}

		p.send(probe)
		eventually(t, "the socket still works after "+row.Name, func() bool {
			return len(ts.log.Registry().Holders(77)) == 1
		})
	}
}

// The rows in which we deliberately differ from LMCache 0.5.6.
var (
	// acceptedOnlyByKvctrl are requests that LMCache rejects: they have the fields of older releases, or an address
	// that it cannot connect to.
	acceptedOnlyByKvctrl = []string{
		"field_missing_nullable", "old_register_distributed_url", "old_heartbeat_distributed_url", "json_old_register",
		"register_port_negative", "register_ip_not_an_address",
	}
	// pythonOnly are frames that only Python's JSON parser accepts, and nobody sends.
	pythonOnly = []string{
		"json_key_2_64", "json_key_below_int64", "json_nan_extra", "json_lone_surrogate", "json_utf16",
		"json_nested_900",
	}
)
