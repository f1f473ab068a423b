package trace

import (
	"bytes"
	"compress/gzip"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/klauspost/compress/zstd"
	"golang.org/x/text/encoding/unicode"
)

func mustRead(t *testing.T, text string, format Format) *Trace {
	t.Helper()
	trace, err := Read(strings.NewReader(text), format)
	if err != nil {
		t.Fatalf("%.200q: got the error %q, want none", text, err)
	}
	return trace
}

// describe returns the arrival time, the length and the path of each request. For example, "1s 600 [{1 0 512}]" is a
// prompt of 600 tokens that arrives after one second, and whose tokens 0 to 512 are segment 1. Prompts that share a
// prefix have the same segment IDs for it.
func describe(t *Trace) string {
	var values []any
	for _, request := range t.Requests {
		values = append(values, request.Arrival, request.Length, t.Path(nil, &request))
	}
	return fmt.Sprint(values)
}

func gzipped(text string) string {
	var compressed bytes.Buffer
	w := gzip.NewWriter(&compressed)
	fmt.Fprint(w, text)
	w.Close()
	return compressed.String()
}

func TestRead_GivesTheSameRequestsForEverySpelling(t *testing.T) {
	const (
		first  = `{"timestamp": 0, "input_length": 1000, "hash_ids": [0, 1]}`
		second = `{"timestamp": 1500, "input_length": 1100, "hash_ids": [0, 2, 3]}`
		plain  = first + "\n" + second + "\n"
	)
	want := "[0s 1000 [{1 0 512} {2 512 768}] 1.5s 1100 [{1 0 512} {3 512 1024}]]"
	replace := func(pairs ...string) string { return strings.NewReplacer(pairs...).Replace(plain) }
	times := func(a, b string) string {
		return replace(`"timestamp": 0`, `"timestamp": `+a, `"timestamp": 1500`, `"timestamp": `+b)
	}
	utf16, _ := unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewEncoder().String(plain)
	zstdEncoder, _ := zstd.NewWriter(nil)
	for name, text := range map[string]string{
		"plain":              plain,
		"byte-order mark":    "\ufeff" + plain,
		"UTF-16":             utf16,
		"gzip":               gzipped(plain),
		"gzipped UTF-16":     gzipped(utf16),
		"zstd":               string(zstdEncoder.EncodeAll([]byte(plain), nil)),
		"CR":                 replace("\n", "\r"),
		"other fields":       replace("{", `{"text": "a \"}\\", "meta": {"hash_ids": [[], {}], "t": NaN}, `),
		"long line":          replace("{", `{"text": "`+strings.Repeat("x", 3*readSize)+`", `),
		"CRLF, blank lines":  "\r\n" + replace("\n", " \r\n  \r\n"),
		"array":              "[\n" + first + ",\n" + second + "]",
		"indented":           replace(", ", ",\n  "),
		"numbers as floats":  replace("1000", "1000.0", "1500", "1.5e3", "[0, 2", "[0.0, 2"),
		"numbers as strings": replace("1000", `"1000"`, "1500", `"1500"`, "[0, 2", `["0", 2`),
		"64-bit and hex IDs": replace("[0,", "[18446744073709551615,",
			" 1]", " 18446744073709551614]", " 2,", ` "ab",`),
		"later origin":      times("3500000", "3501500"),
		"negative origin":   times("-1500", "0"),
		"Unix seconds":      times("1766743200", "1766743201.5"),
		"Unix milliseconds": times("1766743200000", "1766743201500"),
		"Unix microseconds": times("1766743200000000", "1766743201500000"),
		"Unix nanoseconds":  times("1766743200000000000", "1766743201500000000"),
		"dates":             times(`"2025-12-26T11:00:00+01:00"`, `"2025-12-26 10:00:01.5"`),
		"Qwen-Bailian":      strings.ReplaceAll(times("61.0", "62.5"), "{", `{"parent_chat_id": -1, `),
	} {
		if got := describe(mustRead(t, text, Format{})); got != want {
			t.Errorf("%s: got %+v, want %+v", name, got, want)
		}
	}
	if got := describe(mustRead(t, times("0", "1.5"), Format{TimeUnit: time.Second})); got != want {
		t.Errorf("explicit seconds: got %+v, want %+v", got, want)
	}
	if got := describe(mustRead(t, second+"\n"+first, Format{})); got != want {
		t.Errorf("unsorted rows: got %s, want %s", got, want)
	}
}

// sharedPrefix returns the tokens in the full chunks that two requests share.
func sharedPrefix(t *Trace, i, j int) int {
	a, b := t.Prompt(&t.Requests[i]), t.Prompt(&t.Requests[j])
	n := 0
	for n < min(len(a), len(b)) && a[n] == b[n] {
		n++
	}
	chunkSize := t.Models[t.Requests[i].Model].ChunkSize
	return n / chunkSize * chunkSize
}

