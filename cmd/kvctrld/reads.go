package main

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/httpapi"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/registry"
)

// codes are what the workers of an instance say of themselves.
type codes struct {
	Codes map[int64]int64 `json:"error_codes"`
}

// newReads returns the commands that change nothing.
func newReads() []*remote {
	return []*remote{
		newLookup(), newDiagnose(), newEvents(),

		newRemote("instances", "list engines and MP servers with their cache usage and health",
			func(r *remote, _ []string) error {
				return r.both(r.printEngines, r.printServers)
			}),

		verb("health INSTANCE", "run a health check on every worker of an in-process engine",
			func(r *remote, args []string) ([]byte, error) {
				answer, err := r.ask(replica.Engines, "/health", map[string]any{"instance_id": args[0]})
				if v, err := into[codes](answer, err); err != nil || len(v.Codes) > 0 || r.json {
					return answer, err
				}
				return nil, cmp.Or(r.wrongKind(replica.Engines, args[0]),
					fmt.Errorf("no engine %q is registered; kvctrld instances lists the registered engines", args[0]))
			}, func(w io.Writer, v codes) {
				row(w, "WORKER", "CODE")
				for _, k := range sortedKeys(v.Codes) {
					row(w, k, map[bool]any{true: "0 (ok)", false: v.Codes[k]}[v.Codes[k] == 0])
				}
			}),

		verb("check-finish ID",
			"show the status of an operation on an in-process engine", func(r *remote, args []string) ([]byte, error) {
				return r.ask(replica.Engines, "/check_finish", map[string]any{"event_id": args[0]})
			}, func(w io.Writer, v struct{ Status string }) { row(w, v.Status) }),

		verb("workers [INSTANCE]",
			"list the registered workers of in-process engines", func(r *remote, args []string) ([]byte, error) {
				if len(args) == 0 {
					return r.get(replica.Engines, "/controller/workers")
				}
				answer, err := r.get(replica.Engines, "/controller/workers?instance_id="+url.QueryEscape(args[0]))
				return answer, r.otherKind(err, replica.Engines, args[0])
			}, func(w io.Writer, v httpapi.Workers) {
				row(w, "INSTANCE", "WORKER", "ADDRESS", "PEER", "REGISTERED", "KEYS")
				for _, x := range v.Workers {
					peer, address := "-", fmt.Sprintf("%s:%d", x.IP, x.Port)
					if x.PeerInitURL != nil {
						peer = *x.PeerInitURL
					}
					if x.Unregistered {
						address = "-"
					}
					row(w, x.Instance, x.Worker, address+registrationNote(x.Unregistered, x.Rival),
						peer, clock(int64(x.Registered)), x.Keys)
				}
			}),
	}
}

func newLookup() *remote {
	var instance string
	r := newRemote("lookup --tokens TOKENS | --text TEXT",
		"show which engines and MP servers have a prompt's prefix cached", func(r *remote, _ []string) error {
			tokens, err := r.readPrompt()
			if err != nil {
				return err
			}
			return r.queryPrompt(func() error { return r.lookupEngines(tokens, instance) },
				func() error { return r.lookupServers(tokens, instance) })
		})
	r.Long = "Shows which in-process engines and MP servers have a prefix of the prompt cached, and how many " +
		"tokens that prefix has. A miss is not an error: the exit code is 0.\n\n" +
		"Pass the prompt as token IDs (--tokens) or as text (--text). A prompt file can be a JSON list, a response " +
		"of vLLM's /tokenize, a saved request, a vLLM log line, or a CSV file with a token_id column."
	r.SuggestFor = []string{"find", "get", "query"}
	f := r.Flags()
	f.StringVar(&instance, "instance", "", "ID of the engine or MP server to search (default: all instances)")
	f.String("consistency", "stale",
		"read consistency: stale (any replica's local state), bounded (needs --max-staleness) or linearizable")
	f.Duration("max-staleness", 0, "maximum staleness of the result, such as 250ms; implies --consistency bounded")
	r.takesModel()
	r.takesText()
	return r
}

