package lmcache

import (
	"bytes"
	"errors"
	"fmt"
	"math"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/encoding/msgpack"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

func TestDecode_DoesNotAliasFrame(t *testing.T) {
	for _, row := range wireRows(t) {
		frame := unhex(t, row.MsgpackHex)
		m, err := Decode(frame)
		if err != nil {
			continue
		}
		want, err := Decode(slices.Clone(frame))
		if err != nil {
			t.Fatal(err)
		}
		for i := range frame {
			frame[i] = 0xc1 // never valid as a MessagePack format byte
		}
		if !reflect.DeepEqual(m, want) {
			t.Errorf("%s: the message changed with its frame: %+v", row.Name, m)
		}
	}
}

func TestDecode_OlderNames(t *testing.T) {
	const head = `{"type":"RegisterMsg","instance_id":"i","worker_id":0,"ip":"h","port":1`
	tests := []struct {
		name, rest string
		want       *string
	}{
		{"neither", "", nil},
		{"present", `,"peer_init_url":"p"`, new("p")},
		{"older", `,"distributed_url":"d"`, new("d")},
		{"older nil", `,"distributed_url":null`, nil},
		{"both, older last", `,"peer_init_url":"p","distributed_url":"d"`, new("p")},
		{"both, older first", `,"distributed_url":"d","peer_init_url":"p"`, new("p")},
		{"both, present one nil", `,"distributed_url":"d","peer_init_url":null`, nil},
		{"older is an unknown field then", `,"peer_init_url":"p","distributed_url":[1]`, new("p")},
		{"older twice", `,"distributed_url":"c","distributed_url":"d"`, new("d")},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			m, err := Decode([]byte(head + tt.rest + "}"))
			if err != nil {
				t.Fatal(err)
			}
			if got := m.(*RegisterMsg).PeerInitURL; !reflect.DeepEqual(got, tt.want) {
				t.Errorf("got %v, want %v", got, tt.want)
			}
		})
	}
}

func TestDecode_Defaults(t *testing.T) {
	tests := []struct {
		frame string
		want  Message
	}{
		{`{"type":"MoveWorkerMsg","worker_event_id":"e","old_position":"L","new_position":["u","L"]}`,
			&MoveWorkerMsg{WorkerEventID: "e", OldPosition: "L", NewPosition: [2]string{"u", "L"}, Copy: new(true)}},
		{`{"type":"MoveMsg","event_id":"e","old_position":["i","L"],"new_position":["j","L"]}`,
			&MoveMsg{EventID: "e", OldPosition: [2]string{"i", "L"}, NewPosition: [2]string{"j", "L"},
				Copy: new(false)}},
		{`{"type":"CompressMsg","event_id":"e","instance_id":"i","method":"m","location":"L"}`,
			&CompressMsg{EventID: "e", InstanceID: "i", Method: "m", Location: "L"}},
		{`{"type":"HeartbeatRetMsg"}`, &HeartbeatRetMsg{}},
		{`{"type":"HeartbeatRetMsg","commands":[{"command_type":"full_sync","args":{"a":[1]}}]}`,
			&HeartbeatRetMsg{Commands: []HeartbeatCommand{{CommandType: "full_sync",
				Args: []byte("\xdf\x00\x00\x00\x01\xa1a\xdd\x00\x00\x00\x01\x01")}}}},
		{`{"type":"FullSyncStatusRetMsg","sync_id":"s","is_complete":true,"global_progress":1,"can_exit_freeze":true}`,
			&FullSyncStatusRetMsg{SyncID: "s", IsComplete: true, GlobalProgress: 1, CanExitFreeze: true}},
	}
	for _, tt := range tests {
		m, err := Decode([]byte(tt.frame))
		if err != nil {
			t.Errorf("%s: %v", tt.frame, err)
		} else if !reflect.DeepEqual(m, tt.want) {
			t.Errorf("%s:\n got %+v\nwant %+v", tt.frame, m, tt.want)
		}
	}
}

func TestDecode_MapsKeepOrderAndLastValue(t *testing.T) {
	m, err := Decode(
		[]byte(`{"type":"LookupRetMsg","event_id":"e","layout_info":{"b":["L",1],"a":["L",2],"b":["M",3]}}`))
	if err != nil {
		t.Fatal(err)
	}
	want := &LookupRetMsg{EventID: "e", LayoutInfo: []InstanceLayout{{"b", "M", 3}, {"a", "L", 2}}}
	if !reflect.DeepEqual(m, want) {
		t.Errorf("got %+v, want %+v", m, want)
	}
}

