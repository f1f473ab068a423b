package tokenids

import (
	"strings"
	"testing"
)

func TestParsePrompt_CountsRowsThatLookLikePrompts(t *testing.T) {
	long := strings.Repeat("13, ", 300)
	row := func(values int, value string) string { return strings.Repeat(value+",", values-1) + value + "\n" }
	for _, tt := range []struct {
		name string
		text string
		want int
	}{
		{name: "one prompt per row", text: "5, 6, 7\n8, 9\n10, 11, 12, 13\n", want: 3},
		{name: "rows of equal length", text: "5,6,7\r\n8,9,10\r\n", want: 2},
		{name: "tabs and blank lines", text: "5\t6\t7\n\n8\t9\n\n", want: 2},
		{name: "rows that a spreadsheet has padded", text: "5,6,,\n7,8,9,10\n,,,\n", want: 2},
		{name: "a prompt of one token among others", text: "5\n6,7,8\n", want: 2},
		{name: "one range per row", text: "0..255\n1000..1255\n", want: 2},
		{name: "a few prompts of equal length", text: strings.Repeat(row(32, "1234"), 3), want: 3},
		{name: "many prompts of equal length", text: strings.Repeat(row(48, "1234"), 20), want: 20},
		{name: "many prompts of two lengths", text: strings.Repeat(row(12, "1234")+row(20, "1234"), 10), want: 20},

		{name: "one row", text: long + "\n"},
		{name: "one column", text: "5\n6\n7\n"},
		{name: "a wrapped list of ranges", text: "0..255,\n1000..1255\n"},
		{name: "16 values per line", text: strings.Repeat(row(16, "7")+row(16, "12345"), 10) + row(3, "7")},
		{name: "lines of 80 columns", text: strings.Repeat(row(40, "7")+row(13, "12345"), 10) + row(3, "7")},
		{name: "a wrapped list", text: "5, 6, 7,\n8, 9, 10, \n11"},
		{name: "numbered rows", text: "0,15\n1,16\n2,17\n"},
		{name: "a row of pandas", text: ",0,1,2\n0,15,16,17\n"},
		{name: "a table with a header row", text: "position,token_id\n7,15\n8,16\n"},
		{name: "wrapped JSON", text: "[\n5, 6,\n7, 8\n]\n"},
		{name: "a log", text: detailsWithPrompt + "\n" + receivedWithParams},
	} {
		t.Run(tt.name, func(t *testing.T) {
			prompt, err := ParsePrompt(tt.text)
			if err != nil || prompt.JoinedRows != tt.want {
				t.Errorf("got %d joined rows and error %v, want %d", prompt.JoinedRows, err, tt.want)
			}
		})
	}
}

func TestParsePrompt_RejectsOnePromptPerRow(t *testing.T) {
	row := strings.Repeat("13,", 299) + "13"
	for name, text := range map[string]string{
		"CSV":                         row + "\r\n" + row + "\r\n",
		"spaces":                      strings.ReplaceAll(row+"\n"+row, ",", " "),
		"rows that end in a comma":    row + ",\n" + row + ",\n",
		"one long row and many short": row + strings.Repeat("\n5,6", 100),
		"numbered rows":               "0," + row + "\n1," + row,
		"a header of column numbers":  "0,1,2\n" + row,
	} {
		if prompt, err := ParsePrompt(text); err == nil || !strings.Contains(err.Error(), "separate prompts") {
			t.Errorf("%s: got %d tokens and error %v, want an error about the rows", name, len(prompt.Tokens), err)
		}
	}
}