// freshness are the parameters that say how old an answer may be.
func (r *remote) freshness() string { return r.query("consistency", "max-staleness") }

// hit is one entry of a lookup's layout_info.
type hit struct {
	instance string
	location string
	tokens   int64
}

// hits decodes layout_info in the order of the answer, which a map would lose: the
// preferred instance comes first.
type hits []hit

func (h *hits) UnmarshalJSON(b []byte) error {
	d := json.NewDecoder(bytes.NewReader(b))
	if t, err := d.Token(); err != nil || t != json.Delim('{') {
		return errors.New("layout_info is not a JSON object")
	}
	for d.More() {
		name, err := d.Token()
		one := hit{instance: fmt.Sprint(name)}
		if err = errors.Join(err, d.Decode(&[]any{&one.location, &one.tokens})); err != nil {
			return err
		}
		*h = append(*h, one)
	}
	return nil
}

// askEngines asks something about a prompt, of one instance or of all.
func (r *remote) askEngines(path string, tokens []int64, instance string) ([]byte, error) {
	body := map[string]any{"tokens": tokens}
	if instance != "" {
		body["instance_id"] = instance
	}
	return r.ask(replica.Engines, path+r.freshness(), body)
}

func (r *remote) lookupEngines(tokens []int64, instance string) error {
	answer, err := r.askEngines("/lookup", tokens, instance)
	return show(r, answer, err, func(w io.Writer, v struct {
		Layout hits `json:"layout_info"`
		Miss   string
	}) {
		who, why := "no engine holds", ""
		if instance != "" { // a name that nobody has is ignored, as by LMCache, and the others are named
			who = fmt.Sprintf("engine %q does not hold", instance)
			v.Layout = slices.DeleteFunc(v.Layout, func(h hit) bool { return h.instance != instance })
		}
		if len(v.Layout) == 0 {
			if v.Miss != "" {
				why = fmt.Sprintf("; likely cause: %s (run kvctrld diagnose with the same prompt for details)", v.Miss)
			}
			row(w, who+" a prefix of this prompt"+why)
			return
		}
		row(w, "INSTANCE", "LOCATION", "TOKENS")
		for _, h := range v.Layout {
			row(w, h.instance, h.location, h.tokens)
		}
	})
}

// registrationNote returns a table suffix for a worker with a duplicate ID or without a registration.
func registrationNote(unregistered bool, rival string) string {
	switch {
	case rival != "":
		return " (duplicate ID at " + rival + ")"
	case unregistered:
		return " (not registered)"
	}
	return ""
}

func (r *remote) printEngines() error {
	answer, err := r.get(replica.Engines, "/instances")
	return show(r, answer, err, func(w io.Writer, v httpapi.Instances) {
		if len(v.Instances) == 0 {
			row(w, "no engine or MP server is registered yet")
			return
		}
		row(w, "INSTANCE", "WORKER", "LIVENESS", "SYNC", "LOCATION", "KEYS", "GAPS", "LOSSY")
		for _, i := range v.Instances {
			for _, x := range i.Workers {
				liveness := string(x.Liveness) + registrationNote(x.Unregistered, x.Rival)
				who := []any{i.Instance, x.Worker, liveness, x.SyncState}
				if x.SyncFailures > 0 {
					who[3] = fmt.Sprintf("%s (%d failed)", x.SyncState, x.SyncFailures)
				}
				if len(x.Locations) == 0 {
					row(w, append(who, "-", 0, 0, "no")...)
				}
				for _, l := range x.Locations {
					row(w, append(slices.Clone(who), l.Location, l.Keys, l.Gaps, yesNo(l.Lossy))...)
				}
			}
		}
	})
}