func TestDecode_ErrorText(t *testing.T) {
	tests := []struct{ frame, want string }{
		{"", "empty frame"},
		{`{"type":"NoSuchMsg"}`, `unknown message type "NoSuchMsg"`},
		{`{"type":"ErrorMsg"}`, `ErrorMsg: field error is missing`},
		{`{"type":"ErrorMsg","error":5}`, `ErrorMsg: error: want str, got int`},
		{`{"type":"BatchedKVOperationMsg","operations":[{"op_type":"admit","key":1,"seq_num":0},{"op_type":"touch"}]}`,
			`BatchedKVOperationMsg: operations[1].op_type: want admit or evict, got "touch"`},
		{`{"type":"BatchedKVOperationMsg","operations":[{"op_type":"admit","key":"` + strings.Repeat("k", 60) + `"}]}`,
			`BatchedKVOperationMsg: operations[0].key: no chunk hash in key "` + strings.Repeat("k", 48) +
				`"... (60 bytes)`},
		{`{"type":"FullSyncBatchMsg","keys":[1,true]}`, `FullSyncBatchMsg: keys[1]: want int, bin or str, got bool`},
		{`{"type":"RegisterMsg","port":18446744073709551615}`,
			`RegisterMsg: port: 18446744073709551615 is above 2^63-1`},
		{`{"type":"ErrorMsg","error":5x}`, `json is invalid at byte 27: "5x}"`},
	}
	for _, tt := range tests {
		_, err := Decode([]byte(tt.frame))
		if err == nil || err.Error() != tt.want {
			t.Errorf("%s:\n got %v\nwant %s", tt.frame, err, tt.want)
		}
		wrapped := fmt.Errorf("frame 3: %w", err)
		if r := ReasonOf(wrapped); !slices.Contains(Reasons(), r) {
			t.Errorf("%s: reason %q is none of Reasons", tt.frame, r)
		}
	}
	if r := ReasonOf(errors.New("other")); r != "" {
		t.Errorf("reason %q of another error", r)
	}
}

// TestDecode_Depth checks that the limit for a skipped field is the same in both encodings.
func TestDecode_Depth(t *testing.T) {
	for _, tt := range []struct {
		depth int
		want  Reason
	}{
		{depth: 1},
		{depth: msgpack.MaxDepth - 1},
		{depth: msgpack.MaxDepth},
		{depth: msgpack.MaxDepth + 1, want: ReasonDepth},
		{depth: 100_000, want: ReasonDepth},
	} {
		// The unknown field x holds nested arrays: 0x91 starts an array of one element, and 0x90 is an empty one.
		packed := "\x83\xa4type\xa8ErrorMsg\xa5error\xa1a\xa1x" + strings.Repeat("\x91", tt.depth-1) + "\x90"
		if _, err := Decode([]byte(packed)); ReasonOf(err) != tt.want {
			t.Errorf("msgpack %d deep: error %v, want reason %q", tt.depth, err, tt.want)
		}
		// In JSON the message itself is the first level.
		text := `{"type":"ErrorMsg","error":"a","x":` + strings.Repeat("[", tt.depth-1) +
			strings.Repeat("]", tt.depth-1) + "}"
		if tt.depth == 1 {
			text = `{"type":"ErrorMsg","error":"a"}`
		}
		if _, err := Decode([]byte(text)); ReasonOf(err) != tt.want {
			t.Errorf("json %d deep: error %v, want reason %q", tt.depth, err, tt.want)
		}
	}
}

