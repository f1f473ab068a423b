package main

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"net/url"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/prompt/tokenids"
	"github.com/kvctrl/kvctrl/registry"
)

// remote is a command that asks a cluster, and its client.
type remote struct {
	*cobra.Command
	addr      string
	timeout   time.Duration
	json      bool
	yes       bool // asks nothing
	tls       tlsFiles
	tokenFile string

	prompt   string           // value of --tokens
	text     textFlags        // --text and its tokenizer
	model    mpModel          // values of --model, --salt, --tag and --ranks
	loaded   *tokenids.Prompt // set by readPrompt
	selector selector         // model merged with the prompt file's attributes; set by readPrompt

	client    *client // set by look, as what follows
	good, bad []probeResult
	nobody    error // why nobody is good
}

// newRemote returns a command that asks a cluster, with the flags that all of them share.
func newRemote(use, short string, run func(r *remote, args []string) error) *remote {
	r := &remote{}
	r.Command = &cobra.Command{Use: use, Short: short,
		RunE: func(_ *cobra.Command, args []string) error { return run(r, args) }}
	f := r.Flags()
	f.StringVar(&r.addr, "addr", cmp.Or(os.Getenv("KVCTRL_ADDR"), defaultAddrs),
		"comma-separated REST URLs of the replicas, on the port for in-process engines or for MP servers; "+
			"unreachable replicas are skipped (env KVCTRL_ADDR)")
	f.DurationVar(&r.timeout, "timeout", 60*time.Second, "request timeout; 0 for none")
	r.tls.flags(f)
	f.StringVar(&r.tokenFile, "token-file", "",
		"file with an API token, for clusters with authentication (or set KVCTRL_TOKEN to the token)")
	f.BoolVar(&r.json, "json", false, "print the server's JSON response")
	return r
}

// patience is --timeout, for which 0 means no limit.
func (r *remote) patience() time.Duration { return cmp.Or(r.timeout, math.MaxInt64) }

// defaultAddrs are those of a replica on this machine, whichever plane it serves.
const defaultAddrs = "http://127.0.0.1:9000,http://127.0.0.1:9300"

// verb returns a command that is one request, and prints the answer.
func verb[T any](use, short string, send func(r *remote, args []string) ([]byte, error),
	print func(w io.Writer, v T)) *remote {
	return newRemote(use, short, func(r *remote, args []string) error {
		answer, err := send(r, args)
		return show(r, answer, err, print)
	})
}

// show prints an answer: as it is with --json, and otherwise decoded.
func show[T any](r *remote, answer []byte, err error, print func(w io.Writer, v T)) error {
	if r.json && err == nil {
		return printLines(r.OutOrStdout(), string(answer))
	}
	v, err := into[T](answer, err)
	if err != nil {
		return err
	}
	return table(r.Command, func(w io.Writer) { print(w, v) })
}

// query returns the parameters of a request that some flags set. The server checks them.
func (r *remote) query(flags ...string) string {
	query := url.Values{}
	for _, name := range flags {
		if f := r.Flags().Lookup(name); f != nil && f.Changed && f.Value.String() != "" {
			query.Set(strings.ReplaceAll(name, "-", "_"), strings.ToLower(f.Value.String()))
		}
	}
	return "?" + query.Encode()
}

// flagField is a flag whose value is a field of a request.
type flagField struct {
	flag, field string
	value       any
}

// given returns the fields of those flags that are given. For the others, the server has the default.
func (r *remote) given(all []flagField) map[string]any {
	fields := map[string]any{}
	for _, f := range all {
		if r.Flags().Changed(f.flag) {
			fields[f.field] = f.value
		}
	}
	return fields
}

// asks adds --yes to a command that destroys something.
func (r *remote) asks() *remote {
	r.Flags().BoolVarP(&r.yes, "yes", "y", false,
		"skip the confirmation prompt, which appears only on a terminal")
	return r
}

