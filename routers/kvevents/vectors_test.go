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

// row is a line of testdata/kv-events.jsonl.
type row struct {
	Name     string
	Kind     string
	Frames   []string   `json:"frames_hex"`
	Messages [][]string `json:"messages_hex"`
	Request  []string   `json:"request_hex"`
	Value    any
	Decoders map[string]string
}

func rows(t testing.TB) []row {
	t.Helper()
	f, err := os.Open("testdata/kv-events.jsonl")
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	var all []row
	for s := bufio.NewScanner(f); s.Scan(); {
		var r row
		d := json.NewDecoder(bytes.NewReader(s.Bytes()))
		d.UseNumber()
		if err := d.Decode(&r); err != nil {
			t.Fatal(err)
		}
		all = append(all, r)
	}
	if len(all) < 40 {
		t.Fatalf("%d rows", len(all))
	}
	return all
}

func find(t testing.TB, name string) row {
	t.Helper()
	all := rows(t)
	i := slices.IndexFunc(all, func(r row) bool { return r.Name == name })
	if i < 0 {
		t.Fatalf("no row %s", name)
	}
	return all[i]
}

func frames(t testing.TB, texts []string) [][]byte {
	t.Helper()
	out := make([][]byte, len(texts))
	for i, s := range texts {
		b, err := hex.DecodeString(s)
		if err != nil {
			t.Fatal(err)
		}
		out[i] = b
	}
	return out
}

// TestReadsEveryRecordedBatch compares each live frame with its recorded value.
func TestReadsEveryRecordedBatch(t *testing.T) {
	var b Batch // used again, as a subscriber does
	live := 0
	for _, r := range rows(t) {
		messages := r.Messages
		values := []any{}
		switch r.Kind {
		case "live":
			messages, values = [][]string{r.Frames}, append(values, r.Value)
		case "live-recorded":
			for _, v := range r.Value.([]any) {
				values = append(values, v.([]any)[2])
			}
		default:
			continue
		}
		for i, message := range messages {
			live++
			_, payload, ok := Split(frames(t, message))
			if !ok {
				t.Fatalf("%s: no message", r.Name)
			}
			if err := b.Read(payload); err != nil {
				t.Errorf("%s: %v", r.Name, err)
				continue
			}
			diff := cmp.Diff(recorded(t, values[i]), b, cmpopts.IgnoreUnexported(Batch{}), cmpopts.EquateEmpty())
			if diff != "" {
				t.Errorf("%s (-recorded +read):\n%s", r.Name, diff)
			}
		}
	}
	if live < 45 {
		t.Errorf("only %d live frames", live)
	}
}

// recorded makes a batch from a recorded value.
func recorded(t *testing.T, value any) Batch {
	list := value.([]any)
	b := Batch{Time: number(list[0]), Rank: -1}
	if len(list) > 2 && list[2] != nil {
		b.Rank = int64(number(list[2]))
	}
	for _, v := range list[1].([]any) {
		fields, isMap := v.(map[string]any)
		if !isMap {
			fields = named(t, v.([]any))
		}
		b.Events = append(b.Events, event(fields))
	}
	return b
}

// named gives the fields of an array their names.
func named(t *testing.T, list []any) map[string]any {
	names := map[string][]string{
		"BlockStored": {"type", "block_hashes", "parent_block_hash", "token_ids", "block_size", "lora_id", "medium",
			"lora_name", "extra_keys", "group_idx", "kv_cache_spec_kind", "kv_cache_spec_sliding_window"},
		"BlockRemoved":     {"type", "block_hashes", "medium", "group_idx"},
		"AllBlocksCleared": {"type"},
	}[list[0].(string)]
	if len(list) > len(names) {
		t.Fatalf("%v has %d fields", list[0], len(list))
	}
	fields := map[string]any{}
	for i, v := range list {
		fields[names[i]] = v
	}
	return fields
}

func event(fields map[string]any) Event {
	text := func(name string) string { s, _ := fields[name].(string); return s }
	e := Event{
		Kind: map[string]Kind{"BlockStored": Stored, "BlockRemoved": Removed,
			"AllBlocksCleared": Cleared}[text("type")],
		Medium: text("medium"), LoRA: text("lora_name"), Salt: text("cache_salt"),
		Attention: text("kv_cache_spec_kind"), Remote: text("locality") == "REMOTE",
		BlockSize: int(number(fields["block_size"])), Group: int(number(fields["group_idx"])),
	}
	for _, h := range list(fields["block_hashes"]) {
		e.Hashes = append(e.Hashes, hash(h))
	}
	for _, n := range list(fields["token_ids"]) {
		e.Tokens = append(e.Tokens, uint32(number(n)))
	}
	if parent := fields["parent_block_hash"]; parent != nil {
		e.Parent, e.HasParent = hash(parent), true
	}
	return e
}

func list(v any) []any { l, _ := v.([]any); return l }

func number(v any) float64 {
	if v == nil {
		return 0
	}
	f, _ := v.(json.Number).Float64()
	return f
}

func hash(v any) uint64 {
	if long, ok := v.(map[string]any); ok {
		s := long["hex"].(string)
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

// TestReadsBothReplayAnswers compares answers of publishers, and that we ask as they were asked.
func TestReadsBothReplayAnswers(t *testing.T) {
	answers := 0
	for _, r := range rows(t) {
		if r.Kind != "replay" {
			continue
		}
		answers++
		if asked := frames(t, r.Request); !bytes.Equal(asked[1], Number(1)) {
			t.Errorf("%s: asked with %x", r.Name, asked[1])
		}
		for i, v := range r.Value.([]any) {
			want := v.([]any)
			n, payload, ok := Split(frames(t, r.Messages[i]))
			if !ok || float64(n) != number(want[1]) || float64(len(payload)) != number(want[2]) {
				t.Errorf("%s: message %d is %d with %d bytes, %v", r.Name, i, n, len(payload), ok)
			}
			if last := i == len(r.Messages)-1; last != (n == End) {
				t.Errorf("%s: message %d has number %d", r.Name, i, n)
			}
		}
	}
	if answers != 2 {
		t.Errorf("%d answers", answers)
	}
}

// TestWritesWhatRoutersAccepted reads recorded frames that all routers took, or the two that take
// arrays, and writes the same bytes.
func TestWritesWhatRoutersAccepted(t *testing.T) {
	for name, form := range map[string]Form{
		"kvctrl/chunk-256-as-16-blocks":       Maps,
		"vllm-0.24.0/removed-and-cleared":     Maps,
		"kvctrl/chunk-256-as-16-blocks-array": Arrays,
		"vllm-0.11.1/removed-and-cleared":     Arrays,
	} {
		r := find(t, name)
		for router, answer := range r.Decoders {
			if answer != "ok" && (form == Maps || router != "vllm-router 0.1.17") {
				t.Fatalf("%s: %s says %s", name, router, answer)
			}
		}
		payload := frames(t, r.Frames)[2]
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
