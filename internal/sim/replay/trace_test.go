package replay

import (
	"bytes"
	"compress/gzip"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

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

func TestRead_GivesTheSameRequestsForEverySpelling(t *testing.T) {
	const (
		first  = `{"timestamp": 0, "input_length": 1000, "hash_ids": [0, 1]}`
		second = `{"timestamp": 1500, "input_length": 1100, "hash_ids": [0, 2, 3]}`
		plain  = first + "\n" + second + "\n"
	)
	want := []Request{
		{Arrival: 0, Length: 1000, BlockSize: 512, Blocks: []uint32{0, 1}},
		{Arrival: 1500 * time.Millisecond, Length: 1100, BlockSize: 512, Blocks: []uint32{0, 2, 3}},
	}
	replace := func(pairs ...string) string { return strings.NewReplacer(pairs...).Replace(plain) }
	times := func(a, b string) string { return replace(`p": 0`, `p": `+a, `p": 1500`, `p": `+b) }
	utf16, _ := unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewEncoder().String(plain)
	var compressed bytes.Buffer
	w := gzip.NewWriter(&compressed)
	fmt.Fprint(w, plain)
	w.Close()
	for name, text := range map[string]string{
		"plain":              plain,
		"byte-order mark":    "\ufeff" + plain,
		"UTF-16":             utf16,
		"gzip":               compressed.String(),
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
		if got := mustRead(t, text, Format{}).Requests; !reflect.DeepEqual(got, want) {
			t.Errorf("%s: got %+v, want %+v", name, got, want)
		}
	}
	if got := mustRead(t, times("0", "1.5"), Format{TimeUnit: time.Second}).Requests; !reflect.DeepEqual(got, want) {
		t.Errorf("explicit seconds: got %+v, want %+v", got, want)
	}
	unsorted := mustRead(t, second+"\n"+first, Format{}).Requests
	if unsorted[0].Length != 1000 || unsorted[0].Arrival != 0 || unsorted[1].Arrival != want[1].Arrival {
		t.Errorf("unsorted rows: got %+v, want them sorted by time", unsorted)
	}
}

func sharedPrefix(a, b []int64) int {
	n := 0
	for n < min(len(a), len(b)) && a[n] == b[n] {
		n++
	}
	return n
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
			for _, format := range []Format{{}, {BlockSize: blockSize}} {
				trace := mustRead(t, text.String(), format)
				got := sharedPrefix(trace.Requests[0].Prompt(), trace.Requests[1].Prompt())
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
	requests := mustRead(t, line+line, Format{}).Requests
	if got := sharedPrefix(requests[0].Prompt(), requests[1].Prompt()); requests[0].BlockSize != 32 || got != 40 {
		t.Errorf("detected: got block size %d and %d shared tokens, want 32 and 40", requests[0].BlockSize, got)
	}
	requests = mustRead(t, line+line, Format{BlockSize: 16}).Requests
	if got := sharedPrefix(requests[0].Prompt(), requests[1].Prompt()); got != 32 {
		t.Errorf("block size 16: got %d shared tokens, want 32", got)
	}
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
		{text: "nonsense", want: `line 1: "nonsense" is not JSON`},
		{text: "TIMESTAMP,ContextTokens\n1,2", want: "a table without hash_ids"},
		{text: "{\x00\"\x00", want: "UTF-16 without a byte-order mark"},
		{text: good + "\n// comment\n" + good, want: "line 3: invalid JSON"},
		{text: good + good[:20], want: "line 2: invalid JSON"},
		{text: good + "}" + good, want: "line 2: invalid JSON"},
		{text: "[" + good, want: "invalid JSON"},
		{text: "[" + good + "]" + good, want: "text after the array"},
		{text: good + "7", want: "line 2: 7 is not an object"},
		{text: `{"timestamp":0,"input_length":5}`, want: "line 1: hash_ids is missing"},
		{text: `{"input_length":5,"hash_ids":[1]}`, want: "line 1: timestamp is missing"},
		{text: line("null", 5, "[1]"), want: "timestamp is null"},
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
		{text: good + line(1766743200000, 5, "[1]"), want: "lines 1 and 2: the timestamps are more than a year apart"},
		{text: good + line(`"2025-12-26T10:00:00Z"`, 5, "[1]"), want: "mix dates and numbers"},
	} {
		_, err := Read(strings.NewReader(tt.text), tt.format)
		if err == nil || !strings.Contains(err.Error(), tt.want) {
			t.Errorf("%.200q: got the error %v, want %q in it", tt.text, err, tt.want)
		}
	}
}