func TestDecode_JSON(t *testing.T) {
	const head = `{"type":"KVAdmitMsg","instance_id":"i","worker_id":0,"location":"L","key":`
	tests := []struct {
		name, key string
		want      Key
		reason    Reason
	}{
		{"zero", `0`, 0, ""},
		{"minus zero", `-0`, 0, ""},
		{"int64 min", `-9223372036854775808`, 1 << 63, ""},
		{"uint64 max", `18446744073709551615`, 1<<64 - 1, ""},
		{"2^64", `18446744073709551616`, 0, ReasonRange},
		{"2^53+1", `9007199254740993`, 9007199254740993, ""},
		{"leading zero", `01`, 0, ReasonSyntax},
		{"fraction", `1.0`, 0, ReasonType},
		{"exponent", `1e3`, 0, ReasonType},
		{"no digits after point", `1.`, 0, ReasonSyntax},
		{"no digits after e", `1e+`, 0, ReasonSyntax},
		{"sign alone", `-`, 0, ReasonSyntax},
		{"beyond float64", `1e999`, 0, ReasonRange},
		{"NaN", `NaN`, 0, ReasonSyntax},
		{"true", `true`, 0, ReasonType},
		{"truth", `truth`, 0, ReasonSyntax},
		{"escapes", `"\u0035\u0046"`, 0x5f, ""},
		{"bad escape", `"\x"`, 0, ReasonSyntax},
		{"short escape", `"\u00"`, 0, ReasonSyntax},
		{"high surrogate alone", `"\ud83d"`, 0, ReasonUTF8},
		{"two high surrogates", `"\ud83d\ud83d"`, 0, ReasonUTF8},
		{"low surrogate alone", `"\ude00"`, 0, ReasonUTF8},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			m, err := Decode([]byte(head + tt.key + "}"))
			if ReasonOf(err) != tt.reason {
				t.Fatalf("error %v, want reason %q", err, tt.reason)
			}
			if err == nil && m.(*KVAdmitMsg).Key != tt.want {
				t.Errorf("key %d, want %d", m.(*KVAdmitMsg).Key, tt.want)
			}
		})
	}
	m, err := Decode([]byte(`{"type":"ErrorMsg","error":"\"\\\/\b\f\n\r\té\ud83d\ude00\uFFFD\\ufffd` +
		"\u00e9\ufffd" + `"}`))
	if err != nil || m.(*ErrorMsg).Error != "\"\\/\b\f\n\r\té😀\ufffd\\ufffdé\ufffd" {
		t.Errorf("escapes: %+v, %v", m, err)
	}
}

// batchBeforeOperations is a batch in MessagePack, up to the value of its last field.
const batchBeforeOperations = "\x85\xa4type\xb5BatchedKVOperationMsg" +
	"\xabinstance_id\xa1i\xa9worker_id\x00\xa8location\xa1L\xaaoperations"

// TestDecode_Allocation checks that declared lengths are not allocated.
func TestDecode_Allocation(t *testing.T) {
	// MessagePack headers. The huge ones declare 2^32-1 elements, and the long ones 2^16.
	const (
		hugeArray  = "\xdd\xff\xff\xff\xff"
		hugeMap    = "\xdf\xff\xff\xff\xff"
		hugeString = "\xdb\xff\xff\xff\xff"
		longArray  = "\xdd\x00\x01\x00\x00"
		longMap    = "\xdf\x00\x01\x00\x00"
	)
	// The shortest MessagePack values.
	const (
		one         = "\x01"
		emptyMap    = "\x80"
		emptyString = "\xa0"
		emptyLayout = "\x94\xa0\xa0\x00\xa0" // ["", "", 0, ""]
	)
	frames := map[string]string{
		"operations":       batchBeforeOperations + hugeArray + emptyMap,
		"operations, long": batchBeforeOperations + longArray + strings.Repeat(emptyMap, 1<<16),
		"keys":             "\x82\xa4type\xb0FullSyncBatchMsg\xa4keys" + hugeArray + one,
		"tokens":           "\x82\xa4type\xa9LookupMsg\xa6tokens" + hugeArray + one,
		"extra_config":     "\x82\xa4type\xaeRegisterRetMsg\xacextra_config" + hugeMap + emptyString,
		"extra_config, bad": "\x82\xa4type\xaeRegisterRetMsg\xacextra_config" + longMap +
			strings.Repeat(emptyString, 1<<17-1) + one,
		"layout_info, long": "\x82\xa4type\xb6BatchedP2PLookupRetMsg\xablayout_info" + longArray +
			strings.Repeat(emptyLayout, 1<<16),
		"worker_infos": "\x82\xa4type\xb5QueryWorkerInfoRetMsg\xacworker_infos" + longArray +
			strings.Repeat(one, 1<<16),
		"message":      hugeMap + "\xa4type\xa8ErrorMsg",
		"string":       "\x82\xa4type\xa8ErrorMsg\xa5error" + hugeString,
		"json":         `{"type":"LookupMsg","event_id":"","tokens":[` + strings.Repeat("1,", 1<<16) + `1]}`,
		"json, nested": `{"type":"ErrorMsg","error":"","x":[` + strings.Repeat("[],", 1<<16) + `[]]}`,
	}
	for name, frame := range frames {
		got := testutil.Allocated(func() { _, _ = Decode([]byte(frame)) })
		if limit := allocLimit(len(frame)); got > limit {
			t.Errorf("%s: %d bytes allocated for a frame of %d, want at most %d", name, got, len(frame), limit)
		}
	}
}

