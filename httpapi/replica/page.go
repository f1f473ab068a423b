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

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/hour"
	"github.com/kvctrl/kvctrl/internal/tokenizer"
)

// pageFiles are the parts of the web page that all planes share: a file each for asking the replica, showing answers,
// commands and plots. Planes add a script of their own.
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

// Page is the answer to GET /: a single file without external resources, which uses the same
// endpoints as any other client.
type Page struct {
	html          []byte
	style, script string // their hashes in the Content-Security-Policy
}

// NewPage makes the page of a plane. Its script defines the constant plane.
func NewPage(fleet, planeScript, version string) Page {
	style := pageFile("uplot/uPlot.min.css") + "\n" + pageFile("page.css")
	script := "\n\"use strict\";\n"
	for _, name := range []string{"uplot/uPlot.iife.min.js", "ask.js", "show.js", "act.js", "plots.js"} {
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

// PageRoute is the route of a page. Who has shown no token gets the page, too, so that it can
// ask for one: there is nothing in it but the replicas' hosts.
func (s *Server) PageRoute(p Page) Route {
	s.page = &p
	return Route{Method: "GET", Path: "/", Summary: "Web page",
		Handle: func(w http.ResponseWriter, _ *http.Request) error {
			s.writePage(w, http.StatusOK)
			return nil
		}}
}

// writePage allows the page its own script and style and this replica, and to find out which
// other replica answers when this one does not.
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

// Figures are what a plane counts for its history.
type Figures = hour.Figures

// history is the last hour of this replica, for the page.
type history struct {
	hour.Hour
	count func() Figures // nil if there is no route for it
}

// HistoryRoute is the route of the last hour. It is kept from the start of Serve on.
func (s *Server) HistoryRoute(count func() Figures) Route {
	s.history.count = count
	return Route{Method: "GET", Path: "/admin/history", Handle: s.lastHour,
		Summary: "The last hour of this replica: events and lookups a second, and how long lookups and commits took",
		Params:  []string{"after"}, Answer: "History", Errors: []int{422}}
}

// Serve answers requests until ctx ends, see rest.Server.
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

// figure is a number of the history: with four digits, or null.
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
	answer := struct {
		Time    []int64  `json:"time_ms"`
		Events  []figure `json:"events_per_second"`
		Lookups []figure `json:"lookups_per_second"`
		Lookup  []figure `json:"lookup_ms"`
		Commit  []figure `json:"commit_ms"`
	}{[]int64{}, []figure{}, []figure{}, []figure{}, []figure{}}
	for _, p := range s.history.Since(time.UnixMilli(after)) {
		answer.Time = append(answer.Time, p.At.UnixMilli())
		answer.Events = append(answer.Events, figure(p.Events))
		answer.Lookups = append(answer.Lookups, figure(p.Lookups))
		answer.Lookup = append(answer.Lookup, figure(p.LookupMs))
		answer.Commit = append(answer.Commit, figure(p.CommitMs))
	}
	return s.WriteJSON(w, http.StatusOK, answer)
}

// bodyTokenize: the web page sends the file that its user has chosen.
var bodyTokenize = rest.Schema{
	{Name: "text", Kind: rest.KindString, Required: true,
		Doc: "What the model receives, with the chat template applied."},
	{Name: "tokenizer", Kind: rest.KindAny, Required: true,
		Doc:   "The content of the model's tokenizer.json; byte-level BPE only, as in Llama 3 and Qwen.",
		Shape: map[string]any{"type": "object"}},
	{Name: "add_special_tokens", Kind: rest.KindBool, Doc: "Add those that begin and end every text. Default: true."},
}

// tokenize keeps nothing. A tokenizer.json takes many times its size in memory, so there is
// one at a time.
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
