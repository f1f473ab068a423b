package e2e

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"regexp"
	"slices"
	"sort"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	zmq "github.com/pebbe/zmq4"
)

const (
	requestTimeout = time.Minute      // long enough for a busy machine
	settleTimeout  = 30 * time.Second // for the effect of an earlier message on PULL
)

// scenarioOptions are the differences of a scenario's replica from the default one.
type scenarioOptions struct {
	args        []string
	noHeartbeat bool
	// scale is applied to the scripted delays of the fleet.
	scale float64
}

// optionsOf lists the scenarios that need special options.
var optionsOf = map[string]scenarioOptions{
	// In the recording, clients waited 0.8 to 1.5 s for workers that took 1 to 2.5 s. The replay runs five times as
	// fast, with a deadline that is long enough for two late replies.
	"stuck":             {args: []string{"--worker-deadline", "8s"}, scale: 0.2},
	"reaping":           {args: []string{"--health-check-interval", "1", "--lmcache-worker-timeout", "10"}},
	"no_heartbeat_port": {noHeartbeat: true},
	// LMCache asks all workers for a full sync at the same moment.
	"registry": {args: []string{"--max-syncs", "100000"}},
}

// commandPorts lists the workers that must listen in the scenarios that send their own registrations. Two of them give
// the recorded replies. The third is at an address that the Python controller never contacted.
var commandPorts = map[string][]fleetWorker{
	"registry": {
		scriptedWorker("inst-a", 0, `{"type":"ClearWorkerRetMsg","num_tokens":1}`),
		scriptedWorker("inst-a", 1, `{"type":"ClearWorkerRetMsg","num_tokens":2}`),
		scriptedWorker("inst-b", 2, `{"type":"ClearWorkerRetMsg","num_tokens":3}`),
	},
}

func scriptedWorker(instance string, offset int, reply string) fleetWorker {
	w := fleetWorker{Instance: instance, Offset: offset, Listen: true}
	if err := json.Unmarshal([]byte(`{"*":{"msg":`+reply+`}}`), &w.Replies); err != nil {
		panic(fmt.Sprintf("bug: reply %q: %v", reply, err))
	}
	return w
}

// replay is one scenario against one replica.
type replay struct {
	t       *testing.T
	replica *Replica
	rules   rules
	tally   *tally

	zctx   *zmq.Context
	base   int           // the first worker port
	ranks  map[int]*rank // by port offset
	client *http.Client

	replyDealer, heartbeatDealer *dealer
	push                         *zmq.Socket

	// The number of messages sent to the PULL and ROUTER sockets. The extra ones are not in the recording.
	pushed, extraPushed       int
	requested, extraRequested int

	peersMu sync.Mutex
	peers   map[string]string // addresses of P2P ports, by the recorded ones

	nextSeq    map[string]int64 // the next sequence number for event, by instance
	background map[string]chan asyncResponse
	once       map[string]bool
}

type asyncResponse struct {
	response response
	err      error
}

// rules are the tables with the expectations.
type rules struct{ corrections, exceptions *ruleSet }

