package cli

import (
	"encoding/json"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"
)

// This file prints the results of benchmarks, as a table or as JSON.

// benchColumn is one value in the results of a benchmark, such as the p99 latency.
type benchColumn struct {
	jsonKey string // key in the JSON output; "" omits the value from JSON
	heading string // column heading in the table; "" omits the value from the table
	format  string // fmt verb for the table cell, such as "%.2f"
	value   any    // nil if the value was not measured
}

// benchRow has the results of one measurement. It is one table row, or one JSON object.
type benchRow []benchColumn

// MarshalJSON encodes the row as an object, without the values that were not measured.
func (r benchRow) MarshalJSON() ([]byte, error) {
	values := map[string]any{}
	for _, column := range r {
		if column.jsonKey != "" && column.value != nil {
			values[column.jsonKey] = column.value
		}
	}
	return json.Marshal(values)
}

// tableCells returns the headings and the formatted values of the columns that appear in the table.
func (r benchRow) tableCells() (headings, cells []any) {
	for _, column := range r {
		if column.heading == "" {
			continue
		}
		cell := "-"
		if column.value != nil {
			cell = fmt.Sprintf(column.format, column.value)
		}
		headings = append(headings, column.heading)
		cells = append(cells, cell)
	}
	return headings, cells
}

// printResult prints the single measurement of a benchmark: as a JSON object with --json, and otherwise as a table.
func (b *benchOptions) printResult(cmd *cobra.Command, result benchRow) error {
	if b.jsonOutput {
		return json.NewEncoder(cmd.OutOrStdout()).Encode(result)
	}
	return b.printResults(cmd, []benchRow{result})
}

// printResults prints several measurements: as a JSON array with --json, and otherwise as a table with one row each.
func (b *benchOptions) printResults(cmd *cobra.Command, results []benchRow) error {
	if b.jsonOutput {
		return json.NewEncoder(cmd.OutOrStdout()).Encode(results)
	}
	return printTable(cmd, func(w io.Writer) {
		for i, result := range results {
			headings, cells := result.tableCells()
			if i == 0 {
				row(w, headings...)
			}
			row(w, cells...)
		}
	})
}

// nilIfZero converts a measurement to a benchColumn value. Zero becomes nil, which means "not measured".
func nilIfZero(v float64) any {
	if v == 0 {
		return nil
	}
	return v
}

// milliseconds converts a duration to fractional milliseconds.
func milliseconds(d time.Duration) float64 { return float64(d.Nanoseconds()) / 1e6 }

// percentOf returns part as a percentage of total. A total of 0 counts as 1.
func percentOf(part, total int) float64 { return 100 * float64(part) / float64(max(total, 1)) }
