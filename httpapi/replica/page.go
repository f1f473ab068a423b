package replica

import (
	"bytes"
	"context"
	"crypto/sha256"
	"embed"
	"encoding/base64"
	"encoding/json"
	"html"
	"math"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/internal/history"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/prompt/tokenizer"
)

// pageFiles are the parts of the web UI that both planes share: the API client, DOM helpers, the action dialog and the
// charts. Each plane adds a script of its own.
//
//go:embed page
var pageFiles embed.FS

func pageFile(name string) string {
	b, err := pageFiles.ReadFile("page/" + name)
	if err != nil {
		panic("bug: " + err.Error())
	}
	return string(b)
}

// Page is the web UI, served at GET /: a single file without external resources, which uses the same
// endpoints as any other client.
type Page struct {
	html          []byte
	style, script string // their hashes in the Content-Security-Policy
}

// NewPage builds the web UI of a plane. planeScript must define the JavaScript constant "plane".
func NewPage(fleet, planeScript, version string) Page {
	style := pageFile("uplot/uPlot.min.css") + "\n" + pageFile("page.css")
	script := "\n\"use strict\";\n"
	for _, name := range []string{"uplot/uPlot.iife.min.js", "api.js", "dom.js", "actions.js", "charts.js"} {
		script += pageFile(name) + "\n"
	}
	script += planeScript + "\n" + pageFile("main.js")
	hash := func(s string) string {
		sum := sha256.Sum256([]byte(s))
		return "'sha256-" + base64.StdEncoding.EncodeToString(sum[:]) + "'"
	}
	fill := strings.NewReplacer("{{version}}", html.EscapeString(version), "{{fleet}}", html.EscapeString(fleet),
		"{{style}}", style, "{{script}}", script)
	return Page{html: []byte(fill.Replace(pageFile("page.html"))), style: hash(style), script: hash(script)}
}

// PageRoute returns the route of the web UI. A client without an API token also gets the page, so that the page can
// show its sign-in form. The response reveals only the version and the replicas' host names.
func (s *Server) PageRoute(p Page) Route {
	s.page = &p
	return Route{Method: "GET", Path: "/", Summary: "Open the web UI",
		Handle: func(w http.ResponseWriter, _ *http.Request) error {
			s.writePage(w, http.StatusOK)
			return nil
		}}
}

// writePage writes the web UI. Its Content-Security-Policy allows the page's own script and style, requests to this
// replica, and the health checks that the page sends to the other replicas when this one fails.
func (s *Server) writePage(w http.ResponseWriter, status int) {
	hosts := strings.Join(append([]string{"'self'"}, s.replicaHosts()...), " ")
	w.Header().Set("Content-Security-Policy", "default-src 'none'; connect-src "+hosts+"; form-action 'none'; "+
		"frame-ancestors 'none'; base-uri 'none'; style-src "+s.page.style+"; script-src "+s.page.script)
	w.Header().Set("Referrer-Policy", "no-referrer")
	s.Write(w, status, "text/html; charset=utf-8", s.page.html)
}

var plainHost = regexp.MustCompile(`^[A-Za-z0-9.-]+$`)

// replicaHosts are the hosts of the cluster's replicas, whatever the port: each plane has its own.
func (s *Server) replicaHosts() []string {
	var hosts []string
	for _, n := range s.opts.Node.Status().Nodes {
		if u, err := url.Parse(n.URL); err == nil && plainHost.MatchString(u.Hostname()) {
			hosts = append(hosts, u.Hostname()+":*")
		}
	}
	slices.Sort(hosts)
	return slices.Compact(hosts)
}

// Figures are the cumulative counters from which the history is sampled.
type Figures = history.Figures

// activityHistory is this replica's activity in the last hour, for the charts of the web UI.
type activityHistory struct {
	history.Hour
	count func() Figures // nil if there is no route for it
}

// HistoryRoute returns the route of the history, which Serve samples while it runs. count returns the plane's counters.
// The server fills in the token counts from its HitCounters.
func (s *Server) HistoryRoute(count func() Figures) Route {
	s.history.count = func() Figures {
		f := count()
		f.PromptTokens, f.FoundTokens = s.hits.totals()
		return f
	}
	return Route{Method: "GET", Path: "/admin/history", Handle: s.lastHour,
		Summary: "Get this replica's event rate, lookup rate, hit rate and p99 latencies for the last hour",
		Params:  []string{"after"}, Answer: "History", Errors: []int{422}}
}