// confirm says what will be destroyed, and asks whether to go on if somebody is there to answer.
func (r *remote) confirm(format string, args ...any) error {
	warnf(r.Command, format, args...)
	if r.yes || !terminal(r.InOrStdin()) || !terminal(r.OutOrStdout()) {
		return nil
	}
	fmt.Fprint(r.ErrOrStderr(), "Continue? [y/N] ")
	var answer string
	_, _ = fmt.Fscanln(r.InOrStdin(), &answer)
	if yes, _ := yesOrNo(strings.ToLower(answer)); !yes {
		return errors.New("cancelled; nothing was changed")
	}
	return nil
}

// look asks all addresses how they are, once for a command.
func (r *remote) look() error {
	if r.client != nil {
		return r.nobody
	}
	security, err := r.tls.config()
	var token string
	if err == nil {
		token, err = ownToken(r.tokenFile)
	}
	addrs, bad := each(restURL)(listOf(r.addr))
	if bad != nil {
		err = cmp.Or(err, fmt.Errorf("--addr: %w", bad))
	}
	if len(addrs) == 0 {
		err = cmp.Or(err, errors.New("no address: set --addr or KVCTRL_ADDR"))
	}
	if err != nil {
		return &exitError{code: exitConfig, err: err}
	}
	transport := http.DefaultTransport.(*http.Transport).Clone()
	transport.TLSClientConfig = security
	r.client = &client{http: &http.Client{Transport: transport}, key: token, patience: r.patience()}
	r.good, r.bad = r.client.look(r.Context(), addrs)
	if r.addr == defaultAddrs && len(r.good) > 0 {
		r.bad = nil // one port is enough
	}
	if len(r.good) > 0 {
		return nil
	}
	var faults []error
	gone := true
	for _, s := range r.bad {
		gone = gone && neverSent(s.err)
		faults = append(faults, fmt.Errorf("%s. %s", s.describeFailure(), connectionAdvice(s.err)))
	}
	if gone {
		const advice = "To start a local replica, run kvctrld serve. For a remote cluster, set --addr or KVCTRL_ADDR."
		//lint:ignore ST1005 The advice is printed as a line of its own, and is never wrapped in another error.
		faults = append(faults, errors.New(advice))
	}
	r.nobody = errors.Join(faults...)
	return r.nobody
}

// send sends a request to the replica that knows most. Another one gets it only if the first has certainly not
// carried it out, or if that does no harm.
func (r *remote) send(q request) ([]byte, error) {
	if err := r.look(); err != nil {
		return nil, err
	}
	for _, s := range r.bad {
		warnf(r.Command, "%s. %s", s.describeFailure(), connectionAdvice(s.err))
	}
	r.bad = nil
	var faults []error
	for _, s := range r.good {
		base, err := r.at(s, q.plane)
		if err != nil {
			faults = append(faults, err)
			continue
		}
		answer, err := r.client.send(r.Context(), base, q)
		if err == nil {
			return answer, nil
		}
		refused := refusal(err)
		if aboutFile(err) || refused.status != 0 && refused.status != http.StatusServiceUnavailable && !notHere(err) {
			return nil, errors.Join(append(faults, err)...)
		}
		switch path, _, _ := strings.Cut(q.path, "?"); {
		case !notHere(err):
		case q.plane == "" || s.Plane != "": // the port is the right one
			err = fmt.Errorf("%w: the replica does not support %s; it may run an older release", err, path)
		default:
			err = fmt.Errorf("%w: this port does not serve %s; use port 9000 for in-process engines and port 9300 "+
				"for MP servers", err, path)
		}
		faults = append(faults, fmt.Errorf("%s: %w", base, err))
		open := refused.status == 0 && !neverSent(err) || refused.code == "unknown_outcome"
		// Where nobody leads, the others would wait in vain, too.
		leaderless := refused.code == "no_leader" && s.Leader.NodeID == ""
		if r.Context().Err() != nil || open && !q.again || leaderless {
			break
		}
	}
	return nil, errors.Join(faults...)
}

// get reads something; ask is a question with a body.
func (r *remote) get(plane replica.Plane, path string) ([]byte, error) {
	return r.send(request{plane: plane, method: http.MethodGet, path: path, again: true})
}

func (r *remote) ask(plane replica.Plane, path string, body any) ([]byte, error) {
	return r.send(request{plane: plane, method: http.MethodPost, path: path, body: body, again: true})
}

