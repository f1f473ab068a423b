// Package tokenids parses prompt files: numbers and ranges, JSON, vLLM log lines, printed Python objects, and tables.
// It returns the token IDs, and the attributes that select among chunks with the same tokens: model, world size,
// cache salt, tags and adapter. Input that could describe more than one prompt is rejected.
//
// Callers: cmd/kvctrld, for --tokens and --text.
package tokenids

import (
	"cmp"
	"encoding/csv"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode"
)

// Most is the largest number of tokens: far more than any model's context, and small enough to send.
const Most = 4 << 20

// promptList is the prompt in a line of vLLM's log, and in what Python prints of vLLM's objects.
// They also have stop_token_ids, and the token_ids of the answer.
var promptList = regexp.MustCompile(`\bprompt_token_ids['"]?\s*[:=]\s*(\[[-\d,\s]*\]|None)`)

// notOnlyPrompt matches texts in which other names may stand for what the model has written, or
// for something in the text of a prompt.
var notOnlyPrompt = regexp.MustCompile(`prompt_token_ids|CompletionOutput\(|"(?:choices|messages|prompt)"`)

// otherList is a prompt in what Python prints of anything else.
var otherList = regexp.MustCompile(`\b(?:token_ids|tokens|input_ids)['"]?\s*[:=]\s*(\[[-\d,\s]*\])`)

var errNoPrompt = errors.New(`no prompt token IDs found in the input; vLLM logs them as ` +
	`"prompt_token_ids: [...]", in newer releases only in the "Request ... details" line ` +
	`with VLLM_LOGGING_LEVEL=DEBUG`)

// Parse returns the token ids in a text.
func Parse(text string) ([]int64, error) {
	trimmed := strings.TrimSuffix(strings.TrimSpace(text), ",")
	var tokens []int64
	var err error
	if strings.HasPrefix(trimmed, "[") || strings.HasPrefix(trimmed, "{") {
		tokens, err = OfJSON([]byte(trimmed))
	} else {
		tokens, err = tokensOfLines(text)
	}
	if err != nil {
		return tokensOfLog(trimmed, err)
	}
	return tokens, nil
}

// tokensOfLog finds the prompt in a text that is neither JSON nor numbers, which is what err
// says.
func tokensOfLog(text string, err error) ([]int64, error) {
	lists := promptList.FindAllStringSubmatch(text, 2)
	if len(lists) == 0 && !notOnlyPrompt.MatchString(text) {
		lists = otherList.FindAllStringSubmatch(text, 2)
	}
	switch {
	case len(lists) > 1:
		return nil, errors.New("the input has several lists of token IDs: pass one prompt at a time")
	case len(lists) == 1 && strings.ContainsAny(lists[0][1], "0123456789"):
		return OfJSON([]byte(lists[0][1]))
	case strings.Contains(text, "_token_ids") && !errors.Is(err, errNoTokens):
		return nil, errNoPrompt
	}
	return nil, err
}

// tokensOfLines reads numbers, or a table of them.
func tokensOfLines(text string) ([]int64, error) {
	numbers, err := withoutIndex(text)
	if err != nil {
		return nil, err
	}
	tokens, err := tokensOfWords(numbers)
	if err == nil || !strings.ContainsAny(strings.TrimSpace(text), "\r\n") {
		return tokens, err
	}
	if column, isTable := tokenColumn(text); isTable {
		return tokensOfWords(column)
	}
	return nil, fmt.Errorf("%w; a table needs a header row with a token_id column", err)
}

// tokensOfWords reads numbers and ranges, however they are separated.
func tokensOfWords(text string) ([]int64, error) {
	tokens := []int64{}
	for _, word := range strings.FieldsFunc(text, separates) {
		number := strings.Trim(word, quotes)
		first, last, isRange := strings.Cut(number, "..")
		a, ok := tokenOf(first)
		// Quotes around several numbers are around a prompt.
		if !ok || strings.HasPrefix(word, number) != strings.HasSuffix(word, number) {
			return nil, fmt.Errorf("token %q is not an integer", word)
		}
		b := a
		if isRange {
			if b, ok = tokenOf(last); !ok || b < a {
				return nil, fmt.Errorf("invalid token range %q: want FIRST..LAST", word)
			}
		}
		if b-a >= Most || int64(len(tokens))+b-a+1 > Most {
			return nil, fmt.Errorf("the prompt has more than %d tokens", Most)
		}
		for t := a; t <= b; t++ {
			tokens = append(tokens, t)
		}
	}
	return tokens, nil
}

// quotes are those around a number, with the ones of word processors.
const quotes = "\"'“”„‘’"

// separates reports whether a character stands between tokens.
func separates(r rune) bool { return r == ',' || r == ';' || unicode.IsSpace(r) }

// tokenOf reads a token, also as 1.0, which spreadsheets and numeric tools write.
func tokenOf(text string) (int64, bool) {
	if n, err := strconv.ParseInt(text, 10, 64); err == nil {
		return n, true
	}
	f, err := strconv.ParseFloat(text, 64)
	return int64(f), err == nil && f == math.Trunc(f) && math.Abs(f) <= 1<<53
}

// promptFields are the names under which tools save a prompt's tokens: the answer of /tokenize, the body of a lookup,
// vLLM's answers and requests, and Hugging Face's tokenizers.
var promptFields = []string{"tokens", "prompt_token_ids", "token_ids", "input_ids", "ids", "prompt"}