// Any two prompts must share the chunks that lie within their common blocks, and no others.
func TestRead_BuildsATreeThatAgreesWithTheHashIDs(t *testing.T) {
	for seed := range uint64(50) {
		random := rand.New(rand.NewPCG(seed, 0))
		format := Format{BlockSize: 1 + random.IntN(9), ChunkSize: 1 + random.IntN(9), TimeUnit: time.Second}
		var text strings.Builder
		prompts := make([][]int, 40) // one element per token
		for i := range prompts {
			var ids []string
			for range 1 + random.IntN(8) {
				id := random.IntN(2)
				ids = append(ids, fmt.Sprint(id))
				prompts[i] = append(prompts[i], slices.Repeat([]int{id}, format.BlockSize)...)
			}
			prompts[i] = prompts[i][:len(prompts[i])-random.IntN(format.BlockSize)]
			fmt.Fprintf(&text, `{"timestamp":%d,"input_length":%d,"hash_ids":[%s]}`,
				i, len(prompts[i]), strings.Join(ids, ","))
		}
		trace := mustRead(t, text.String(), format)
		for i, a := range prompts {
			for j, b := range prompts {
				want := 0
				for want < min(len(a), len(b)) && a[want] == b[want] {
					want++
				}
				if got := sharedPrefix(trace, i, j); got != want/format.ChunkSize*format.ChunkSize {
					t.Fatalf("seed %d, %+v: got %d shared tokens for %v and %v", seed, format, got, a, b)
				}
			}
		}
	}
}

func TestRead_KeepsSharedPrefixesAtEveryBlockSize(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	for _, blockSize := range []int{1, 16, 48, 64, 100, 256, 512, 1024} {
		for _, partialBlock := range []bool{true, false} {
			const sharedBlocks = 3
			var text strings.Builder
			for i := range 50 {
				length := (sharedBlocks+1)*blockSize + random.IntN(20*blockSize)
				ids := make([]string, length/blockSize)
				if partialBlock {
					ids = make([]string, ceilDiv(length, blockSize))
				}
				for j := range ids {
					ids[j] = fmt.Sprint(j)
					if j >= sharedBlocks {
						ids[j] = fmt.Sprint(1000*(i+1) + j)
					}
				}
				fmt.Fprintf(&text, `{"timestamp":%d,"input_length":%d,"hash_ids":[%s]}`+"\n",
					100*i, length, strings.Join(ids, ","))
			}
			for _, format := range []Format{{ChunkSize: 1}, {ChunkSize: 1, BlockSize: blockSize}} {
				trace := mustRead(t, text.String(), format)
				got := sharedPrefix(trace, 0, 1)
				if trace.BlockSize != blockSize || got != sharedBlocks*blockSize {
					t.Errorf("partial block %t, %+v: got block size %d and %d shared tokens, want %d and %d",
						partialBlock, format, trace.BlockSize, got, blockSize, sharedBlocks*blockSize)
				}
			}
		}
	}
}

func TestRead_SharesNoTokensBeyondTheListedBlocks(t *testing.T) {
	const line = `{"timestamp":0,"input_length":40,"hash_ids":[1,2]}` + "\n"
	trace := mustRead(t, line+line, Format{ChunkSize: 4})
	if got := sharedPrefix(trace, 0, 1); trace.BlockSize != 32 || got != 40 {
		t.Errorf("detected: got block size %d and %d shared tokens, want 32 and 40", trace.BlockSize, got)
	}
	if got := sharedPrefix(mustRead(t, line+line, Format{ChunkSize: 4, BlockSize: 16}), 0, 1); got != 32 {
		t.Errorf("block size 16: got %d shared tokens, want 32", got)
	}
}

func FuzzRead(f *testing.F) {
	f.Add(`[{"timestamp":0,"input_length":600,"hash_ids":[1,"a"],"session_id":"s"}]`)
	f.Add(`{"timestamp":1.5,"chunk_size":2,"seq_len":5,"chunk_hashes":["0x1"],"shapes":[[2]],"dtypes":["int8"]}`)
	f.Add(`{"block_size":2,"requests":[{"t":0,"in":3,"hash_ids":[1]}]}`)
	f.Fuzz(func(t *testing.T, text string) {
		trace, err := Read(strings.NewReader(text), Format{})
		if err != nil {
			return
		}
		for _, request := range trace.Requests {
			for _, segment := range trace.Path(nil, &request) {
				if segment.Start >= segment.End || segment.End > request.Length {
					t.Fatalf("got the segment %+v in a prompt of %d tokens", segment, request.Length)
				}
			}
		}
	})
}