// order changes something. With an event id, it is carried out once, however many replicas get it, and an error names
// the event if there is one, or may be.
func (r *remote) order(plane replica.Plane, method, path string, body map[string]any) ([]byte, error) {
	event := body["event_id"]
	answer, err := r.send(request{plane: plane, method: method, path: path, body: body, again: event != nil})
	if err == nil && !json.Valid(answer) { // a proxy's page, say
		err = fmt.Errorf("%w: unexpected response: %.200q", errNoAnswer, answer)
	}
	switch refused := refusal(err); {
	case event == nil || err == nil:
		return answer, err
	case errors.Is(err, errNoAnswer): // also if another replica has refused it afterwards
		return nil, stillGoingOn(event, err)
	case refused.status >= http.StatusInternalServerError, refused.code == "no_location":
		return nil, fmt.Errorf("operation %q: %w", event, err)
	}
	return nil, err
}

// newEventID returns an id for what this command orders, which begins with its name.
func (r *remote) newEventID() string { return servers.NewEventID(registry.CommandKind(r.Name())) }

func stillGoingOn(event any, err error) error {
	return fmt.Errorf("operation %q: %w; it may still run, and kvctrld events shows its outcome", event, err)
}

// into reads an answer into a value.
func into[T any](answer []byte, err error) (v T, _ error) {
	if err == nil {
		if err = json.Unmarshal(answer, &v); err != nil {
			err = fmt.Errorf("unexpected response: %w", err)
		}
	}
	return v, err
}

// both does something for engines and for MP servers, as far as there are any. With --json, there is one answer: that
// of the port in --addr.
func (r *remote) both(engines, servers func() error) error {
	if err := r.look(); err != nil {
		return err
	}
	s := r.good[0]
	usesMPPort := s.Servers > 0 || s.Ports.Servers != 0 && hasVLLMEngines(s.Status)
	switch {
	case s.Plane == "": // an older replica, or one that refuses to tell
		if bytes.Contains(s.raw, []byte(`"servers":`)) {
			return servers()
		}
		if err := engines(); !notHere(err) {
			return err
		}
		return servers()
	case r.json && s.Plane == replica.Servers, s.Ports.Engines == 0, !r.json && s.Workers == 0 && usesMPPort:
		return servers()
	case r.json || s.Ports.Servers == 0 || !usesMPPort:
		return engines()
	}
	if _, err := r.at(s, replica.Servers); err != nil {
		warnf(r.Command, "skipping MP servers: %v", err)
		return engines()
	}
	if _, err := r.at(s, replica.Engines); err != nil {
		warnf(r.Command, "skipping engines: %v", err)
		return servers()
	}
	err := engines()
	fmt.Fprintln(r.OutOrStdout())
	return errors.Join(err, servers())
}

// at returns the URL of a plane at a replica: the address that was given, or else the host of another one and the port
// that the replica names. Behind a tunnel or an Ingress, that can be a port of somebody else.
func (r *remote) at(s probeResult, plane replica.Plane) (string, error) {
	for _, o := range r.good {
		if o.Plane == plane && o.NodeID == s.NodeID && s.NodeID != "" {
			return o.addr, nil
		}
	}
	port := s.Ports.Engines
	if plane == replica.Servers {
		port = s.Ports.Servers
	}
	switch {
	case plane == "" || plane == s.Plane || s.Plane == "": // "": an older replica
		return s.addr, nil
	case port == 0 && plane == replica.Servers:
		return "", fmt.Errorf("replica %s does not serve MP servers: start it with --coordinator-port", s.NodeID)
	case port == 0:
		return "", fmt.Errorf("replica %s serves MP servers only: in-process engines need kvctrld serve",
			s.NodeID)
	}
	addr := withPort(s.addr, port)
	if o := r.client.statusOf(r.Context(), addr); o.err != nil || o.ClusterID != s.ClusterID {
		return "", fmt.Errorf("cannot reach %s, where replica %s reports port %d; add the correct address of that "+
			"port to --addr (%w)",
			addr, s.NodeID, port, cmp.Or(o.err, errors.New("the address belongs to another cluster")))
	}
	return addr, nil
}
