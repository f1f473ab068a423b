package kvevents

import (
	"bufio"
	"bytes"
	"encoding/hex"
	"encoding/json"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
)

// recording is one line of testdata/kv-events.jsonl.
type recording struct {
	Name     string
	Kind     string
	Frames   []string          `json:"frames_hex"`
	Messages [][]string        `json:"messages_hex"`
	Request  []string          `json:"request_hex"`
	Value    any               // the payload as the reference decoder returned it
	Decoders map[string]string // router -> "ok", or the error of the router's decoder
}

func readRecordings(t testing.TB) []recording {
	t.Helper()
	f, err := os.Open("testdata/kv-events.jsonl")
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	var all []recording
	for s := bufio.NewScanner(f); s.Scan(); {
		var r recording
		d := json.NewDecoder(bytes.NewReader(s.Bytes()))
		d.UseNumber()
		if err := d.Decode(&r); err != nil {
			t.Fatal(err)
		}
		all = append(all, r)
	}
	if len(all) < 40 {
		t.Fatalf("got %d recordings, want at least 40", len(all))
	}
	return all
}

func findRecording(t testing.TB, name string) recording {
	t.Helper()
	all := readRecordings(t)
	i := slices.IndexFunc(all, func(r recording) bool { return r.Name == name })
	if i < 0 {
		t.Fatalf("got no recording named %s", name)
	}
	return all[i]
}

func decodeFrames(t testing.TB, hexFrames []string) [][]byte {
	t.Helper()
	out := make([][]byte, len(hexFrames))
	for i, s := range hexFrames {
		b, err := hex.DecodeString(s)
		if err != nil {
			t.Fatal(err)
		}
		out[i] = b
	}
	return out
}

func TestRead_MatchesRecordedValueOfEveryLiveMessage(t *testing.T) {
	var b Batch // reused, as in a subscriber
	numLive := 0
	for _, r := range readRecordings(t) {
		messages := r.Messages
		values := []any{}
		switch r.Kind {
		case "live":
			messages = [][]string{r.Frames}
			values = append(values, r.Value)
		case "live-recorded":
			for _, v := range r.Value.([]any) {
				values = append(values, v.([]any)[2]) // after the topic and the sequence number
			}
		default:
			continue
		}
		for i, message := range messages {
			numLive++
			_, payload, ok := Split(decodeFrames(t, message))
			if !ok {
				t.Fatalf("%s: got false from Split, want a valid message", r.Name)
			}
			if err := b.Read(payload); err != nil {
				t.Errorf("%s: got error %v, want none", r.Name, err)
				continue
			}
			diff := cmp.Diff(batchFromJSON(t, values[i]), b, cmpopts.IgnoreUnexported(Batch{}), cmpopts.EquateEmpty())
			if diff != "" {
				t.Errorf("%s (-recorded +read):\n%s", r.Name, diff)
			}
		}
	}
	if numLive < 45 {
		t.Errorf("got %d live messages, want at least 45", numLive)
	}
}

// batchFromJSON converts the recorded JSON value of a payload into the Batch that Read must return.
func batchFromJSON(t *testing.T, value any) Batch {
	list := value.([]any)
	b := Batch{Time: jsonNumber(list[0]), Rank: -1}
	if len(list) > 2 && list[2] != nil {
		b.Rank = int64(jsonNumber(list[2]))
	}
	for _, v := range list[1].([]any) {
		fields, isMap := v.(map[string]any)
		if !isMap {
			fields = nameArrayFields(t, v.([]any))
		}
		b.Events = append(b.Events, eventFromJSON(fields))
	}
	return b
}

// nameArrayFields converts an array-encoded event into the equivalent map.
func nameArrayFields(t *testing.T, list []any) map[string]any {
	names := map[string][]string{
		"BlockStored": {"type", "block_hashes", "parent_block_hash", "token_ids", "block_size", "lora_id", "medium",
			"lora_name", "extra_keys", "group_idx", "kv_cache_spec_kind", "kv_cache_spec_sliding_window"},
		"BlockRemoved":     {"type", "block_hashes", "medium", "group_idx"},
		"AllBlocksCleared": {"type"},
	}[list[0].(string)]
	if len(list) > len(names) {
		t.Fatalf("got %d fields in a %v event, want at most %d", len(list), list[0], len(names))
	}
	fields := map[string]any{}
	for i, v := range list {
		fields[names[i]] = v
	}
	return fields
}

