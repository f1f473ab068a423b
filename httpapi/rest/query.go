package rest

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
)

// MaxTimeout is the longest wait that a client may ask for.
const MaxTimeout = 10 * time.Minute

// query reads query parameters and collects their errors. As in LMCache, unknown parameters
// are ignored, and the last value of a repeated one counts.
type query struct {
	values url.Values
	faults Faults
}

func QueryOf(r *http.Request) *query {
	q := &query{}
	if r.URL.RawQuery != "" {
		q.values = r.URL.Query()
	}
	return q
}

// Get returns a parameter and whether it was given.
func (q *query) Get(name string) (string, bool) {
	all := q.values[name]
	if len(all) == 0 {
		return "", false
	}
	return all[len(all)-1], true
}

func (q *query) Fault(name, typ, msg string, ctx json.RawMessage) {
	f := Fault{Type: typ, Loc: []any{"query", name}, Msg: msg, Ctx: ctx, Input: json.RawMessage("null")}
	if v, given := q.Get(name); given {
		f.Input = asText([]byte(v))
	}
	q.faults = append(q.faults, f)
}

func (q *query) Err() error {
	if len(q.faults) > 0 {
		return q.faults
	}
	return nil
}

// Integer reads an integer parameter the way FastAPI does.
func (q *query) Integer(name string) (v int64, given bool) {
	s, given := q.Get(name)
	if !given {
		return 0, false
	}
	v, large, ok := intOfText(s)
	if !ok || large != nil {
		q.Fault(name, "int_parsing", intParsing, nil)
	}
	return v, true
}

// Within reads an integer parameter with two bounds, or returns def if it is absent.
func (q *query) Within(name string, def, least, most int64) int64 {
	before := len(q.faults)
	v, given := q.Integer(name)
	switch {
	case !given:
		return def
	case len(q.faults) > before:
	case v < least || v > most:
		f := outside(v < least, least, most)
		q.Fault(name, f.Type, f.Msg, f.Ctx)
	}
	return v
}

func (q *query) Boolean(name string, def bool) bool {
	s, given := q.Get(name)
	if !given {
		return def
	}
	b, ok := boolOf(s)
	if !ok {
		q.Fault(name, "bool_parsing", "Input should be a valid boolean, unable to interpret input", nil)
	}
	return b
}

// Duration reads a duration such as 250ms, 2s or 1m30s, or a plain number of seconds.
func (q *query) Duration(name string, most time.Duration) (d time.Duration, given bool) {
	s, given := q.Get(name)
	if !given {
		return 0, false
	}
	d, err := time.ParseDuration(s)
	if err != nil {
		d, err = time.ParseDuration(s + "s")
	}
	if err != nil || d < 0 || d > most {
		q.Fault(name, "time_delta_parsing",
			fmt.Sprintf("Input should be a duration from 0 to %s, such as 250ms or 2s", most), nil)
		return 0, true
	}
	return d, true
}

// Timeout reads the parameter timeout of a command. It returns 0 if it is absent.
func (q *query) Timeout() time.Duration {
	d, given := q.Duration("timeout", MaxTimeout)
	if given && d == 0 {
		q.Fault("timeout", "greater_than", "Input should be greater than 0", CtxOf("gt", 0))
	}
	return d
}

// Consistencies are the values of the parameter consistency.
var Consistencies = []string{"stale", "bounded", "linearizable"}

// Choice reads a parameter with a fixed set of values, as pydantic does. It returns "" if
// the parameter is absent.
func (q *query) Choice(name string, words []string) string {
	return q.word(name, "literal_error", words, "")
}

// Word does the same for values that LMCache has in an enumeration, whose errors have another type. If the
// parameter is absent, it returns def.
func (q *query) Word(name string, words []string, def string) string {
	return q.word(name, "enum", words, def)
}

func (q *query) word(name, fault string, words []string, def string) string {
	word, given := q.Get(name)
	if !given {
		return def
	}
	if !slices.Contains(words, word) {
		q.Fault(name, fault, "Input should be "+oneOf(words), CtxOf("expected", oneOf(words)))
	}
	return word
}

