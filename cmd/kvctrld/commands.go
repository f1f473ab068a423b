package main

import (
	"cmp"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/coordinator/api"
	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/httpapi"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/registry"
)

// newCommands returns the commands that make the workers of engines act.
func newCommands() []*remote {
	return []*remote{
		newPin(), newCompress("compress"), newCompress("decompress"), newMove(), newForget(),

		newOrder("clear INSTANCE[/LOCATION]", "remove all chunks from one storage backend of an in-process engine",
			"cleared", (*remote).place),
	}
}

// newOrder returns a command that makes workers act on what the request is about. Each has an event id, so that it can
// be sent to another replica after a lost answer without being carried out twice.
func newOrder(use, short, done string, about func(r *remote, args []string) (body map[string]any, err error)) *remote {
	var eventID string
	var wait bool
	var deadline time.Duration
	r := newRemote(use, short, func(r *remote, args []string) error {
		body, err := about(r, args)
		if err != nil {
			return err
		}
		warnIgnored(r.Command, "it applies only to MP servers", "model", "salt", "tag", "ranks")
		if body["should_copy"] == true {
			done = "copied"
		}
		eventID = cmp.Or(eventID, r.newEventID())
		body["event_id"] = eventID
		var tokens []int64
		if r.prompt != "" {
			if tokens, err = r.readPrompt(); err != nil {
				return err
			}
			if err := r.checkPromptForEngines(); err != nil {
				return err
			}
			body["tokens"] = tokens
		}
		if !r.Flags().Changed("timeout") { // earlier commands may keep the workers busy for as long again
			r.client.patience = max(r.timeout, 2*cmp.Or(deadline, executor.DefaultDeadline)+r.timeout/2)
		}
		query := url.Values{}
		if deadline != 0 {
			query.Set("timeout", deadline.String())
		}
		if !wait {
			query.Set("wait", "false")
		}
		answer, err := r.order(replica.Engines, http.MethodPost, "/"+r.Name()+"?"+query.Encode(), body)
		v, err := into[struct {
			Event  string `json:"event_id"`
			Tokens int64  `json:"num_tokens"`
		}](answer, r.otherKind(err, replica.Engines, body["instance_id"]))
		if err == nil && wait && v.Tokens == 0 && tokens != nil {
			err = fmt.Errorf("%s 0 tokens (operation %s): %s", done, v.Event, r.why(tokens, body))
		}
		return show(r, answer, err, func(w io.Writer, _ any) {
			if wait {
				rowf(w, "%s %d tokens (operation %s)", done, v.Tokens, v.Event)
			} else {
				rowf(w, "operation %s is in progress; kvctrld events shows its outcome", v.Event)
			}
		})
	})
	f := r.Flags()
	f.StringVar(&eventID, "event-id", "",
		"ID and idempotency key of the operation; a request that reuses an ID returns the original outcome and does "+
			"not run the operation again (default: generated)")
	f.BoolVar(&wait, "wait", true,
		"wait for the operation to finish; with --wait=false, check its outcome with kvctrld events")
	f.DurationVar(&deadline, "deadline", 0,
		"timeout for each worker's response (default: the --worker-deadline of kvctrld serve)")
	if strings.Contains(use, "--tokens") {
		r.takesPrompt()
		must(r.MarkFlagRequired("tokens"))
	}
	return r
}

// why says why a command did nothing: what the instance has of the prompt.
func (r *remote) why(tokens []int64, body map[string]any) string {
	name, _ := body["instance_id"].(string)
	if from, ok := body["old_position"].([]string); ok {
		name = from[0]
	}
	d, err := into[httpapi.Diagnosis](r.askEngines("/diagnose", tokens, name))
	if err != nil || len(d.Reasons) == 0 {
		return "the instance has no chunk of the prompt; run kvctrld diagnose with the same --tokens for the cause"
	}
	return d.Reasons[0].Detail + ". " + d.Reasons[0].Advice
}

func newCompress(verb string) *remote {
	var method string
	r := newOrder(verb+" INSTANCE[/LOCATION] --tokens ...", verb+" a prompt's chunks on an in-process "+
		"engine", verb+"ed",
		func(r *remote, args []string) (map[string]any, error) {
			body, err := r.place(args)
			body["method"] = method
			return body, err
		})
	r.Flags().StringVar(&method, "method", "cachegen", "compression method")
	return r
}