func newReplay(t *testing.T, zctx *zmq.Context, scenario string, rows []*row, rl rules, tl *tally) *replay {
	o := optionsOf[scenario]
	r := &replay{
		t:     t,
		rules: rl,
		tally: tl,
		zctx:  zctx,
		base:  FreePorts(t, portsOfAFleet),
		ranks: map[int]*rank{},
		client: &http.Client{
			Transport:     &http.Transport{DisableKeepAlives: true, DisableCompression: true},
			CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
		},
		peers:      map[string]string{},
		nextSeq:    map[string]int64{"inst-a": 1, "fine-e": 3, "quiet": 2},
		background: map[string]chan asyncResponse{},
		once:       map[string]bool{},
	}
	r.replica = Start(t, Options{Args: o.args, NoHeartbeat: o.noHeartbeat})
	r.replyDealer = &dealer{zctx: zctx, addr: r.replica.ReplyAddr()}
	r.heartbeatDealer = &dealer{zctx: zctx, addr: r.replica.HeartbeatAddr()}
	push, err := connect(zctx, zmq.PUSH, r.replica.PullAddr())
	if err != nil {
		t.Fatal(err)
	}
	r.push = push
	t.Cleanup(func() {
		if err := errors.Join(r.push.Close(), r.replyDealer.close(), r.heartbeatDealer.close()); err != nil {
			t.Error(err)
		}
	})
	workers := commandPorts[scenario]
	for _, row := range rows {
		if fleet := loadFleets(t)[row.Setup]; len(fleet) > 0 {
			workers = fleet
			break
		}
	}
	scale := o.scale
	if scale == 0 {
		scale = 1
	}
	for _, w := range workers {
		if w.Listen {
			r.ranks[w.Offset] = listen(t, w.Instance, w.Worker, r.base+w.Offset, w.scripts(t, scale))
		}
	}
	return r
}

// run executes a row and returns the differences.
func (r *replay) run(row *row) []string {
	exception, err := r.rules.exceptions.find(row.Name)
	if err != nil {
		return []string{err.Error()}
	}
	correction, err := r.rules.corrections.find(row.Name)
	if err != nil {
		return []string{err.Error()}
	}
	var want *expectation
	switch {
	case row.Verdict == "defect":
		if correction == nil {
			return []string{"no expectation for this defect"}
		}
		want = &correction.want
	case correction != nil:
		return []string{"bug: a correction is listed for a row that is not a defect"}
	}
	if exception != nil {
		if want != nil {
			return []string{"bug: a defect needs no exception"}
		}
		want = &exception.want
		r.tally.exception(row, exception.reason)
	}
	if hook := beforeRow[row.Name]; hook != nil {
		hook(r)
	}
	switch {
	case want != nil && want.do != nil:
		return want.do(r, row)
	case row.rest != nil:
		return r.runREST(row, want)
	case row.zmq.Observed != nil:
		return r.observe(row)
	case row.zmq.Socket == nil:
		return []string{"bug: no socket and nothing observed"}
	case *row.zmq.Socket == "PUSH/PULL":
		if want != nil && !want.consumed {
			return []string{"bug: an expectation for PULL other than consumed"}
		}
		return r.runPush(row)
	default:
		return r.runDealer(row, want)
	}
}

// retryUntilSettled repeats a request until there are no differences, if the request changes nothing and an
// earlier message may not have taken effect yet.
func (r *replay) retryUntilSettled(isReadOnly bool, try func() []string) []string {
	var diffs []string
	if !isReadOnly || r.pushed == 0 {
		return try()
	}
	_ = Poll(settleTimeout, func() error { // diffs holds the result of the last attempt
		diffs = try()
		if len(diffs) > 0 {
			return errors.New(diffs[0])
		}
		return nil
	})
	return diffs
}

var readOnly = regexp.MustCompile(`^(GET|HEAD) |^POST /(lookup|query_instance|query_worker_info)\b`)

func (r *replay) runREST(row *row, want *expectation) []string {
	req := row.rest.Request
	return r.retryUntilSettled(readOnly.MatchString(req.Method+" "+req.Path), func() []string {
		marks := r.marks()
		a, err := r.rest(context.Background(), row)
		if err != nil {
			return []string{"no response: " + err.Error()}
		}
		return append(checkCommonHeaders(a), r.check(row, want, a, r.received(marks))...)
	})
}

