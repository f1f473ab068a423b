package cli

import (
	"encoding/binary"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"unicode/utf16"

	"github.com/google/go-cmp/cmp"
	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
)

// readTokens returns only the token IDs of a --tokens argument.
func readTokens(arg string, stdin io.Reader) ([]int64, error) {
	p, err := parsePromptArg(arg, stdin)
	return p.Tokens, err
}

func TestReadTokens_AcceptsListsRangesAndStdin(t *testing.T) {
	for arg, want := range map[string][]int64{
		"1,2 3":   {1, 2, 3},
		"1, 2, 3": {1, 2, 3},
		"[1,2,3]": {1, 2, 3},
		"5..7,-1": {5, 6, 7, -1},
		"":        {},
		"-":       {8, 9},
	} {
		got, err := readTokens(arg, strings.NewReader("8\n9\n"))
		if err != nil {
			t.Errorf("%q: got error %v, want none", arg, err)
		}
		if diff := cmp.Diff(want, got); diff != "" {
			t.Errorf("%q (-want +got):\n%s", arg, diff)
		}
	}
}

func TestReadPromptArg_WarnsAboutJoinedRows(t *testing.T) {
	for input, want := range map[string]string{
		"5, 6, 7\n8, 9\n": "warning: the 2 rows of the input were joined into one prompt of 5 tokens; " +
			"if each row is a prompt, pass one at a time\n",
		"5, 6, 7,\n8, 9\n": "",
	} {
		var stderr strings.Builder
		cmd := &cobra.Command{}
		cmd.SetIn(strings.NewReader(input))
		cmd.SetErr(&stderr)
		prompt, err := readPromptArg(cmd, "-")
		if err != nil || len(prompt.Tokens) != 5 || stderr.String() != want {
			t.Errorf("%q: got tokens %v, error %v and output %q, want 5 tokens and output %q",
				input, prompt.Tokens, err, stderr.String(), want)
		}
	}
}

// encodeUTF16 encodes a text as Windows does, with a byte-order mark.
func encodeUTF16(order binary.AppendByteOrder, text string) (b []byte) {
	for _, unit := range utf16.Encode([]rune("\ufeff" + text)) {
		b = order.AppendUint16(b, unit)
	}
	return b
}

func TestReadTokens_AcceptsFilesInCommonEncodings(t *testing.T) {
	file := filepath.Join(t.TempDir(), "tokens")
	read := func(text string) ([]int64, error) {
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		return readTokens("@"+file, nil)
	}
	for name, text := range map[string]string{
		"with a byte-order mark":   "\ufeff[1, -2, 3]",
		"UTF-16":                   string(encodeUTF16(binary.LittleEndian, "[1, -2, 3]")),
		"UTF-16, big endian":       string(encodeUTF16(binary.BigEndian, "1\r\n-2\r\n3\r\n")),
		"a table of a spreadsheet": "\ufeffpos;TOKEN_ID\r\n0;1\r\n1;-2\r\n2;3\r\n",
	} {
		got, err := read(text)
		if diff := cmp.Diff([]int64{1, -2, 3}, got); err != nil || diff != "" {
			t.Errorf("%s: %v (-want +got):\n%s", name, err, diff)
		}
	}
	for text, want := range map[string]string{
		" \n":        "the input is empty",
		"1\x002\x00": "not UTF-8",
		"\xff":       "not UTF-8",
	} {
		if got, err := read(text); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v and error %v, want error %q", text, got, err, want)
		}
	}
	if _, err := readTokens(file, nil); err == nil || !strings.Contains(err.Error(), "write @"+file) {
		t.Errorf("file name without @: got error %v, want the advice to write @FILE", err)
	}
}

func TestReadInput_DecodesToUTF8AndEnforcesTheSizeLimit(t *testing.T) {
	const want = "Erkläre\r\n"
	for name, content := range map[string]string{
		"UTF-8": want, "with a byte-order mark": "\ufeff" + want,
		"UTF-16":             string(encodeUTF16(binary.LittleEndian, want)),
		"UTF-16, big endian": string(encodeUTF16(binary.BigEndian, want)),
	} {
		if got, err := values.ReadInput("-", strings.NewReader(content), 1000); err != nil || got != want {
			t.Errorf("%s: got %q and error %v, want %q", name, got, err, want)
		}
	}
	_, err := values.ReadInput("-", strings.NewReader(want), 5)
	if err == nil || !strings.Contains(err.Error(), "more than 5 bytes") {
		t.Errorf("got error %v, want the size limit of 5 bytes", err)
	}
}