func newEvents() *remote {
	var status string
	r := newRemote("events [ID]", "list recent operations and their outcomes, or show one in detail",
		func(r *remote, args []string) error {
			if len(args) == 1 {
				answer, err := r.get("", "/events/"+url.PathEscape(args[0]))
				return show(r, answer, err, printEvent)
			}
			status = strings.ReplaceAll(status, "-", "_")
			answer, err := r.get("", "/events"+r.query("kind", "status", "limit"))
			return show(r, answer, err, printEvents)
		})
	f := r.Flags()
	f.String("kind", "", "kind of operation to list: clear, pin, compress, decompress or move for engines; delete, "+
		"prefetch, move, evict, drain or warm for MP servers")
	f.StringVar(&status, "status", "",
		"list only the cache operations (such as moves) with this status: pending, running, done, partial, failed, "+
			"timed_out or interrupted")
	f.Int("limit", 100, "maximum number of operations to list, up to 1000")
	return r
}

// operationTarget formats the source of an operation, and its destination if it has one.
func operationTarget(e replica.Event) string {
	place := func(p registry.Target) string {
		if p.Instance == "" || p.Location == "" { // an eviction is about l2 of many
			return p.Instance + p.Location
		}
		return p.Instance + "/" + p.Location
	}
	if e.Destination == nil {
		return place(e.Source)
	}
	return place(e.Source) + " -> " + place(*e.Destination)
}

// amount says how much a command was about. MP servers count keys: a chunk's part of each rank.
func amount(e replica.Event, n int64) string {
	switch {
	case e.Kind == registry.CommandDrain, e.Kind == registry.CommandWarm:
		return sizeText(n)
	case e.Kind == registry.CommandDelete, e.Kind == registry.CommandEvict, e.Source.Location == "l1":
		return fmt.Sprintf("%d keys", n)
	case e.Kind == registry.CommandPrefetch:
		return fmt.Sprintf("%d chunks", n)
	}
	return fmt.Sprintf("%d tokens", n)
}

// detail says in words how a command has ended. Those to MP servers have it in JSON.
func detail(e replica.Event) string {
	var said map[string]any
	if json.Unmarshal([]byte(e.Detail), &said) != nil {
		return e.Detail
	}
	if why, _ := said["error"].(string); why != "" {
		return why
	}
	if e.Kind == registry.CommandDrain || e.Kind == registry.CommandWarm {
		now, _ := into[servers.Copied]([]byte(e.Detail), nil)
		return copiedText(now)
	}
	var counts []string
	for _, name := range sortedKeys(said) {
		if n, _ := said[name].(float64); n != 0 {
			counts = append(counts, fmt.Sprintf("%s: %.0f", name, n))
		}
	}
	return strings.Join(counts, ", ")
}

// took returns how long a command took.
func took(e replica.Event) string {
	if e.Finished == 0 {
		return "-"
	}
	return (time.Duration(e.Finished-e.Created) * time.Microsecond).Round(time.Millisecond).String()
}

func printEvents(w io.Writer, v struct{ Events []replica.Event }) {
	row(w, "CREATED", "ID", "KIND", "TARGET", "STATUS", "CONFIRMED", "AMOUNT", "DURATION", "DETAIL")
	for _, e := range v.Events {
		row(w, clock(int64(e.Created)), e.ID, e.Kind, operationTarget(e), e.Status, cmp.Or(e.Confirmed, "-"),
			amount(e, e.NumTokens), took(e), detail(e))
	}
}

func printEvent(w io.Writer, v copied) {
	e := v.Event
	much := amount(e, max(e.NumTokens, v.Copied.Copied))
	rowf(w, "%s: %s on %s: %s, %s", e.ID, e.Kind, operationTarget(e), e.Status, much)
	text := detail(e)
	if e.Finished == 0 && (e.Kind == registry.CommandDrain || e.Kind == registry.CommandWarm) {
		text = copiedText(v.Copied)
	}
	if text != "" {
		row(w, text)
	}
	switch {
	case e.Destination == nil:
	case e.Confirmed == "awaited":
		rowf(w, "instance %s has not reported the chunks yet", e.Destination.Instance)
	case e.Confirmed == "confirmed":
		rowf(w, "instance %s has reported the chunks", e.Destination.Instance)
	}
	rowf(w, "created %s, took %s", clock(int64(e.Created)), took(e))
	row(w)
	row(w, "INSTANCE", "WORKER", "STATUS", "AMOUNT", "ERROR")
	for _, x := range e.Workers {
		row(w, x.Instance, x.Worker, x.Status, amount(e, x.NumTokens), x.Error)
	}
}