var errNoTokens = errors.New(`no token IDs found in the JSON input: want a list of integers, ` +
	`or an object with "tokens"; for text and chat requests, use kvctrld lookup --text or kvctrld diagnose --text`)

// OfJSON returns the token ids in a list or an object. b is valid JSON, or begins like it.
func OfJSON(b []byte) ([]int64, error) {
	if b[0] == '{' {
		var fields map[string]json.RawMessage
		if err := json.Unmarshal(b, &fields); err != nil {
			return nil, fmt.Errorf("invalid JSON: %w", err)
		}
		return tokensOfObject(fields)
	}
	var nested []json.RawMessage
	var numbers []json.Number
	err := json.Unmarshal(b, &numbers)
	if err == nil {
		tokens := make([]int64, len(numbers))
		for i, n := range numbers {
			var ok bool
			if tokens[i], ok = tokenOf(n.String()); !ok {
				return nil, fmt.Errorf("token %q is not an integer", cmp.Or(n, "null"))
			}
		}
		return tokens, nil
	}
	if json.Unmarshal(b, &nested) != nil {
		return nil, fmt.Errorf("invalid JSON: %w", err)
	}
	if len(nested) == 1 && nested[0][0] == '[' { // a batch of one prompt
		return OfJSON(nested[0])
	}
	return nil, errNoTokens
}

// tokensOfObject returns the token IDs in the fields of a JSON object.
func tokensOfObject(fields map[string]json.RawMessage) ([]int64, error) {
	for _, name := range promptFields {
		if list := fields[name]; len(list) > 0 && list[0] == '[' {
			return OfJSON(list)
		}
	}
	return nil, errNoTokens
}

// lineEnds converts Windows and classic Mac OS line endings to \n.
var lineEnds = strings.NewReplacer("\r\n", "\n", "\r", "\n")

var errUnnamedColumns = errors.New("the input looks like a table without a header row: " +
	"name the token column token_id, or remove the other columns")

// withoutIndex removes the numbers of the lines from a table without names, and returns any
// other text as it is. pandas saves a list as 0,128000 and 1,271, below a line ",0", and a
// spreadsheet may have such a column too. In a prompt, no column counts up from 0 or 1.
func withoutIndex(text string) (string, error) {
	lines := strings.Split(strings.Trim(lineEnds.Replace(text), "\n"), "\n")
	head := strings.FieldsFunc(lines[0], separates)
	width := len(head)
	pandas := strings.IndexAny(lines[0], ",;\t") == 0 && countsUp(head) && head[0] == "0"
	if pandas {
		lines, width = lines[1:], width+1
	}
	if !pandas && len(lines) < width {
		return text, nil // as nearly always
	}
	columns, cells := make([][]string, width), []string(nil)
	for _, line := range lines {
		if cells = strings.FieldsFunc(line, separates); len(cells) != width {
			return text, nil
		}
		for i, cell := range cells {
			columns[i] = append(columns[i], cell)
		}
	}
	index := slices.IndexFunc(columns, countsUp)
	switch {
	case pandas && len(lines) == 1:
		return strings.Join(cells[1:], "\n"), nil
	case width < 2 || len(lines) == 0 || !pandas && (index < 0 || len(lines) < width):
		return text, nil
	case width > 2 || !pandas && len(lines) == 2: // two lines may be chance
		return "", errUnnamedColumns
	case pandas:
		index = 0
	}
	return strings.Join(columns[1-index], "\n"), nil
}

// countsUp reports whether cells are consecutive numbers from 0 or 1.
func countsUp(cells []string) bool {
	first := int64(0)
	for i, cell := range cells {
		number, ok := tokenOf(strings.Trim(cell, quotes))
		if i == 0 {
			first = number
		}
		if !ok || first < 0 || first > 1 || number != first+int64(i) {
			return false
		}
	}
	return len(cells) > 0
}

// readTable parses a CSV or TSV table with a header row, and returns the index of its token column: the only column,
// or the one named token_id. The index is -1 if the text is not such a table.
func readTable(text string) (rows [][]string, column int) {
	text = strings.Trim(lineEnds.Replace(text), "\n")
	head, _, _ := strings.Cut(text, "\n")
	if strings.ContainsAny(head, "0123456789") {
		return nil, -1
	}
	r := csv.NewReader(strings.NewReader(text))
	r.FieldsPerRecord = -1 // a line may end with more separators than others
	for _, separator := range ";\t" {
		if strings.ContainsRune(head, separator) {
			r.Comma = separator
		}
	}
	rows, err := r.ReadAll()
	if err != nil || len(rows) < 2 {
		return nil, -1
	}
	if len(rows[0]) == 1 {
		return rows, 0
	}
	return rows, slices.IndexFunc(rows[0], func(name string) bool {
		return slices.Contains([]string{"tokenid", "tokenids", "tokens", "inputids"}, normalize(name))
	})
}

// tokenColumn returns the cells of a table's token column, one per line.
func tokenColumn(text string) (column string, isTable bool) {
	rows, at := readTable(text)
	if at < 0 {
		return "", false
	}
	cells := make([]string, 0, len(rows)-1)
	for _, row := range rows[1:] {
		if len(row) > len(rows[0]) && row[len(rows[0])] != "" { // R gives the names of lines no name
			return "", false
		}
		if at < len(row) {
			cells = append(cells, row[at])
		}
	}
	return strings.Join(cells, "\n"), true
}
