package cli

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"unicode"

	"github.com/spf13/cobra"
)

// hostileText sets the terminal title, clears the screen, reverses the text direction and starts a new line.
const hostileText = "x\x1b]0;title\a\x1b[2J\u009b\x7f\u202e\U000e0041\r\nforged line"

func checkEscaped(t *testing.T, name, output string) {
	t.Helper()
	isRaw := func(r rune) bool { return r != '\n' && !unicode.IsGraphic(r) }
	if strings.ContainsFunc(output, isRaw) || strings.Contains(output, "\nforged line") {
		t.Errorf("%s printed %q, want control characters and line breaks escaped", name, output)
	}
}

// hostileResponse returns a body that serves as the response of every route, with hostileText in every string field.
func hostileResponse(plane string) string {
	// X stands for the hostile text, and ITEM for an element of any list.
	const item = `{"instance_id":X,"event_id":X,"model_name":X,"cache_salt":X,"tags":{X:X},"ip":X,"backend":X,
		"code":X,"detail":X,"advice":X,"node_id":X,"kind":X,"world_size":1}`
	const body = `{"node_id":X,"cluster_id":X,"leader":{"node_id":X},"event_id":X,"move_id":X,
		"status":"failed","error":X,"detail":X,"digest":X,"instance_id":X,"requested":1,"finished_us":1,
		"layout_info":{X:[X,1]},"instances":[ITEM],"models":[ITEM],"reasons":[ITEM],"problems":[ITEM],"nodes":[ITEM],
		"events":[ITEM],"by_cache_salt":[ITEM],"servers":1,"plane":"PLANE","ports":{"PLANE":1}}`
	quoted, err := json.Marshal(hostileText)
	must(err)
	template := strings.ReplaceAll(body, "ITEM", item)
	return strings.NewReplacer("X", string(quoted), "PLANE", plane, "\n\t\t", "").Replace(template)
}

// hostileArguments returns hostileText for each required argument of a command, and a prompt if it takes one.
func hostileArguments(t *testing.T, cmd *cobra.Command) (args []string) {
	for _, placeholder := range strings.Fields(cmd.Use)[1:] {
		if strings.ContainsAny(placeholder[:1], "-[|") { // a flag, an optional argument or an alternative
			break
		}
		if placeholder == "FILE" {
			args = append(args, filepath.Join(t.TempDir(), hostileText))
		} else {
			args = append(args, hostileText)
		}
	}
	if cmd.Flags().Lookup("tokens") != nil {
		args = append(args, "--tokens", "1")
	}
	return args
}

// TestEveryClientCommandEscapesItsOutput runs each command with hostile arguments against a server whose responses,
// successful or not, have hostile text in every field.
func TestEveryClientCommandEscapesItsOutput(t *testing.T) {
	t.Parallel()
	for _, plane := range []string{"engines", "mp_servers"} {
		for _, status := range []int{http.StatusOK, http.StatusConflict} {
			server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				// These two routes always succeed, so that a command gets as far as its own request.
				if r.URL.Path != "/admin/status" && r.URL.Path != "/directory/models" {
					w.WriteHeader(status)
				}
				_, _ = io.WriteString(w, hostileResponse(plane))
			}))
			t.Cleanup(server.Close)
			for _, cmd := range newRootCommand().Commands() {
				if cmd.Flags().Lookup("token-file") == nil || cmd.Flags().Lookup("json") == nil {
					continue // not a client command
				}
				args := []string{cmd.Name(), "--addr", server.URL, "--timeout", "200ms"}
				args = append(args, hostileArguments(t, cmd)...)
				for _, args := range [][]string{args, append(slices.Clone(args), "--json")} {
					_, stdout, stderr := kvctrld(args...)
					checkEscaped(t, fmt.Sprintf("%q (%s, %d)", args, plane, status), stdout+stderr)
				}
			}
		}
	}
}

func TestErrorsBeforeAnyRequestAreEscaped(t *testing.T) {
	for _, args := range [][]string{
		{hostileText}, {"status", "--" + hostileText}, {"inspect", hostileText},
		{"lookup", "--tokens", "@" + hostileText}, {"serve", "--config", hostileText},
	} {
		code, stdout, stderr := kvctrld(args...)
		if code == 0 || !strings.Contains(stderr, "forged line") {
			t.Errorf("%q: got exit code %d and %q, want an error that names the argument", args, code, stderr)
		}
		checkEscaped(t, fmt.Sprintf("%q", args), stdout+stderr)
	}
}

func TestEscapingKeepsTheValueOfJSON(t *testing.T) {
	var out strings.Builder
	if err := printJSON(escapingWriter{&out}, []string{hostileText, `é \ "`}); err != nil {
		t.Fatal(err)
	}
	checkEscaped(t, "printJSON", out.String())
	var got []string
	if err := json.Unmarshal([]byte(out.String()), &got); err != nil ||
		!slices.Equal(got, []string{hostileText, `é \ "`}) {
		t.Errorf("decoded %q, %v; want the original strings", got, err)
	}
}

func TestOnlyJoinedErrorsStartNewLines(t *testing.T) {
	err := usageErrorf("config: %w; see the log",
		errors.Join(errors.New("a\nb"), fmt.Errorf("c\n: %w", errors.New("d"))))
	want := []string{"config: a\nb", "c\n: d; see the log"}
	if got := errorLines(err); !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
