package replay

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// maxPromptTokens bounds the memory of one synthetic prompt.
const maxPromptTokens = 1 << 24

const wantFormat = "want one JSON object per request, with timestamp, input_length and hash_ids"

// row is one request as the file has it.
type row struct {
	line         int
	length       int
	outputLength int      // 0 if the row has none
	blocks       []uint32 // the hash IDs, renumbered in order of first appearance

	timestamp     float64 // in the file's unit; Unix seconds if isDate
	isDate        bool
	hasDecimals   bool // the timestamp is written with a decimal point
	isQwenBailian bool // the row has the fields of Qwen-Bailian's traces, whose timestamps are seconds
}

// readRows decodes all rows, and returns them with the number of distinct hash IDs.
func readRows(r io.Reader) (rows []row, distinctBlocks int, err error) {
	text, err := decodeText(r)
	if err != nil {
		return nil, 0, err
	}
	isArray, err := startsWithArray(text)
	if err != nil {
		return nil, 0, err
	}
	lines := &lineIndex{reader: text}
	decoder := json.NewDecoder(lines)
	if isArray {
		_, _ = decoder.Token() // the bracket that startsWithArray has seen
	}
	syntaxError := func(err error) error {
		decoder.More() // skips white space, so that the offset is that of the invalid value
		return fmt.Errorf("line %d: invalid JSON (%w); %s", lines.lineAt(decoder.InputOffset()), err, wantFormat)
	}
	blockNumbers := map[string]uint32{}
	for decoder.More() {
		var object json.RawMessage
		if err := decoder.Decode(&object); err != nil {
			return nil, 0, syntaxError(err)
		}
		line := lines.lineAt(decoder.InputOffset() - int64(len(object)))
		parsed, err := parseRow(object, blockNumbers)
		if err != nil {
			return nil, 0, fmt.Errorf("line %d: %w", line, err)
		}
		parsed.line = line
		rows = append(rows, parsed)
	}
	if isArray {
		if _, err := decoder.Token(); err != nil {
			return nil, 0, syntaxError(fmt.Errorf("the array is not closed: %w", err))
		}
	}
	switch _, err := decoder.Token(); {
	case err == nil:
		return nil, 0, syntaxError(errors.New("text after the array"))
	case !errors.Is(err, io.EOF):
		return nil, 0, syntaxError(err)
	}
	return rows, len(blockNumbers), nil
}

// decodeText removes gzip compression and a byte-order mark, and converts UTF-16 to UTF-8.
func decodeText(r io.Reader) (*bufio.Reader, error) {
	buffered := bufio.NewReader(r)
	r = buffered
	if magic, _ := buffered.Peek(2); string(magic) == "\x1f\x8b" {
		var err error
		if r, err = gzip.NewReader(buffered); err != nil {
			return nil, err
		}
	}
	return bufio.NewReader(transform.NewReader(r, unicode.BOMOverride(transform.Nop))), nil
}

// startsWithArray reports whether the text is a JSON array. It returns an error for a text that is evidently not JSON.
func startsWithArray(text *bufio.Reader) (bool, error) {
	head, err := text.Peek(text.Size())
	if err != nil && !errors.Is(err, io.EOF) {
		return false, err
	}
	content := bytes.TrimLeft(head, " \t\r\n")
	firstLine, _, _ := bytes.Cut(content, []byte("\n"))
	line := 1 + bytes.Count(head[:len(head)-len(content)], []byte("\n"))
	switch {
	case bytes.IndexByte(head, 0) >= 0:
		return false, errors.New("the file is binary, or UTF-16 without a byte-order mark; " + wantFormat)
	case len(content) == 0 || content[0] == '{':
		return false, nil
	case content[0] == '[':
		return true, nil
	case bytes.ContainsAny(firstLine, ",;\t") && !bytes.Contains(firstLine, []byte("hash_ids")):
		return false, fmt.Errorf("line %d: %.60q looks like a table without hash_ids, so the trace does not say "+
			"which prompts share a prefix; %s", line, firstLine, wantFormat)
	}
	return false, fmt.Errorf("line %d: %.60q is not JSON; %s", line, firstLine, wantFormat)
}

// lineIndex records the line breaks of the text that is read through it.
type lineIndex struct {
	reader io.Reader
	read   int64
	breaks []int64 // offsets of the newlines
}