func TestRead_RejectsWithTheCause(t *testing.T) {
	line := func(timestamp, length any, ids string) string {
		return fmt.Sprintf(`{"timestamp":%v,"input_length":%v,"hash_ids":%s}`+"\n", timestamp, length, ids)
	}
	spaced := func(interval float64) (text string) {
		for i := range 20 {
			text += line(int(interval*float64(i)), 5, "[1]")
		}
		return text
	}
	good := line(0, 1024, "[0,1]")
	twenty := "[" + strings.Join(slices.Repeat([]string{"1"}, 20), ",") + "]"
	for _, tt := range []struct {
		text   string
		format Format
		want   string
	}{
		{text: " \n", want: "no requests"},
		{text: "[]", want: "no requests"},
		{text: "nonsense", want: `line 1: "nonsense" is not a JSON object`},
		{text: "TIMESTAMP,ContextTokens\n1,2", want: "a table without hash_ids"},
		{text: "{\x00\"\x00", want: `want a field name in double quotes before "\x00`},
		{text: good + "\n// comment\n" + good, want: `line 3: "// comment" is not a JSON object`},
		{text: good + good[:20], want: "line 2: invalid JSON"},
		{text: good + "}" + good, want: `line 2: "}{`},
		{text: "[" + good, want: "invalid JSON"},
		{text: "[" + good + "]" + good, want: "text after the array"},
		{text: gzipped(good)[:30], want: "the compressed file is incomplete"},
		{text: "\xfd7zXZ\x00\x00", want: "compressed with gzip, zstd or bzip2"},
		{text: "PK\x03\x04", want: `"PK\x03\x04" is not a JSON object`},
		{text: strings.Repeat("\x00", 257) + "ustar", want: "is not a JSON object"},
		{text: `{"a":` + strings.Repeat("[", 1000), want: "less nesting"},
		{text: good + `{"chunk_hashes":[]}`, want: "line 2: this is a lookup log, which cannot be combined"},
		{text: `{"timestamp":0,"chunk_size":256,"seq_len":300,"chunk_hashes":[1,2]}`, want: "too short for 2"},
		{text: `{"block_size":64,"requests":[{"t":1,"requests":[]}]}`, want: "the input has no requests"},
		{text: strings.ReplaceAll(good+line(900, 1024, "[2,3]"), "{", `{"session_id":"a",`), want: "set --turns"},
		{text: good + "7", want: `line 2: "7" is not a JSON object`},
		{text: `{"timestamp":0,"input_length":5}`, want: "line 1: hash_ids is missing"},
		{text: `{"input_length":5,"hash_ids":[1]}`, want: "line 1: timestamp is missing"},
		{text: line("null", 5, "[1]"), want: "timestamp is missing"},
		{text: line(`"NaN"`, 5, "[1]"), want: `timestamp is "NaN"`},
		{text: line(0, 0, "[1]"), want: "input_length is 0"},
		{text: line(0, 1.5, "[1]"), want: "input_length is 1.5"},
		{text: line(0, 1e12, "[1]"), want: "input_length is 1e+12"},
		{text: line(0, 5, "[1.8e19]"), want: "hash_ids contains 1.8e19"},
		{text: line(0, 5, "[null]"), want: "hash_ids contains null"},
		{text: line(0, 5, "[]"), want: "all hash_ids are empty"},
		{text: good + line(1, 1024, twenty), want: "line 2: input_length is 1024 with 20 hash_ids, and no block size"},
		{text: line(0, 2000, twenty), want: "100 to 105 tokens; set --block-size"},
		{text: good, format: Format{BlockSize: 16}, want: "--block-size 16 needs 64"},
		{text: line(0, 320, twenty), format: Format{BlockSize: 512}, want: "--block-size 512 needs 1"},
		{text: good, format: Format{BlockSize: -1}, want: "--block-size is -1"},
		{text: good + line(0.25, 5, "[1]"), want: "suggests s rather than Mooncake's ms; set --time-unit"},
		{text: spaced(0.3), want: "suggests s rather"},
		{text: spaced(300_000), want: "suggests us or ns"},
		{text: good + line(1766743200000, 5, "[1]"), want: "line 2: the timestamps are more than a year apart"},
		{text: good + line(`"2025-12-26T10:00:00Z"`, 5, "[1]"), want: "mix dates and numbers"},
	} {
		_, err := Read(strings.NewReader(tt.text), tt.format)
		if err == nil || !strings.Contains(err.Error(), tt.want) {
			t.Errorf("%.200q: got the error %v, want %q in it", tt.text, err, tt.want)
		}
	}
}

func TestRead_SkipsSubagentsWithANote(t *testing.T) {
	trace, err := Read(strings.NewReader(`{"block_size":64,"requests":[{"t":0,"in":128,"hash_ids":[1,2]},
		{"t":1,"type":"subagent","requests":[{"t":0,"in":64,"hash_ids":[3]}]},
		{"t":9,"in":128,"hash_ids":[1,2]}]}`), Format{})
	if err != nil || len(trace.Requests) != 2 || !strings.Contains(fmt.Sprint(trace.Notes), "subagents: 1") {
		t.Errorf("got %+v and the error %v, want two requests and a note", trace, err)
	}
}

func TestRead_AcceptsAnIDForAnEmptyLastBlock(t *testing.T) {
	const text = `{"timestamp":0,"input_length":1024,"hash_ids":[1,2,3]}
		{"timestamp":1000,"input_length":1535,"hash_ids":[1,2,4]}`
	for _, format := range []Format{{}, {BlockSize: 512}} {
		if trace, err := Read(strings.NewReader(text), format); err != nil || trace.BlockSize != 512 {
			t.Errorf("%+v: got %+v and the error %v, want blocks of 512 tokens", format, trace, err)
		}
	}
}