// freshnessOf returns the freshness that a read asks for, and how long it will wait for
// that.
func (s *Server) freshnessOf(q *query) (read cluster.Read, wait time.Duration) {
	word := q.Choice("consistency", Consistencies)
	switch word {
	case "bounded":
		read.Consistency = cluster.Bounded
	case "linearizable":
		read.Consistency = cluster.Linearizable
	}
	bound, given := q.Duration("max_staleness", 24*time.Hour)
	switch {
	case given && read.Consistency != cluster.Bounded && word != "":
		q.Fault("max_staleness", "value_error", "max_staleness requires consistency=bounded", nil)
	case given:
		read.Consistency, read.MaxStaleness = cluster.Bounded, bound
	case read.Consistency == cluster.Bounded:
		q.Fault("max_staleness", "missing", "Field required", nil)
	}
	if v, given := q.Integer("min_index"); given {
		if v < 0 {
			q.Fault("min_index", "greater_than_equal", "Input should be greater than or equal to 0", CtxOf("ge", 0))
		}
		read.MinIndex = uint64(max(v, 0))
	}
	wait = s.ReadWait
	if d, given := q.Duration("timeout", MaxTimeout); given {
		wait = d
	}
	return read, wait
}

// Fresh waits for the freshness that the query asks for, and sets the headers to the
// freshness reached. Call it before querying the state.
func (s *Server) Fresh(w http.ResponseWriter, r *http.Request, q *query) error {
	_, err := s.FreshAs(w, r, q)
	return err
}

// FreshAs does the same as Fresh, and returns the freshness reached.
func (s *Server) FreshAs(w http.ResponseWriter, r *http.Request, q *query) (cluster.Freshness, error) {
	read, wait := s.freshnessOf(q)
	if err := q.Err(); err != nil {
		return cluster.Freshness{}, err
	}
	got, err := s.read(r, read, wait)
	if err == nil {
		setFreshness(w.Header(), got)
	}
	return got, err
}

// UpToDate waits until this replica has applied everything that was committed when it is called. So what it lacks then
// is not there.
func (s *Server) UpToDate(r *http.Request, wait time.Duration) error {
	_, err := s.read(r, cluster.Read{Consistency: cluster.Linearizable}, wait)
	return err
}

func (s *Server) read(r *http.Request, read cluster.Read, wait time.Duration) (cluster.Freshness, error) {
	ctx := r.Context()
	if read != (cluster.Read{}) {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, wait)
		defer cancel()
	}
	got, err := s.Node.Read(ctx, read)
	if errors.Is(err, context.DeadlineExceeded) && r.Context().Err() == nil && !errors.Is(err, cluster.ErrStale) {
		err = fmt.Errorf("%w: %w", cluster.ErrStale, err)
	}
	return got, err
}

// Headers that every answer has.
const (
	HeaderNode      = "X-Kvctrl-Node"
	HeaderRole      = "X-Kvctrl-Role"
	HeaderLeader    = "X-Kvctrl-Leader"
	HeaderIndex     = "X-Kvctrl-Index"
	HeaderStaleness = "X-Kvctrl-Staleness-Ms"
)

// HeaderMiss has the likely reason for an empty answer to POST /lookup.
const HeaderMiss = "X-Kvctrl-Miss"

// HeaderCommit asks for an answer to POST /events only once the log has every batch. Without
// it, a replica may answer while a batch waits in its memory for a leader.
const HeaderCommit = "X-Kvctrl-Commit"

// whereabouts describe the replica that answers, and how fresh its state is.
type whereabouts struct {
	Node, Role, Leader string
	Fresh              cluster.Freshness
}

// Whereabouts also returns an error if the freshness of the state is unknown.
func (s *Server) Whereabouts() (whereabouts, error) {
	n := s.Node
	leader, known := n.Leader()
	at := whereabouts{Node: n.NodeID(), Role: "candidate", Leader: leader.URL}
	switch {
	case n.IsLeader():
		at.Role = "leader"
	case known:
		at.Role = "follower"
	}
	var err error
	if at.Fresh, err = n.Read(s.Life, cluster.Read{}); err != nil {
		at.Fresh = cluster.Freshness{Index: s.Applied(), Staleness: cluster.StalenessUnknown}
	}
	return at, err
}

// SetPlace sets the headers that describe this replica and the freshness of its state.
// Fresh may replace the latter.
func (s *Server) SetPlace(h http.Header) {
	at, _ := s.Whereabouts()
	h.Set(HeaderNode, at.Node)
	h.Set(HeaderRole, at.Role)
	h.Set(HeaderLeader, at.Leader)
	setFreshness(h, at.Fresh)
}

// setFreshness leaves the staleness empty if it is unknown.
func setFreshness(h http.Header, f cluster.Freshness) {
	h.Set(HeaderIndex, strconv.FormatUint(f.Index, 10))
	h.Set(HeaderStaleness, StalenessMs(f))
}

func StalenessMs(f cluster.Freshness) string {
	if f.Staleness == cluster.StalenessUnknown {
		return ""
	}
	// Rounded up, because it is an upper bound.
	return strconv.FormatInt(int64((f.Staleness+time.Millisecond-1)/time.Millisecond), 10)
}
