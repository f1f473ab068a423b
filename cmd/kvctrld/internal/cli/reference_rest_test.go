package cli

import (
	"bytes"
	"cmp"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil/apidoc"
)

var recordExamples = flag.Bool("record", false, "with -update, record all responses of the REST reference again")

// TestReference_REST runs every example of the REST reference, checks the responses against the OpenAPI documents, and
// checks that the pages and the copies of those documents match this build. make docs regenerates them.
//
// Responses contain times and random IDs. So that the pages do not change with every run, a recorded response stays
// for as long as its request is the same and it matches the schema. make docs also replaces it if its warnings or its
// format level have changed.
func TestReference_REST(t *testing.T) {
	t.Parallel()
	cluster := &restReference{port: 9000, file: "reference/rest-cluster.md"}
	engines := &restReference{port: 9000, file: "reference/rest-engines.md"}
	servers := &restReference{port: 9300, file: "mp/reference/rest.md"}
	c := startExampleCluster(t)
	c.startEngines()
	engines.run(c, engineExamples)
	cluster.run(c, clusterExamples)
	c.startServers()
	servers.run(c, serverExamples)
	cluster.run(c, disruptiveExamples)

	checkReferencePage(t, cluster.file, cluster.clusterPage(t, servers))
	checkReferencePage(t, engines.file, engines.planePage(t, "engines", "openapi.json", cluster))
	checkReferencePage(t, servers.file, servers.planePage(t, "MP servers", "../mp/reference/openapi.json", cluster))
	checkGeneratedFile(t, "reference/openapi.json", formatDocument(engines.document))
	checkGeneratedFile(t, "mp/reference/openapi.json", formatDocument(servers.document))
}

// restReference is one page of the REST reference.
type restReference struct {
	port int    // of its examples
	file string // below docs

	document []byte // the port's OpenAPI document
	api      openAPI
	examples map[string]recording // by route
}

// recording is an example with its response.
type recording struct {
	example
	position          int // among the examples
	command, response string
	language          string // of the response's code block
}

// run sends the examples' requests, and records the responses that the page lacks.
func (r *restReference) run(c *exampleCluster, examples []example) {
	t := c.t
	c.port = r.port
	r.document = c.send("GET", "/openapi.json", "").body
	validator := apidoc.Read(t, r.document)
	r.api = mustDecode[openAPI](r.document)
	if r.examples == nil {
		r.examples = map[string]recording{}
	}
	current, _ := os.ReadFile(repoRoot + "/docs/" + r.file) // A missing page has no recordings.

	for _, e := range examples {
		method, path, _ := strings.Cut(e.route, " ")
		target := cmp.Or(e.target, path)
		if e.before != nil {
			e.before(c)
		}
		result := c.send(method, target, e.body)
		check := func(body []byte) error {
			return validator.Response(method, path, result.status, result.contentType, body)
		}
		if err := check(result.body); err != nil || result.status >= 300 {
			t.Errorf("%s: got %d %.1000s\nwant a success that matches openapi_schemas.json: %v",
				e.route, result.status, result.body, err)
			continue
		}
		if e.capture != "" {
			c.variables[e.capture] = fmt.Sprint(mustDecode[map[string]any](result.body)[strings.ToLower(e.capture)])
		}

		recorded := recording{
			example:  e,
			position: len(r.examples),
			command:  curlCommand(r.port, method, target, e),
			language: languageOf(result.contentType),
		}
		recorded.response = recorded.responseOn(string(current))
		isValid := recorded.response != "" && !*recordExamples && check([]byte(recorded.response)) == nil
		isOutdated := *updateReference && stableFields([]byte(recorded.response)) != stableFields(result.body)
		isShown := recorded.language != "" && e.returns == ""
		if isShown && (!isValid || isOutdated) {
			if *updateReference && e.until != "" && !regexp.MustCompile(e.until).Match(result.body) {
				result = c.await(method, target, e.body, e.until)
			}
			recorded.response = formatResponse(c.withDocumentedPorts(string(result.body)), recorded.language, e.grep)
		}
		r.examples[e.route] = recorded
	}
}