func newDiagnose() *remote {
	var instance string
	r := newRemote("diagnose --tokens TOKENS | --text TEXT",
		"explain why a prompt is or is not cached, and how to fix a miss", func(r *remote, _ []string) error {
			tokens, err := r.readPrompt()
			if err != nil {
				return err
			}
			return r.queryPrompt(func() error {
				answer, err := r.askEngines("/diagnose", tokens, instance)
				return show(r, answer, err, printDiagnosis)
			}, func() error { return r.diagnoseServers(tokens, instance) })
		})
	r.Long = "Explains the result of a lookup. For a miss, lists the possible causes, most likely first, with advice " +
		"for each. Also shows which hash profiles match and which instances hold the prompt's chunks.\n\n" +
		"Pass the prompt as token IDs (--tokens) or as text (--text). Text must be exactly what the model receives. " +
		"For a chat, pass the request body and --tokenize-url, so that vLLM applies the chat template. Or apply the " +
		"template yourself and add --no-special-tokens."
	r.takesModel()
	r.takesText()
	r.Flags().StringVar(&instance, "instance", "",
		"ID of the engine or MP server to diagnose; the command explains why the prompt is not cached on that instance")
	r.Flags().String("consistency", "stale", "read consistency: stale (any replica's local state) or linearizable")
	return r
}

// printReasons comes first, because reasons answer the question.
func printReasons(w io.Writer, all replica.Reasons) {
	for i, r := range all {
		rowf(w, "%d. %s: %s", i+1, r.Code, r.Detail)
		row(w, "   "+routesToCommands(r.Advice))
	}
}

func printDiagnosis(w io.Writer, d httpapi.Diagnosis) {
	printReasons(w, d.Reasons)
	row(w)
	silent := 0
	head := false
	for _, p := range d.Profiles {
		if p.HitChunks == 0 && !p.InUse {
			silent++
			continue
		}
		if !head {
			row(w, "PROFILE", "CHUNK SIZE", "FOUND", "LOOKUPS", "INSTANCE", "LOCATION", "TOKENS", "NOTE")
			head = true
		}
		held, lookups := fmt.Sprintf("%d of %d chunks", p.HitChunks, p.FullChunks), "not tried"
		switch {
		case p.InUse:
			lookups = "in use"
		case p.Tried:
			lookups = "tried"
		}
		if len(p.Instances) == 0 {
			row(w, p.Profile, p.ChunkSize, held, lookups, "-", "-", 0, "")
		}
		for _, i := range p.Instances {
			note := ""
			switch {
			case i.Suspect:
				note = "suspect"
			case i.Lossy:
				note = "events lost"
			}
			row(w, p.Profile, p.ChunkSize, held, lookups, i.Instance, i.Location, i.Tokens, note)
		}
	}
	if silent > 0 {
		rowf(w, "other hash profiles with no match for the %d tokens: %d", d.Tokens, silent)
	}
	if len(d.Holders) == 0 {
		return
	}
	row(w)
	row(w, "INSTANCE", "WORKER", "LOCATION", "PROFILE", "CHUNK SIZE", "PREFIX CHUNKS", "ALL CHUNKS", "FIRST CHUNK")
	for _, h := range d.Holders {
		row(w, h.Instance, h.Worker, h.Location, h.Profile, h.ChunkSize, h.Prefix, h.Chunks, h.First+1)
	}
}

func clock(micros int64) string {
	return time.UnixMicro(micros).UTC().Format("2006-01-02T15:04:05.000Z")
}

func yesNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}

// must panics on errors that only a programming mistake can cause.
func must(err error) {
	if err != nil {
		panic("bug: " + err.Error())
	}
}