// allocLimit is what Decode may allocate for a frame of n bytes: see its comment,
// with room for the frame itself and for the runtime.
func allocLimit(n int) uint64 { return 64*uint64(n) + 16<<10 }

func TestDecode_BatchAllocatesPerMessage(t *testing.T) {
	small, large := Append(nil, batchOf(10)), Append(nil, batchOf(1000))
	count := func(frame []byte) float64 {
		return testing.AllocsPerRun(100, func() {
			if _, err := Decode(frame); err != nil {
				t.Fatal(err)
			}
		})
	}
	if a, b := count(small), count(large); a != b || b > 5 {
		t.Errorf("%v allocations for 10 operations, %v for 1000", a, b)
	}
}

// batchOf returns a batch as sent by a worker with a digest algorithm.
func batchOf(n int) *BatchedKVOperationMsg {
	m := &BatchedKVOperationMsg{InstanceID: "vllm-0", WorkerID: 1, Location: "LocalCPUBackend"}
	for i := range n {
		op := KVOp{Key: Key(i) * 0x9e3779b97f4a7c15, Seq: int64(100_000 + i)}
		if i%4 == 3 {
			op.Kind = Evict
		}
		m.Operations = append(m.Operations, op)
	}
	return m
}

// TestDecode_OperationForms checks that the fast path and the general one agree on every
// form.
func TestDecode_OperationForms(t *testing.T) {
	ints := []string{
		"\x07",                                 // positive fixint
		"\xff",                                 // negative fixint
		"\xcc\x07",                             // uint8
		"\xcd\x00\x07",                         // uint16
		"\xce\x00\x00\x00\x07",                 // uint32
		"\xcf\x00\x00\x00\x00\x00\x00\x00\x07", // uint64
		"\xd0\xf7",                             // int8
		"\xd1\xff\xf7",                         // int16
		"\xd2\xff\xff\xff\xf7",                 // int32
		"\xd3\xff\xff\xff\xff\xff\xff\xff\xf7", // negative int64
		"\xd3\x00\x00\x00\x00\x00\x00\x00\x07", // positive int64
	}
	pad := strings.Repeat("\x00", opWindow)
	for _, kind := range []string{"admit", "evict"} {
		for _, k := range ints {
			for _, seq := range ints {
				usual := "\x83\xa7op_type\xa5" + kind + "\xa3key" + k + "\xa7seq_num" + seq
				var fast KVOp
				if size := fastOperation([]byte(usual+pad), &fast); size != len(usual) {
					t.Fatalf("%x: fast path takes %d of %d bytes", usual, size, len(usual))
				}
				var general KVOp
				other := "\x83\xa3key" + k + "\xa7seq_num" + seq + "\xa7op_type\xa5" + kind
				r := readerOf([]byte(other))
				r.fields(r.mapLen(), reflect.ValueOf(&general).Elem(), operationFields, "")
				if r.err != nil {
					t.Fatal(r.err)
				}
				if fast != general {
					t.Errorf("%x: fast path %+v, general path %+v", usual, fast, general)
				}
			}
		}
	}
}