func (x *lineIndex) Read(p []byte) (int, error) {
	n, err := x.reader.Read(p)
	for i, c := range p[:n] {
		if c == '\n' {
			x.breaks = append(x.breaks, x.read+int64(i))
		}
	}
	x.read += int64(n)
	return n, err
}

// lineAt returns the number of the line that contains a byte offset.
func (x *lineIndex) lineAt(offset int64) int {
	breaksBefore, _ := slices.BinarySearch(x.breaks, offset)
	return breaksBefore + 1
}

// parseRow parses one object. blockNumbers maps each hash ID seen so far to its number, and receives the new ones.
func parseRow(object json.RawMessage, blockNumbers map[string]uint32) (r row, err error) {
	var fields struct {
		Timestamp    json.RawMessage `json:"timestamp"`
		InputLength  json.RawMessage `json:"input_length"`
		OutputLength json.RawMessage `json:"output_length"`
		HashIDs      json.RawMessage `json:"hash_ids"`
		ParentChatID json.RawMessage `json:"parent_chat_id"`
	}
	if object[0] != '{' || json.Unmarshal(object, &fields) != nil {
		return r, fmt.Errorf("%.40s is not an object; %s", object, wantFormat)
	}
	if r.blocks, err = parseHashIDs(fields.HashIDs, blockNumbers); err != nil {
		return r, err
	}
	length, ok := parseNumber(fields.InputLength)
	if !ok || length < 1 || length > maxPromptTokens || length != math.Trunc(length) {
		return r, fmt.Errorf("input_length is %s, want a whole number from 1 to %d",
			describeValue(fields.InputLength), maxPromptTokens)
	}
	r.length = int(length)
	if length, ok := parseNumber(fields.OutputLength); ok && length > 0 {
		r.outputLength = int(min(length, maxPromptTokens))
	}
	r.isQwenBailian = fields.ParentChatID != nil
	if r.timestamp, ok = parseNumber(fields.Timestamp); ok {
		r.hasDecimals = bytes.Contains(fields.Timestamp, []byte("."))
		return r, nil
	}
	if r.timestamp, r.isDate = parseDate(fields.Timestamp); !r.isDate {
		return r, fmt.Errorf("timestamp is %s, want the arrival time as a number or an RFC 3339 date",
			describeValue(fields.Timestamp))
	}
	return r, nil
}

// wholeNumber matches an integer of any size. A spreadsheet may have appended ".0".
var wholeNumber = regexp.MustCompile(`^-?\d+(\.0+)?$`)

// parseHashIDs accepts integers of any size and strings, such as hex digests.
func parseHashIDs(list json.RawMessage, blockNumbers map[string]uint32) ([]uint32, error) {
	var ids []json.RawMessage
	if json.Unmarshal(list, &ids) != nil || ids == nil {
		return nil, fmt.Errorf("hash_ids is %s, want a list with one ID per block: without it, the trace does not "+
			"say which prompts share a prefix", describeValue(list))
	}
	blocks := make([]uint32, len(ids))
	for i, raw := range ids {
		id := unquote(raw)
		isNumber := wholeNumber.MatchString(id)
		if isNumber {
			id, _, _ = strings.Cut(id, ".")
		} else if raw[0] != '"' || id == "" {
			return nil, fmt.Errorf("hash_ids contains %s, want integers or strings", describeValue(raw))
		}
		number, known := blockNumbers[id]
		if !known {
			number = uint32(len(blockNumbers))
			blockNumbers[id] = number
		}
		blocks[i] = number
	}
	return blocks, nil
}

// parseNumber parses a finite JSON number, which may be quoted.
func parseNumber(raw json.RawMessage) (float64, bool) {
	number, err := strconv.ParseFloat(unquote(raw), 64)
	return number, err == nil && !math.IsNaN(number) && !math.IsInf(number, 0)
}

// parseDate returns the Unix time of a date in seconds. A date without a zone is UTC.
func parseDate(raw json.RawMessage) (float64, bool) {
	text := strings.Replace(unquote(raw), " ", "T", 1)
	for _, layout := range []string{time.RFC3339, "2006-01-02T15:04:05"} {
		if date, err := time.Parse(layout, text); err == nil {
			return float64(date.UnixMicro()) / 1e6, true
		}
	}
	return 0, false
}

func unquote(raw json.RawMessage) string { return strings.Trim(string(raw), `" `) }

func describeValue(raw json.RawMessage) string {
	if raw == nil {
		return "missing"
	}
	return fmt.Sprintf("%.40s", raw)
}