// eventFromJSON converts the recorded fields of an event into an Event.
func eventFromJSON(fields map[string]any) Event {
	text := func(name string) string {
		s, _ := fields[name].(string)
		return s
	}
	e := Event{
		Kind: map[string]Kind{"BlockStored": Stored, "BlockRemoved": Removed,
			"AllBlocksCleared": Cleared}[text("type")],
		Medium: text("medium"), LoRA: text("lora_name"), Salt: text("cache_salt"),
		Attention: text("kv_cache_spec_kind"), Remote: text("locality") == "REMOTE",
		BlockSize: int(jsonNumber(fields["block_size"])), Group: int(jsonNumber(fields["group_idx"])),
	}
	for _, h := range jsonList(fields["block_hashes"]) {
		e.Hashes = append(e.Hashes, hashFromJSON(h))
	}
	for _, n := range jsonList(fields["token_ids"]) {
		e.Tokens = append(e.Tokens, uint32(jsonNumber(n)))
	}
	if parent := fields["parent_block_hash"]; parent != nil {
		e.Parent = hashFromJSON(parent)
		e.HasParent = true
	}
	return e
}

// jsonList returns the elements of a JSON array, or nil for any other value.
func jsonList(v any) []any {
	list, _ := v.([]any)
	return list
}

// jsonNumber returns the value of a JSON number, or 0 for null.
func jsonNumber(v any) float64 {
	if v == nil {
		return 0
	}
	f, _ := v.(json.Number).Float64()
	return f
}

// hashFromJSON converts a recorded block hash, which is a signed or unsigned integer or a hexadecimal digest.
func hashFromJSON(v any) uint64 {
	if digest, ok := v.(map[string]any); ok {
		s := digest["hex"].(string)
		n, _ := strconv.ParseUint(s[len(s)-16:], 16, 64)
		return n
	}
	s := v.(json.Number).String()
	if strings.HasPrefix(s, "-") {
		n, _ := strconv.ParseInt(s, 10, 64)
		return uint64(n)
	}
	n, _ := strconv.ParseUint(s, 10, 64)
	return n
}

// The two recordings are replay responses with and without topics. Both were requested from sequence number 1.
func TestSplit_ParsesRecordedReplayResponses(t *testing.T) {
	numResponses := 0
	for _, r := range readRecordings(t) {
		if r.Kind != "replay" {
			continue
		}
		numResponses++
		if request := decodeFrames(t, r.Request); !bytes.Equal(request[1], SequenceFrame(1)) {
			t.Errorf("%s: got request frame %x, want the recorded %x", r.Name, SequenceFrame(1), request[1])
		}
		for i, v := range r.Value.([]any) {
			want := v.([]any) // the number of frames, the sequence number and the size of the payload
			n, payload, ok := Split(decodeFrames(t, r.Messages[i]))
			if !ok || float64(n) != jsonNumber(want[1]) || float64(len(payload)) != jsonNumber(want[2]) {
				t.Errorf("%s, message %d: got sequence number %d, %d bytes and ok %t, want %v and %v bytes",
					r.Name, i, n, len(payload), ok, want[1], want[2])
			}
			if last := i == len(r.Messages)-1; last != (n == EndOfReplay) {
				t.Errorf("%s, message %d: got sequence number %d, want EndOfReplay only at the end", r.Name, i, n)
			}
		}
	}
	if numResponses != 2 {
		t.Errorf("got %d replay responses, want 2", numResponses)
	}
}

// All routers accepted these recordings, except that vllm-router 0.1.17 does not decode arrays.
func TestAppendBatch_ReproducesPayloadsThatRoutersAccepted(t *testing.T) {
	for name, form := range map[string]Form{
		"kvctrl/chunk-256-as-16-blocks":       Maps,
		"vllm-0.24.0/removed-and-cleared":     Maps,
		"kvctrl/chunk-256-as-16-blocks-array": Arrays,
		"vllm-0.11.1/removed-and-cleared":     Arrays,
	} {
		r := findRecording(t, name)
		for router, result := range r.Decoders {
			if result != "ok" && (form == Maps || router != "vllm-router 0.1.17") {
				t.Fatalf("%s: got result %q from %s, want ok", name, result, router)
			}
		}
		payload := decodeFrames(t, r.Frames)[2]
		var b Batch
		if err := b.Read(payload); err != nil {
			t.Fatal(err)
		}
		// vLLM's newest encoder writes a longer header than 8 fields need.
		payload = bytes.Replace(payload, []byte{0xde, 0, 8}, []byte{0x88}, 1)
		if got := AppendBatch(nil, b.Time, b.Events, form); !bytes.Equal(got, payload) {
			t.Errorf("%s:\n got %x\nwant %x", name, got, payload)
		}
	}
}
