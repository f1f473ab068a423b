package tokenids

import "strings"

// maxWrappedValues is the most values that fit on a line of a wrapped list.
const maxWrappedValues = 64

// countPromptRows returns the number of rows in a plain list of numbers, if each of them looks like a prompt of its
// own. It returns 0 for a single row, a single column, a wrapped list, and all other formats.
//
// The lines of a wrapped list are short, and end in a comma. A list that is wrapped in another way looks just like
// several prompts, which is why such input gets a warning rather than an error.
func countPromptRows(text string) int {
	numbers, err := stripIndexColumn(text)
	if err != nil {
		return 0
	}
	var rows []string
	widest := 0
	for line := range strings.Lines(newlineNormalizer.Replace(numbers)) {
		if values := len(strings.FieldsFunc(line, isSeparator)); values > 0 {
			rows = append(rows, strings.TrimSpace(line))
			widest = max(widest, values)
		}
	}
	if len(rows) < 2 || widest < 2 {
		return 0
	}
	if widest <= maxWrappedValues && allContinue(rows[:len(rows)-1]) {
		return 0
	}
	if _, err := parseNumbers(numbers); err != nil { // JSON, a log, or a table with a header row
		return 0
	}
	return len(rows)
}

// allContinue reports whether each row ends in a single comma. A spreadsheet pads its shorter rows with several.
func allContinue(rows []string) bool {
	for _, row := range rows {
		if !strings.HasSuffix(row, ",") || strings.HasSuffix(row, ",,") {
			return false
		}
	}
	return true
}