func newMove() *remote {
	var keep bool
	r := newOrder("move FROM[/LOCATION] TO[/LOCATION] --tokens ...", "move or copy a prompt's chunks between instances",
		"moved", func(r *remote, args []string) (map[string]any, error) {
			from, fromLocation, err := r.target(args[0])
			if err != nil {
				return nil, err
			}
			to, toLocation, err := r.target(args[1])
			return map[string]any{"old_position": []string{from, fromLocation},
				"new_position": []string{to, toLocation}, "should_copy": keep}, err
		})
	r.Long = "Move a prompt's chunks from one engine to another, or from one MP server's L1 to another's.\n\n" +
		"Engines need P2P. With --copy, the source keeps the chunks and pins them.\n\n" +
		"MP servers need P2P or shared L2 storage. The source deletes only chunks that have a confirmed copy on " +
		"the target, including chunks that the prompt shares with other prompts. With --copy, the source " +
		"deletes nothing."
	r.Flags().BoolVar(&keep, "copy", false, "keep the chunks at the source")
	r.Flags().Lookup("deadline").Usage += "; on MP servers, the time limit for the whole move (default 10m)"
	r.takesModel()
	onEngine := r.RunE
	r.RunE = func(cmd *cobra.Command, args []string) error {
		if namesLocation(args[0]) {
			return onEngine(cmd, args)
		}
		m, err := r.find(args[0])
		if err != nil {
			return err
		}
		// If the controller is disabled, the coordinator reports an unknown name.
		if m.server || r.good[0].Plane != "" && r.good[0].Ports.Engines == 0 {
			err = r.moveServers(args[0], args[1], keep)
		} else {
			err = onEngine(cmd, args)
		}
		if refusal(err).status == http.StatusNotFound {
			to, unknown := r.find(args[1])
			if unknown == nil && (m.server && to.kind == "engine" || to.server && m.kind == "engine") {
				return fmt.Errorf("%q is an %s and %q is an %s: source and destination must both be engines or both "+
					"be MP servers",
					args[0], m.kind, args[1], to.kind)
			}
		}
		return err
	}
	return r
}

// place returns the body of a request about one location of an instance.
func (r *remote) place(args []string) (map[string]any, error) {
	instance, location, err := r.target(args[0])
	return map[string]any{"instance_id": instance, "location": location}, err
}

// cpuCache is the location of an argument that names an instance alone.
const cpuCache = "LocalCPUBackend"

// target reads INSTANCE or INSTANCE/LOCATION. An instance's id may contain slashes itself,
// as the names of models do: unless the text after the last slash is one of LMCache's
// locations, the cluster is asked whether the whole argument is an instance.
func (r *remote) target(arg string) (instance, location string, err error) {
	i := strings.LastIndexByte(arg, '/')
	if i < 0 {
		return arg, cpuCache, r.look()
	}
	instance, location = arg[:i], arg[i+1:]
	if namesLocation(arg) {
		return instance, location, r.look()
	}
	_, err = r.get(replica.Engines, "/controller/workers?instance_id="+url.QueryEscape(arg))
	if refusal(err).status == http.StatusNotFound {
		return instance, location, nil
	}
	return arg, cpuCache, err
}

// namesLocation reports whether an argument ends with one of LMCache's locations, which only engines have.
func namesLocation(arg string) bool {
	location := arg[strings.LastIndexByte(arg, '/')+1:]
	return location != arg &&
		(strings.HasSuffix(location, "Backend") || oneOf(location, "local_cpu", "local_disk", "remote", "p2p"))
}

func newForget() *remote {
	var storage bool
	r := verb("forget INSTANCE[/WORKER]", "remove a permanently stopped engine, worker or MP server from the index",
		func(r *remote, args []string) ([]byte, error) {
			m, err := r.find(args[0])
			if err == nil && storage && m.plane != replica.Servers { // no engine is meant, whatever its name
				m = named{kind: "MP server", plane: replica.Servers}
				err = r.mpServer(&m, args[0])
			}
			if err == nil && m.alive {
				err = r.confirm("%s %s is alive: lookups will miss its chunks until it registers again",
					m.kind, args[0])
			}
			if err != nil {
				return nil, err
			}
			if storage {
				m.body = map[string]any{"instance_id": args[0], "storage": true}
			}
			answer, err := r.order(m.plane, http.MethodPost, "/admin/forget", m.body)
			if storage {
				err = r.notForEngines(err, "--storage", args[0])
			} else if slices.Contains([]string{"unknown_instance", "unknown_server"}, refusal(err).code) {
				err = fmt.Errorf("no engine or MP server is named %q; kvctrld instances lists them", args[0])
			}
			return answer, err
		}, func(w io.Writer, v struct {
			Instance string `json:"instance_id"`
			Workers  []int64
		}) {
			text, before := fmt.Sprintf("removed instance %q", v.Instance), ": worker "
			for _, n := range v.Workers {
				text, before = fmt.Sprint(text, before, n), ", "
			}
			row(w, text)
		})
	r.Long = "Removes an engine, one worker of an engine, or an MP server from the index, together with its " +
		"in-memory chunks. No cached data is deleted. An instance that is still running registers again with its " +
		"next heartbeat or cache event."
	r.Flags().BoolVar(&storage, "storage", false,
		"also remove the chunks on the MP server's local disks from the index; use this flag if the server's machine "+
			"is permanently gone")
	return r.asks()
}

