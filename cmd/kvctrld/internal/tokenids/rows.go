package tokenids

import (
	"fmt"
	"strings"
)

// maxWrappedValues is the most values that fit on a line of a wrapped list.
const maxWrappedValues = 64

// checkRows rejects a plain list of numbers whose rows are too long for a wrapped list, since each is then a prompt of
// its own. Short rows are too short to be cached with the usual chunk sizes, so they are joined. Unless they end in a
// comma, checkRows returns their number for a warning. It returns 0 for a single row or column, and for other formats.
func checkRows(text string) (joined int, err error) {
	numbers, err := stripIndexColumn(text)
	if err != nil {
		return 0, nil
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
		return 0, nil
	}
	if widest <= maxWrappedValues && allContinue(rows[:len(rows)-1]) {
		return 0, nil
	}
	if _, err := parseNumbers(numbers); err != nil { // JSON, a log, or a table with a header row
		return 0, nil
	}
	if widest > maxWrappedValues {
		return 0, fmt.Errorf("the input has %d rows of up to %d token IDs, which look like separate prompts: pass one "+
			"row at a time, or save a single prompt as one row, one column or a JSON list", len(rows), widest)
	}
	return len(rows), nil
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