// check compares a REST response, and the commands that the workers got, with want. If want is nil, it compares them
// with the recording, as strictly as the row's verdict requires.
func (r *replay) check(row *row, want *expectation, a response, got []receivedCommand) []string {
	got = withoutDestinationChecks(got)
	if want != nil {
		return r.checkExpectation(*want, row, a, got)
	}
	recorded := r.relocate(row.rest.recorded(r.t))
	switch row.Verdict {
	case "shape":
		return append(diffShape(row.rest, recorded, a), diffReceived(r.commandsOf(row), got)...)
	case "optional":
		if a.status >= 500 && a.status != http.StatusNotImplemented {
			return []string{fmt.Sprintf("status %d: %s", a.status, shorten(string(a.raw), 400))}
		}
		if d := diffResponse(row.rest, recorded, a, false); len(d) > 0 {
			r.tally.note(row, d[0])
		}
		return nil
	case "contract", "superset":
		var diffs []string
		if o, ok := recorded.(object); ok && len(o) == 1 && o[0].key == "families" {
			return familyNames(recorded, string(a.raw))
		}
		diffs = append(diffs, diffResponse(row.rest, recorded, a, row.Verdict == "superset")...)
		if isMetrics(recorded) {
			diffs = append(diffs, diffMetrics(recorded, string(a.raw), r.gauges(recorded, row.Verdict, nil))...)
		}
		diffs = append(diffs, diffReceived(r.commandsOf(row), got)...)
		return append(diffs, diffEventID(a, got)...)
	}
	return []string{"bug: verdict " + row.Verdict}
}

// withoutDestinationChecks omits the health checks that precede a move, which LMCache's controller does not send.
func withoutDestinationChecks(got []receivedCommand) []receivedCommand {
	hasType := func(name string) func(receivedCommand) bool {
		return func(c receivedCommand) bool {
			m, _ := c.message.(object)
			return m.text("type") == name
		}
	}
	if !slices.ContainsFunc(got, hasType("MoveWorkerMsg")) {
		return got
	}
	return slices.DeleteFunc(got, hasType("HealthWorkerMsg"))
}

// gauges returns the metric values that override the recorded ones: those of a rule, and the message counts, which
// include the harness's extra messages. For a defect, the recorded counts are useless, because the Python controller
// had stopped reading its socket.
func (r *replay) gauges(recorded any, verdict string, rule map[string]float64) map[string]float64 {
	fs, err := recordedMetrics(recorded)
	if err != nil {
		r.t.Fatal(err)
	}
	out := map[string]float64{
		"pull_socket_message_count":  fs["pull_socket_message_count"].value + float64(r.extraPushed),
		"reply_socket_message_count": fs["reply_socket_message_count"].value + float64(r.extraRequested),
	}
	if verdict == "defect" {
		out["pull_socket_message_count"], out["reply_socket_message_count"] = float64(r.pushed), float64(r.requested)
	}
	maps.Copy(out, rule)
	return out
}

// rest sends a row's request.
func (r *replay) rest(ctx context.Context, row *row) (response, error) {
	var body io.Reader
	if row.rest.Request.Body != nil || row.rest.Request.BodyHex != "" {
		body = bytes.NewReader(row.rest.body(r.t))
	}
	return r.send(ctx, row.rest.Request.Method, row.rest.Request.Path, row.rest.Request.Headers, body)
}

func (r *replay) send(ctx context.Context, method, path string, headers map[string]string,
	body io.Reader) (response, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, method, r.replica.URL(path), body)
	if err != nil {
		return response{}, err
	}
	for k, v := range headers {
		req.Header.Set(k, v)
	}
	resp, err := r.client.Do(req)
	if err != nil {
		return response{}, err
	}
	defer resp.Body.Close()
	a := response{status: resp.StatusCode, header: resp.Header}
	if a.raw, err = io.ReadAll(resp.Body); err != nil {
		return response{}, err
	}
	if v, err := parseJSON(a.raw); err == nil {
		a.body, a.json = v, true
	}
	return a, nil
}

func (r *replay) post(path, body string) (response, error) {
	return r.send(context.Background(), http.MethodPost, path, map[string]string{"Content-Type": "application/json"},
		strings.NewReader(body))
}

func (r *replay) get(path string) (response, error) {
	return r.send(context.Background(), http.MethodGet, path, nil, nil)
}