// Serve handles requests until ctx ends, see rest.Server.
func (s *Server) Serve(ctx context.Context) error {
	if s.history.count != nil {
		until, end := context.WithCancel(ctx)
		var kept sync.WaitGroup
		defer kept.Wait()
		defer end()
		kept.Go(func() { s.history.Keep(until, s.history.count) })
	}
	return s.Server.Serve(ctx)
}

// figure is a value of the history. Its JSON form has four significant digits, or is null for NaN.
type figure float64

// MarshalJSON is part of json.Marshaler.
func (f figure) MarshalJSON() ([]byte, error) {
	if math.IsNaN(float64(f)) {
		return []byte("null"), nil
	}
	return strconv.AppendFloat(nil, float64(f), 'g', 4, 64), nil
}

func (s *Server) lastHour(w http.ResponseWriter, r *http.Request) error {
	q := rest.QueryOf(r)
	after := q.Within("after", 0, 0, math.MaxInt32*1000)
	if err := q.Err(); err != nil {
		return err
	}
	response := struct {
		Time    []int64  `json:"time_ms"`
		Events  []figure `json:"events_per_second"`
		Lookups []figure `json:"lookups_per_second"`
		Lookup  []figure `json:"lookup_ms"`
		Commit  []figure `json:"commit_ms"`
		Tokens  []figure `json:"lookup_tokens_per_second"`
		Found   []figure `json:"found_tokens_per_second"`
	}{
		Time: []int64{}, Events: []figure{}, Lookups: []figure{}, Lookup: []figure{}, Commit: []figure{},
		Tokens: []figure{}, Found: []figure{},
	}
	for _, p := range s.history.Since(time.UnixMilli(after)) {
		response.Time = append(response.Time, p.At.UnixMilli())
		response.Events = append(response.Events, figure(p.Events))
		response.Lookups = append(response.Lookups, figure(p.Lookups))
		response.Lookup = append(response.Lookup, figure(p.LookupMs))
		response.Commit = append(response.Commit, figure(p.CommitMs))
		response.Tokens = append(response.Tokens, figure(p.PromptTokens))
		response.Found = append(response.Found, figure(p.FoundTokens))
	}
	return s.WriteJSON(w, http.StatusOK, response)
}

// bodyTokenize is the body of POST /tokenize. The web UI sends the tokenizer file that the user selected.
var bodyTokenize = rest.Schema{
	{Name: "text", Kind: rest.KindString, Required: true,
		Doc: "The prompt text, with the chat template already applied."},
	{Name: "tokenizer", Kind: rest.KindAny, Required: true,
		Doc:   "The content of the model's tokenizer.json; byte-level BPE only, as in Llama 3 and Qwen.",
		Shape: map[string]any{"type": "object"}},
	{Name: "add_special_tokens", Kind: rest.KindBool, Doc: "Add the BOS and EOS tokens. Default: true."},
}

// tokenize handles POST /tokenize and caches nothing. A loaded tokenizer.json takes many times its size in memory, so
// only one request runs at a time.
func (s *Server) tokenize(w http.ResponseWriter, r *http.Request, vs rest.Values) error {
	if !s.tokenizing.TryLock() {
		return &rest.Problem{Code: rest.CodeBusy, Detail: "another text is being tokenized: try again"}
	}
	defer s.tokenizing.Unlock()
	t, err := tokenizer.Load(bytes.NewReader(vs["tokenizer"].Raw))
	if err != nil {
		return rest.Faults{{Type: "value_error", Loc: []any{"body", "tokenizer"},
			Msg: err.Error(), Input: json.RawMessage("null")}}
	}
	encode := t.Encode
	if add := vs["add_special_tokens"]; add.Present && !add.Boolean {
		encode = t.EncodeBare
	}
	return s.WriteJSON(w, http.StatusOK, map[string][]int64{"tokens": append([]int64{}, encode(vs["text"].Str)...)})
}