// languageOf returns the language of a response's code block, or "" for a binary response.
func languageOf(contentType string) string {
	switch {
	case strings.HasPrefix(contentType, "application/json"):
		return "json"
	case strings.HasPrefix(contentType, "text/"):
		return "text"
	}
	return ""
}

// responseOn returns the content of the code block that follows the example's command on a page, or "".
func (r recording) responseOn(page string) string {
	_, rest, _ := strings.Cut(page, r.command+"\n```\n\n```"+r.language+"\n")
	response, _, _ := strings.Cut(rest, "\n```\n")
	return response
}

// stableFields returns the parts of a response that are the same in every run: a command's warnings, and the format
// level.
func stableFields(response []byte) string {
	var fields struct {
		Warnings    []string
		FormatLevel int `json:"format_level"`
	}
	if json.Unmarshal(response, &fields) != nil {
		return ""
	}
	return fmt.Sprint(fields)
}

// curlCommand returns the shell command for an example.
func curlCommand(port int, method, target string, e example) string {
	url := fmt.Sprint("localhost:", port, target)
	if strings.ContainsAny(url, "?$") {
		url = `"` + url + `"`
	}
	isImplied := method == "GET" || (method == "POST" && e.body != "") // curl infers these.
	if !isImplied {
		url = "-X " + method + " " + url
	}
	const isJSON = " -H 'Content-Type: application/json'"
	switch {
	case e.route == "GET /admin/backup":
		return "curl -f " + url + " -o kvctrl.backup"
	case e.route == "POST /admin/restore":
		return "curl " + url + " \\\n  -H 'Content-Type: application/octet-stream' --data-binary @kvctrl.backup"
	case e.route == "POST /tokenize":
		return "jq '" + e.body + "' tokenizer.json |\n  curl " + url + isJSON + " -d @-"
	case e.grep != "":
		return "curl -s " + url + " | grep ^" + e.grep
	case e.body == "":
		return "curl " + url
	}
	body := strings.ReplaceAll(e.body, "$TOKENS", `'"$TOKENS"'`)
	if len(body) > exampleWidth { // Break it before the last field that starts within the width.
		middle := strings.LastIndex(body[:exampleWidth], `, "`)
		body = body[:middle] + ",\n      " + body[middle+2:]
	}
	return "curl " + url + isJSON + " \\\n  -d '" + body + "'"
}

// exampleWidth is the number of columns beyond which requests and responses are broken into lines.
const exampleWidth = 100

func formatResponse(body, language, grep string) string {
	if language == "json" {
		return formatJSON([]byte(body), "", 0)
	}
	isOmitted := func(line string) bool { return !strings.HasPrefix(line, grep) }
	return strings.Join(slices.DeleteFunc(strings.Split(strings.TrimSpace(body), "\n"), isOmitted), "\n")
}

// formatJSON indents the objects and arrays that do not fit on their line, which has already used some columns. It
// keeps only the first items of an array.
func formatJSON(value json.RawMessage, indent string, used int) string {
	value = bytes.TrimSpace(value)
	var parts []string
	switch value[0] {
	case '[':
		items, limit := mustDecode[[]json.RawMessage](value), 4
		if isListOfObjects := len(items) > 0 && items[0][0] == '{'; isListOfObjects {
			limit = 1
		}
		for _, item := range items[:min(len(items), limit)] {
			parts = append(parts, formatJSON(item, indent+"  ", 0))
		}
	case '{':
		for _, field := range mustDecode[jsonObject](value) {
			name := string(encodeJSON(field.key)) + ": "
			parts = append(parts, name+formatJSON(field.value, indent+"  ", len(name)))
		}
	default:
		return string(value)
	}
	open, end := string(value[0]), string(value[len(value)-1])
	line := open + strings.Join(parts, ", ") + end
	fits := len(indent)+used+len(line) <= exampleWidth && !strings.Contains(line, "\n")
	if len(parts) == 0 || fits {
		return line
	}
	return open + "\n  " + indent + strings.Join(parts, ",\n  "+indent) + "\n" + indent + end
}