// runPush sends a row's messages to the PULL socket, and waits until they are applied.
func (r *replay) runPush(row *row) []string {
	request := r.relocate(mustJSON(string(row.zmq.Request)))
	list, ok := request.([]any)
	if !ok {
		list = []any{request}
	}
	frames := make([][]byte, len(list))
	for i, m := range list {
		var err error
		if frames[i], err = pack(m); err != nil {
			return []string{err.Error()}
		}
	}
	if strings.HasSuffix(row.Name, ": multipart") {
		return r.pushFrames(frames)
	}
	for _, f := range frames {
		if diffs := r.pushFrames([][]byte{f}); diffs != nil {
			return diffs
		}
	}
	return nil
}

func (r *replay) pushFrames(parts [][]byte) []string {
	if _, err := r.push.SendMessage(parts); err != nil {
		return []string{err.Error()}
	}
	r.pushed += len(parts)
	return r.awaitApplied()
}

// pushExtra sends a message that the recording does not have.
func (r *replay) pushExtra(message string) []string {
	frame, err := pack(r.relocate(mustJSON(message)))
	if err != nil {
		return []string{err.Error()}
	}
	r.extraPushed++
	return r.pushFrames([][]byte{frame})
}

// awaitApplied waits until PULL has read everything that was sent to it and the registry has
// applied it, so that later requests on another socket come after it. It uses the status of
// a full sync, whose reply follows everything in the queue.
func (r *replay) awaitApplied() []string {
	for _, done := range []func(map[string]family) bool{
		func(m map[string]family) bool { return int(m["pull_socket_message_count"].value) >= r.pushed },
		func(m map[string]family) bool { return m["pull_socket_active_requests"].value == 0 },
	} {
		err := Poll(settleTimeout, func() error {
			a, err := r.get("/metrics")
			if err != nil {
				return err
			}
			m, err := metrics(string(a.raw))
			if err != nil {
				return err
			}
			if !done(m) {
				return fmt.Errorf("PULL has counted %v of %d messages and is processing %v",
					m["pull_socket_message_count"].value,
					r.pushed, m["pull_socket_active_requests"].value)
			}
			return nil
		})
		if err != nil {
			return []string{err.Error()}
		}
	}
	_, err := r.requestExtra("DEALER/ROUTER",
		`{"type":"FullSyncStatusMsg","instance_id":"-","worker_id":0,"sync_id":"-"}`)
	if err != nil {
		return []string{err.Error()}
	}
	return nil
}

// runDealer sends a request to a ROUTER socket and checks the reply.
func (r *replay) runDealer(row *row, want *expectation) []string {
	request := r.relocate(mustJSON(string(row.zmq.Request)))
	frame, err := pack(request)
	if err != nil {
		return []string{err.Error()}
	}
	o, _ := request.(object)
	first := true
	return r.retryUntilSettled(o.text("type") == "BatchedP2PLookupMsg", func() []string {
		if !first {
			r.extraRequested++
		}
		first = false
		got, err := r.request(*row.zmq.Socket, frame)
		if err != nil {
			return []string{err.Error()}
		}
		recorded := r.relocate(mustJSON(string(row.zmq.Reply)))
		switch {
		case want != nil && want.reply != "":
			return differences(r.relocate(mustJSON(want.reply)), got, false)
		case want != nil && !want.asRecorded:
			return []string{"bug: an expectation without a reply"}
		case row.Verdict == "optional":
			if d := differences(recorded, got, false); len(d) > 0 {
				r.tally.note(row, d[0])
			}
			return nil
		}
		return diffReply(row.Verdict, recorded, got)
	})
}

func (r *replay) request(socket string, frame []byte) (any, error) {
	d := r.replyDealer
	if strings.HasPrefix(socket, "heartbeat") {
		d = r.heartbeatDealer
	}
	r.requested++
	reply, err := d.request(frame, settleTimeout)
	if err != nil {
		return nil, err
	}
	return unpack(reply)
}