// A sequence number above 2^63-1 is read as 2^63-1, so that the key is not lost.
func TestDecode_SeqBeyondInt64(t *testing.T) {
	const (
		maxUint64    = "\xcf\xff\xff\xff\xff\xff\xff\xff\xff"
		op           = "\x83\xa7op_type\xa5admit\xa3key\x07\xa7seq_num" + maxUint64
		arrayOfThree = "\x93"
	)
	frame := batchBeforeOperations + arrayOfThree + op + op + op
	m, err := Decode([]byte(frame))
	if err != nil {
		t.Fatal(err)
	}
	for i, got := range m.(*BatchedKVOperationMsg).Operations {
		if want := (KVOp{Key: 7, Seq: math.MaxInt64}); got != want {
			t.Errorf("operation %d: %+v, want %+v", i, got, want)
		}
	}
	frame = "\x86\xa4type\xaaKVAdmitMsg\xabinstance_id\xa1i\xa9worker_id\x00\xa3key\x07\xa8location\xa1L\xa7seq_num" +
		maxUint64
	if m, err = Decode([]byte(frame)); err != nil || m.(*KVAdmitMsg).SeqNum != math.MaxInt64 {
		t.Errorf("single admit: %+v, %v", m, err)
	}
}

func TestAppend_Generations(t *testing.T) {
	register := &RegisterMsg{InstanceID: "i", WorkerID: 1, IP: "10.0.0.1", Port: 8001, PeerInitURL: new("h:1")}
	admit := &KVAdmitMsg{InstanceID: "i", WorkerID: 1, Key: Key(1<<64 - 5), Location: "LocalCPUBackend"}
	tests := []struct {
		name string
		m    Message
		o    Options
		want string
	}{
		{
			name: "register",
			m:    register,
			want: "\x86\xa4type\xabRegisterMsg\xabinstance_id\xa1i\xa9worker_id\x01\xa2ip\xa810.0.0.1" +
				"\xa4port\xcd\x1f\x41\xadpeer_init_url\xa3h:1",
		},
		{
			name: "register 0.3.9",
			m:    register,
			o:    Options{Gen: Gen0309},
			want: "\x86\xa4type\xabRegisterMsg\xabinstance_id\xa1i\xa9worker_id\x01\xa2ip\xa810.0.0.1" +
				"\xa4port\xcd\x1f\x41\xafdistributed_url\xa3h:1",
		},
		{
			name: "admit 0.3.9", // The key is -5, and there is no seq_num.
			m:    admit,
			o:    Options{Gen: Gen0309, SignedKeys: true},
			want: "\x85\xa4type\xaaKVAdmitMsg\xabinstance_id\xa1i\xa9worker_id\x01\xa3key\xfb" +
				"\xa8location\xafLocalCPUBackend",
		},
	}
	for _, tt := range tests {
		if got := AppendWith([]byte{}, tt.m, tt.o); !bytes.Equal(got, []byte(tt.want)) {
			t.Errorf("%s:\n got %x\nwant %x", tt.name, got, tt.want)
		}
	}
}

func TestPlaneOf(t *testing.T) {
	tests := []struct {
		m    Message
		want Plane
	}{
		{&RegisterMsg{}, PlaneWorker}, {&FullSyncStatusMsg{}, PlaneWorker}, {&RegisterRetMsg{}, PlaneResponse},
		{&ClearWorkerMsg{}, PlaneCommand}, {&ClearWorkerRetMsg{}, PlaneCommandResponse},
		{&ClearMsg{}, PlaneOrchestrator},
		{&LookupMsg{}, PlaneOrchestrator}, {&LookupRetMsg{}, PlaneOrchestrator}, {&ErrorMsg{}, PlaneError},
		{nil, PlaneUnknown},
	}
	for _, tt := range tests {
		if got := PlaneOf(tt.m); got != tt.want {
			t.Errorf("%T: plane %d, want %d", tt.m, got, tt.want)
		}
		if got := IsOrchestrator(tt.m); got != (tt.want == PlaneOrchestrator) {
			t.Errorf("%T: IsOrchestrator %t", tt.m, got)
		}
	}
	// The recorded direction of each type must match the table.
	planes := map[string]Plane{
		"worker->controller": PlaneWorker, "reply controller->worker": PlaneResponse,
		"controller->worker": PlaneCommand, "reply worker->controller": PlaneCommandResponse,
		"orchestrator->controller": PlaneOrchestrator, "reply controller->orchestrator": PlaneOrchestrator,
	}
	for _, row := range wireRows(t) {
		name, _, _ := strings.Cut(row.Name, "/")
		if got := typeByName[name].plane; name != "ErrorMsg" && got != planes[row.Direction] {
			t.Errorf("%s: plane %d, recorded direction %q", name, got, row.Direction)
		}
	}
}