// named is somebody in one of the fleets, and how to name it in a request.
type named struct {
	kind  string
	plane replica.Plane
	body  map[string]any
	alive bool

	server bool // a known MP server
}

// find finds who has a name. An engine's own name may end with a slash and a number, so it comes before a worker.
func (r *remote) find(name string) (m named, err error) {
	if err = r.look(); err != nil {
		return m, err
	}
	m = named{"MP server", replica.Servers, map[string]any{"instance_id": name}, false, false}
	if r.good[0].Plane == replica.Servers { // whoever names that port means its servers first
		if err = r.mpServer(&m, name); m.server || err != nil {
			return m, err
		}
	}
	if s := r.good[0]; s.Plane == "" || s.Ports.Engines > 0 {
		engines, err := into[httpapi.Instances](r.get(replica.Engines, "/instances"))
		if err != nil {
			return m, err
		}
		for _, i := range engines.Instances {
			whole := false // whether any of its workers lives
			for _, w := range i.Workers {
				alive := w.Liveness == registry.Alive
				if whole = whole || alive; fmt.Sprintf("%s/%d", i.Instance, w.Worker) == name {
					body := map[string]any{"instance_id": i.Instance, "worker_id": w.Worker}
					m = named{"worker", replica.Engines, body, alive, false}
				}
			}
			if i.Instance == name {
				return named{"engine", replica.Engines, map[string]any{"instance_id": name}, whole, false}, nil
			}
		}
		if s.Plane != "" && s.Ports.Servers == 0 {
			m.plane = replica.Engines
		}
	}
	if m.plane == replica.Servers {
		err = r.mpServer(&m, name)
	}
	return m, err
}

// otherKind explains the refusal of a plane that does not know a name, if the other one does.
func (r *remote) otherKind(err error, asked replica.Plane, id any) error {
	name, _ := id.(string)
	if refused := refusal(err); name == "" || refused.status != http.StatusNotFound || refused.code == "no_location" {
		return err
	}
	return cmp.Or(r.wrongKind(asked, name), err)
}

// wrongKind returns an error if a name belongs to another plane than the one that was asked.
func (r *remote) wrongKind(asked replica.Plane, name string) error {
	switch m, _ := r.find(name); {
	case m.server && asked == replica.Engines && r.Name() == "pin":
		return fmt.Errorf("%q is an MP server, and pins apply to all MP servers: omit the instance name", name)
	case m.server && asked == replica.Engines:
		return fmt.Errorf("%q is an MP server, but %s applies only to in-process engines", name, r.Name())
	case m.kind == "engine" && asked == replica.Servers:
		return fmt.Errorf("%q is an engine, but %s applies only to MP servers", name, r.Name())
	}
	return nil
}

// notForEngines is otherKind for a command that both planes have, with a flag that only MP servers have.
func (r *remote) notForEngines(err error, flag, name string) error {
	if name != "" && refusal(err).status == http.StatusNotFound {
		if m, _ := r.find(name); m.kind == "engine" {
			return fmt.Errorf("%q is an engine, but %s applies only to MP servers", name, flag)
		}
	}
	return err
}

// mpServer says in m whether there is an MP server with a name, and whether it is alive. Only the leader knows that:
// if it has not told in time, a registered one counts as alive.
func (r *remote) mpServer(m *named, name string) error {
	servers, err := into[fleetStatus](r.get(replica.Servers, "/status"))
	silence, known := servers.Registry.Silence[name]
	if len(servers.Registry.Silence) < servers.Registry.Registered {
		var fleet serverList
		fleet, err = into[serverList](r.get(replica.Servers, "/instances"))
		known = slices.ContainsFunc(fleet.Instances, func(s api.Instance) bool { return s.ID == name })
	}
	m.server, m.alive = known, known && silence < 20
	return err
}