// requestExtra sends a request that is not in the recording.
func (r *replay) requestExtra(socket, message string) (any, error) {
	frame, err := pack(r.relocate(mustJSON(message)))
	if err != nil {
		return nil, err
	}
	r.extraRequested++
	return r.request(socket, frame)
}

func (r *replay) relocate(v any) any {
	return relocate(v, r.base, func(text string) string {
		return recordedPeer.ReplaceAllStringFunc(strings.ReplaceAll(text, recordedHeartbeat, r.replica.HeartbeatAddr()),
			r.peerPort)
	})
}

// recordedPeer matches the P2P ports of the recorded workers.
var recordedPeer = regexp.MustCompile(`127\.0\.0\.1:219\d\d\b`)

// commandsOf returns the commands that a row's workers got, with the P2P ports of this run.
func (r *replay) commandsOf(row *row) json.RawMessage {
	return json.RawMessage(recordedPeer.ReplaceAllStringFunc(string(row.rest.WorkersReceived), r.peerPort))
}

// peerPort returns the address that stands for a recorded P2P port: a socket that sends a ZMTP
// greeting, as a running engine does.
func (r *replay) peerPort(recorded string) string {
	r.peersMu.Lock()
	defer r.peersMu.Unlock()
	if r.peers[recorded] == "" {
		sock, err := r.zctx.NewSocket(zmq.REP)
		if err != nil {
			r.t.Fatal(err)
		}
		r.t.Cleanup(func() { sock.Close() })
		if err := sock.Bind("tcp://127.0.0.1:*"); err != nil {
			r.t.Fatal(err)
		}
		endpoint, err := sock.GetLastEndpoint()
		if err != nil {
			r.t.Fatal(err)
		}
		r.peers[recorded] = strings.TrimPrefix(endpoint, "tcp://")
	}
	return r.peers[recorded]
}

// marks returns the number of commands that each worker has received so far, by port offset.
func (r *replay) marks() map[int]int {
	out := map[int]int{}
	for offset, k := range r.ranks {
		out[offset] = k.count()
	}
	return out
}

// received returns the commands that have arrived since marks was taken, sorted by instance and worker.
func (r *replay) received(marks map[int]int) []receivedCommand {
	var out []receivedCommand
	for offset, k := range r.ranks {
		out = append(out, k.since(marks[offset])...)
	}
	sort.SliceStable(out, func(i, j int) bool {
		if out[i].instance != out[j].instance {
			return out[i].instance < out[j].instance
		}
		return out[i].worker < out[j].worker
	})
	return out
}

// totalKeys returns the key count in key-stats, for one instance or all.
func (r *replay) totalKeys(instance string) (int64, error) {
	a, err := r.get("/controller/key-stats")
	if err != nil {
		return 0, err
	}
	var stats struct {
		Total     int64 `json:"total_key_count"`
		Instances []struct {
			ID   string `json:"instance_id"`
			Keys int64  `json:"key_count"`
		}
	}
	if err := json.Unmarshal(a.raw, &stats); err != nil {
		return 0, fmt.Errorf("key-stats %s: %w", a.raw, err)
	}
	for _, i := range stats.Instances {
		if i.ID == instance {
			return i.Keys, nil
		}
	}
	if instance != "" {
		return 0, fmt.Errorf("key-stats does not name %s: %s", instance, a.raw)
	}
	return stats.Total, nil
}

// event pushes an admit or an evict for the CPU cache of an instance's rank 0, with the next sequence number.
func (r *replay) event(instance, op string, key int64) []string {
	seq := r.nextSeq[instance]
	r.nextSeq[instance]++
	return r.pushExtra(`{"type":"BatchedKVOperationMsg","instance_id":` + strconv.Quote(instance) +
		`,"worker_id":0,"location":"LocalCPUBackend","operations":[{"op_type":"` + op + `","key":` +
		strconv.FormatInt(key, 10) + `,"seq_num":` + strconv.FormatInt(seq, 10) + `}]}`)
}
