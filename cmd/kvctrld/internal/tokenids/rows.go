package tokenids

import (
	"fmt"
	"slices"
	"strings"
)

// Limits on the shape of a wrapped list.
const (
	maxWrappedValues = 64  // values on a line
	maxGridValues    = 32  // values on a line, if the lines have the same number of values and no final comma
	maxFilledBytes   = 160 // bytes on a line, if the lines have about the same length and no final comma
	minWrappedValues = 256 // values in all, if the lines have no final comma; this is LMCache's default chunk size
)

// checkRows examines a plain list of numbers with several rows. It returns an error if they are too long for a wrapped
// list, and their number if they could be either a wrapped list or separate prompts. It returns 0 for a single row, a
// column, a list that is evidently wrapped, and all other formats.
func checkRows(text string) (joined int, err error) {
	numbers, err := stripIndexColumn(text)
	if err != nil {
		return 0, nil
	}
	rows := nonEmptyRows(numbers)
	widest := 0
	for i, row := range rows {
		rows[i] = strings.TrimSpace(row)
		widest = max(widest, countValues(row))
	}
	isColumn := widest < 2 && !strings.Contains(numbers, "..") // A range can be a whole prompt.
	if len(rows) < 2 || isColumn {
		return 0, nil
	}
	if widest <= maxWrappedValues && (allContinue(rows[:len(rows)-1]) || allFull(rows, widest)) {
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

// allFull reports whether the rows are a long list that was broken into lines at a fixed number of values, as by xargs,
// or at a fixed width, as by fmt. widest is the most values in a row.
func allFull(rows []string, widest int) bool {
	total, longest := 0, 0
	for _, row := range rows {
		total += countValues(row)
		longest = max(longest, len(row))
	}
	isGrid, isFilled := widest <= maxGridValues, longest <= maxFilledBytes
	for _, row := range rows[:len(rows)-1] {
		isGrid = isGrid && countValues(row) == widest
		isFilled = isFilled && len(row) >= longest*3/4
	}
	return total >= minWrappedValues && widest > 1 && (isGrid || isFilled)
}

// nonEmptyRows returns the lines that have a value.
func nonEmptyRows(text string) []string {
	lines := strings.Split(newlineNormalizer.Replace(text), "\n")
	return slices.DeleteFunc(lines, func(line string) bool { return strings.TrimFunc(line, isSeparator) == "" })
}

func countValues(row string) int { return len(strings.FieldsFunc(row, isSeparator)) }
