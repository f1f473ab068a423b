// Package tokenids parses prompt files: numbers and ranges, JSON, vLLM's log lines, and tables. It returns the token
// IDs, and the attributes that select among chunks with the same tokens: model, world size, cache salt, tags and
// adapter. Input that could describe more than one prompt is rejected. As an exception, if a JSON object has several
// fields with token IDs, the first in this order is used: tokens, prompt_token_ids, token_ids, input_ids, ids, prompt.
// Short rows of plain numbers are joined, as a wrapped list.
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

// MaxTokens is the maximum number of tokens that a list of numbers and ranges may expand to. The limit far exceeds any
// model's context length, but still fits in a request.
const MaxTokens = 4 << 20

// promptIDsPattern matches the prompt_token_ids field in a vLLM log line or a printed vLLM object. It does not match
// stop_token_ids or the token_ids of the completion, which appear in the same text.
var promptIDsPattern = regexp.MustCompile(`\bprompt_token_ids['"]?\s*[:=]\s*(\[[-\d,\s]*\]|None)`)

// errNoPrompt is returned for vLLM output that does not include the token IDs of the prompt.
var errNoPrompt = errors.New(`no prompt token IDs found in the input; vLLM logs them as ` +
	`"prompt_token_ids: [...]", in newer releases only in the "Request ... details" line ` +
	`with VLLM_LOGGING_LEVEL=DEBUG`)

// Parse returns the token IDs in a text, which may have any format listed in the package comment.
func Parse(text string) ([]int64, error) {
	trimmed := strings.TrimSuffix(strings.TrimSpace(text), ",")
	var tokens []int64
	var err error
	if strings.HasPrefix(trimmed, "[") || strings.HasPrefix(trimmed, "{") {
		tokens, err = OfJSON([]byte(trimmed))
	} else {
		tokens, err = parseNumbersOrTable(text)
	}
	if err != nil {
		return parseLog(trimmed, err)
	}
	return tokens, nil
}

// parseLog extracts the token IDs of a prompt from vLLM's log, response or printed output. It is the fallback after
// parsing the text as JSON or as numbers failed with parseErr, which it returns if the text is not from vLLM either.
func parseLog(text string, parseErr error) ([]int64, error) {
	lists := promptIDsPattern.FindAllStringSubmatch(text, 2)
	switch {
	case len(lists) > 1:
		return nil, errors.New("the input has several lists of token IDs: pass one prompt at a time")
	case len(lists) == 1 && strings.ContainsAny(lists[0][1], "0123456789"):
		return OfJSON([]byte(lists[0][1]))
	case strings.Contains(text, "_token_ids") && !errors.Is(parseErr, errNoTokens):
		return nil, errNoPrompt
	}
	return nil, parseErr
}

// parseNumbersOrTable parses a list of numbers and ranges, or a table with a column of token IDs.
func parseNumbersOrTable(text string) ([]int64, error) {
	numbers, err := stripIndexColumn(text)
	if err != nil {
		return nil, err
	}
	tokens, err := parseNumbers(numbers)
	if err == nil || !strings.ContainsAny(strings.TrimSpace(text), "\r\n:") {
		return tokens, err
	}
	if cells, isTable := tokenColumn(text); isTable {
		return parseCells(cells)
	}
	if errors.Is(err, errGroupedNumber) {
		return nil, err
	}
	return nil, fmt.Errorf("%w; want plain numbers without thousands separators, JSON, a line of vLLM's log, or a "+
		"table whose first row names a token_id column", err)
}

// parseCells parses the cells of a table's token column. Only a table of one row may have a list in a cell. With
// several rows, such a cell is a number with thousands separators, or one of several prompts.
func parseCells(cells []string) ([]int64, error) {
	for _, cell := range cells {
		if len(cells) == 1 || !strings.ContainsFunc(cell, isSeparator) {
			continue
		}
		if groupedNumberPattern.MatchString(cell) {
			return nil, groupedNumberError(cell)
		}
		return nil, fmt.Errorf("the cell %.40q has several values: want one token ID per row, or a single row", cell)
	}
	return parseNumbers(strings.Join(cells, "\n"))
}

// groupedNumberPattern matches a number with thousands separators, in the notation of any common locale.
var groupedNumberPattern = regexp.MustCompile(`^[1-9]\d{0,2}(?:[,.'’\p{Zs}]\d{3})+$`)

