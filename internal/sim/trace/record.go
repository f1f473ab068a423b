package trace

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"

	"github.com/zeebo/xxh3"
)

const wantFormat = "want an MP server's lookup log, or one JSON object per request with timestamp, input_length " +
	"and hash_ids"

// value is the JSON text of a field, or nil if the field is missing. It is valid until the scanner reads on.
type value []byte

// record has the fields of one JSON object that any supported format uses.
type record struct {
	timestamp, length, outputLength, model, blockSize value

	blocks        []blockID
	blocksField   string // hash_ids or chunk_hashes; "" if the record has no list of hashes
	invalidBlocks error

	requestID, shapes, dtypes value // lookup logs
	session, delay, group     value // AIPerf
	chat, parentChat          value // Qwen-Bailian
	requests, hashScope       value // kv-cache-tester, in which a record is a whole conversation
}

// parse reads the object at the cursor. nested selects the short field names of the requests in a conversation.
func (r *record) parse(c *cursor, nested bool) {
	*r = record{blocks: r.blocks[:0]}
	c.fields(func(name []byte) {
		switch string(name) {
		case "hash_ids":
			r.parseBlocks(c, "hash_ids")
		case "chunk_hashes":
			r.parseBlocks(c, "chunk_hashes")
		default:
			text := c.value()
			if field := r.field(name, nested); field != nil && string(text) != "null" {
				*field = text
			}
		}
	})
}

// field returns the place for the value of a field, or nil if the field is ignored.
func (r *record) field(name []byte, nested bool) *value {
	if nested {
		switch string(name) {
		case "t":
			return &r.timestamp
		case "in":
			return &r.length
		case "out":
			return &r.outputLength
		case "model":
			return &r.model
		}
	}
	switch string(name) {
	case "timestamp":
		return &r.timestamp
	case "input_length", "seq_len":
		return &r.length
	case "output_length":
		return &r.outputLength
	case "model_name", "model":
		return &r.model
	case "chunk_size", "block_size":
		return &r.blockSize
	case "request_id":
		return &r.requestID
	case "shapes":
		return &r.shapes
	case "dtypes":
		return &r.dtypes
	case "session_id":
		return &r.session
	case "delay":
		return &r.delay
	case "group_id":
		return &r.group
	case "chat_id":
		return &r.chat
	case "parent_chat_id":
		return &r.parentChat
	case "requests":
		return &r.requests
	case "hash_id_scope":
		return &r.hashScope
	}
	return nil
}

// parseBlocks reads a list of hashes: integers of any size, or strings such as hex digests.
func (r *record) parseBlocks(c *cursor, field string) {
	r.blocksField = field
	r.blocks = r.blocks[:0]
	if c.peek() != '[' {
		r.invalidBlocks = fmt.Errorf("%s is %s, want a list", field, value(c.value()))
		return
	}
	c.elements(']', func() {
		raw := value(c.value())
		id := raw.unquoted()
		if whole, isNumber := wholeNumber(id); isNumber {
			id = whole
		} else if len(id) == 0 || raw[0] != '"' {
			r.invalidBlocks = fmt.Errorf("%s contains %s, want integers or strings", field, raw)
		}
		r.blocks = append(r.blocks, blockID(xxh3.Hash(id)))
	})
}

// wholeNumber returns the digits of an integer of any size, to which a spreadsheet may have appended ".0".
func wholeNumber(text []byte) (whole []byte, ok bool) {
	for i, b := range text {
		switch {
		case b >= '0' && b <= '9', b == '-' && i == 0:
		case b == '.' && i > 0:
			return text[:i], len(bytes.Trim(text[i+1:], "0")) == 0
		default:
			return nil, false
		}
	}
	return text, len(text) > 0
}

func (v value) String() string {
	if v == nil {
		return "missing"
	}
	return fmt.Sprintf("%.40s", []byte(v))
}

func (v value) unquoted() []byte {
	if len(v) >= 2 && v[0] == '"' {
		return bytes.TrimSpace(v[1 : len(v)-1])
	}
	return v
}

// text returns a string without its quotes and escapes, and any other value as it is written.
func (v value) text() string {
	if bytes.IndexByte(v, '\\') >= 0 {
		var decoded string
		if json.Unmarshal(v, &decoded) == nil {
			return decoded
		}
	}
	return string(v.unquoted())
}

// number parses a finite number, which may be quoted.
func (v value) number() (float64, bool) {
	if v == nil {
		return 0, false
	}
	number, err := strconv.ParseFloat(string(v.unquoted()), 64)
	return number, err == nil && !math.IsNaN(number) && !math.IsInf(number, 0)
}

// tokens parses a positive number of tokens.
func (v value) tokens(field string) (int, error) {
	n, ok := v.number()
	if !ok || n < 1 || n > maxPromptTokens || n != math.Trunc(n) {
		return 0, fmt.Errorf("%s is %s, want a whole number from 1 to %d", field, v, maxPromptTokens)
	}
	return int(n), nil
}

// date returns the Unix time of a date in seconds. A date without a zone is UTC.
func (v value) date() (float64, bool) {
	text := strings.Replace(v.text(), " ", "T", 1)
	for _, layout := range []string{time.RFC3339, "2006-01-02T15:04:05"} {
		if date, err := time.Parse(layout, text); err == nil {
			return float64(date.UnixMicro()) / 1e6, true
		}
	}
	return 0, false
}

// elementBytes has the sizes of PyTorch's data types, by the start of their names.
var elementBytes = map[string]int64{
	"float64": 8, "int64": 8, "float32": 4, "int32": 4, "float16": 2, "bfloat16": 2, "half": 2, "int16": 2,
	"uint16": 2, "float8": 1, "float4": 1, "int8": 1, "uint8": 1,
}

// chunkBytes returns the total size of the tensors that a lookup log lists for a chunk, or 0 if it is unknown.
func (r *record) chunkBytes() (total int64) {
	const maxTensorBytes = 1 << 40
	var shapes [][]float64
	var dtypes []string
	if json.Unmarshal(r.shapes, &shapes) != nil || json.Unmarshal(r.dtypes, &dtypes) != nil ||
		len(shapes) != len(dtypes) {
		return 0
	}
	for i, shape := range shapes {
		dtype, _, _ := strings.Cut(strings.TrimPrefix(dtypes[i], "torch."), "_")
		size := float64(elementBytes[dtype])
		for _, dimension := range shape {
			size *= dimension
		}
		if size < 1 || size > maxTensorBytes {
			return 0
		}
		total += int64(size)
	}
	return total
}