// errGroupedNumber is returned for such a number, whose groups could otherwise be taken for several token IDs.
var errGroupedNumber = errors.New("looks like a number with a thousands separator: save the token IDs without one")

func groupedNumberError(number string) error { return fmt.Errorf("%q %w", number, errGroupedNumber) }

// isSplitNumber reports whether two consecutive words are the parts of a number such as 128,000. Only a leading zero
// tells them from two token IDs, but almost every prompt that is written in this way has one.
func isSplitNumber(previous, word string) bool {
	return len(word) == 3 && word[0] == '0' && groupedNumberPattern.MatchString(previous+","+word)
}

// parseNumbers parses token IDs and inclusive FIRST..LAST ranges, separated by commas, semicolons or white space.
func parseNumbers(text string) ([]int64, error) {
	tokens := []int64{}
	words := strings.FieldsFunc(text, isSeparator)
	for i, word := range words {
		if i > 0 && isSplitNumber(words[i-1], word) {
			return nil, groupedNumberError(words[i-1] + "," + word)
		}
		number := strings.Trim(word, quoteChars)
		firstText, lastText, isRange := strings.Cut(number, "..")
		first, ok := parseInteger(firstText)
		if !ok && groupedNumberPattern.MatchString(number) {
			return nil, groupedNumberError(number)
		}
		// Reject a quote on only one side of a number. Such a quote encloses several numbers, which suggests prompt
		// text rather than token IDs.
		if !ok || strings.HasPrefix(word, number) != strings.HasSuffix(word, number) {
			return nil, fmt.Errorf("token %q is not an integer", word)
		}
		last := first
		if isRange {
			if last, ok = parseInteger(lastText); !ok || last < first {
				return nil, fmt.Errorf("invalid token range %q: want FIRST..LAST", word)
			}
		}
		if last-first >= MaxTokens || int64(len(tokens))+last-first+1 > MaxTokens {
			return nil, fmt.Errorf("the prompt has more than %d tokens", MaxTokens)
		}
		for t := first; t <= last; t++ {
			tokens = append(tokens, t)
		}
	}
	return tokens, nil
}

// quoteChars are the quotation marks that may enclose a number.
const quoteChars = `"'`

// isSeparator reports whether r separates token IDs.
func isSeparator(r rune) bool { return r == ',' || r == ';' || unicode.IsSpace(r) }

// parseInteger parses an integer. It also accepts a whole number in floating-point notation, such as 1.0, which
// spreadsheets and numeric tools write.
func parseInteger(text string) (int64, bool) {
	if n, err := strconv.ParseInt(text, 10, 64); err == nil {
		return n, true
	}
	f, err := strconv.ParseFloat(text, 64)
	return int64(f), err == nil && f == math.Trunc(f) && math.Abs(f) <= 1<<53
}

// promptFields are the JSON fields that can hold a prompt's token IDs, in order of precedence. They cover /tokenize
// responses, lookup requests, vLLM requests and responses, and the output of Hugging Face tokenizers.
var promptFields = []string{"tokens", "prompt_token_ids", "token_ids", "input_ids", "ids", "prompt"}

// errNoTokens is returned for valid JSON that has no list of token IDs.
var errNoTokens = errors.New(`no token IDs found in the JSON input: want a list of integers, ` +
	`or an object with "tokens"; for text and chat requests, use kvctrld lookup --text or kvctrld diagnose --text`)

// OfJSON returns the token IDs in a JSON array or object. b must not be empty or start with white space.
func OfJSON(b []byte) ([]int64, error) {
	if b[0] == '{' {
		var fields map[string]json.RawMessage
		if err := json.Unmarshal(b, &fields); err != nil {
			return nil, invalidJSONError(err)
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
			if tokens[i], ok = parseInteger(n.String()); !ok {
				return nil, fmt.Errorf("token %q is not an integer", cmp.Or(n, "null"))
			}
		}
		return tokens, nil
	}
	if json.Unmarshal(b, &nested) != nil {
		return nil, invalidJSONError(err)
	}
	if len(nested) == 1 && nested[0][0] == '[' { // a batch of one prompt
		return OfJSON(nested[0])
	}
	return nil, errNoTokens
}

func invalidJSONError(err error) error {
	return fmt.Errorf("invalid JSON: %w; want one list or object, as Python's json.dump writes it", err)
}

// tokensOfObject returns the token IDs in the first of the promptFields whose value is an array.
func tokensOfObject(fields map[string]json.RawMessage) ([]int64, error) {
	for _, name := range promptFields {
		if list := fields[name]; len(list) > 0 && list[0] == '[' {
			return OfJSON(list)
		}
	}
	return nil, errNoTokens
}

// newlineNormalizer converts Windows and classic Mac OS line endings to \n.
var newlineNormalizer = strings.NewReplacer("\r\n", "\n", "\r", "\n")

// errUnnamedColumns is returned for a table without a header row in which the token column is ambiguous.
var errUnnamedColumns = errors.New("the input looks like a table without a header row: " +
	"name the token column token_id, or remove the other columns")

// pandasHeader matches the header row that pandas writes above an index and unnamed columns.
var pandasHeader = regexp.MustCompile(`^(?:"")?[,;\t] *"?0(?:\D|$)`)

// stripIndexColumn removes the row numbers from a table that has no column names. Any other text is returned unchanged.
// For example, pandas saves a list as the header ",0" followed by rows such as "0,128000" and "1,271". Without that
// header, a column that counts up from 0 or 1 holds row numbers, because real token IDs do not follow that pattern.
func stripIndexColumn(text string) (string, error) {
	lines := nonEmptyRows(text)
	if len(lines) < 2 {
		return text, nil
	}
	isPandas := pandasHeader.MatchString(lines[0]) &&
		isRowNumbers(strings.FieldsFunc(strings.TrimPrefix(lines[0], `""`), isSeparator))
	if isPandas {
		lines = lines[1:]
	}
	numColumns := countValues(lines[0])
	if isPandas && len(lines) == 1 && numColumns > 1 {
		return strings.Join(strings.FieldsFunc(lines[0], isSeparator)[1:], "\n"), nil
	}
	if !isPandas && (numColumns < 2 || len(lines) < numColumns) {
		return text, nil // the common case: a column, or too few lines to be a table
	}
	columns, isTable := splitColumns(lines, numColumns)
	switch {
	case !isPandas && !slices.ContainsFunc(columns, isRowNumbers):
		return text, nil
	case !isTable || numColumns != 2:
		return "", errUnnamedColumns
	case isPandas, len(lines) > 2 && isRowNumbers(columns[0]): // Two rows can count up by coincidence.
		return strings.Join(columns[1], "\n"), nil
	}
	return "", errUnnamedColumns
}

// splitColumns returns the cells of each column. ok is false unless every line has numColumns cells.
func splitColumns(lines []string, numColumns int) (columns [][]string, ok bool) {
	columns = make([][]string, numColumns)
	for _, line := range lines {
		cells := strings.FieldsFunc(line, isSeparator)
		if len(cells) != numColumns {
			return nil, false
		}
		for i, cell := range cells {
			columns[i] = append(columns[i], cell)
		}
	}
	return columns, true
}

// isRowNumbers reports whether cells are consecutive integers that start at 0 or 1.
func isRowNumbers(cells []string) bool {
	first := int64(0)
	for i, cell := range cells {
		number, ok := parseInteger(strings.Trim(cell, quoteChars))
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
	text = strings.Trim(newlineNormalizer.Replace(text), "\n")
	header, _, _ := strings.Cut(text, "\n")
	if strings.ContainsAny(header, "0123456789") {
		return nil, -1
	}
	r := csv.NewReader(strings.NewReader(text))
	r.FieldsPerRecord = -1 // rows may have different numbers of trailing separators
	for _, separator := range ";\t" {
		if strings.ContainsRune(header, separator) {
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

// tokenColumn returns the cells of a table's token column that are not blank, without the separators around them.
func tokenColumn(text string) (cells []string, isTable bool) {
	rows, column := readTable(text)
	if column < 0 {
		return nil, false
	}
	for _, row := range rows[1:] {
		// Reject a row with more cells than the header. R's write.table omits the header cell of the row-name column,
		// so the header does not line up with the data.
		if len(row) > len(rows[0]) && row[len(rows[0])] != "" {
			return nil, false
		}
		if column >= len(row) {
			continue
		}
		if cell := strings.TrimFunc(row[column], isSeparator); cell != "" {
			cells = append(cells, cell)
		}
	}
	return cells, true
}
