package cli

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/api"
	"github.com/kvctrl/kvctrl/httpapi"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/encoding/plural"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/registry"
)

// This file selects the instances that match a pattern, and prints a command's row for each of their locations.
// client_fleet_engines.go and client_fleet_servers.go have the work for each plane, and client_fleet_run.go sends it.
//
// The Python client follows the same rules, and testdata/patterns.json tests them in both.

// selection has the instances that match a pattern.
type selection struct {
	pattern      string
	engines      []selectedEngine
	servers      []string
	otherServers int   // those that do not match
	serversErr   error // why the MP servers could not be listed
}

// unlistedServers returns a task that fails if the pattern may match MP servers that could not be listed.
func (s *selection) unlistedServers() []fleetTask {
	if s.serversErr == nil {
		return nil
	}
	r := fleetRow{Instance: allServers, Location: allLocations}
	r.fail(s.serversErr)
	return []fleetTask{{allServers, replica.Engines, func(*fleetTurn) []fleetRow { return []fleetRow{r} }}}
}

type selectedEngine struct {
	id        string
	hasDisk   bool // After a restart, the disk may not have reported any chunks yet.
	listsPins bool
}

func selectedEngineOf(listed httpapi.ListedInstance) selectedEngine {
	engine := selectedEngine{id: listed.Instance, hasDisk: listed.Disk != nil, listsPins: true}
	for _, worker := range listed.Workers {
		engine.hasDisk = engine.hasDisk || slices.ContainsFunc(worker.Locations,
			func(l registry.LocationInfo) bool { return l.Location == diskLocation })
		engine.listsPins = engine.listsPins && worker.PluginProtocol >= pluginwire.OldestSupported
	}
	return engine
}

func hasWildcards(name string) bool { return strings.ContainsAny(name, "*?") }

// selectFleet returns the instances that match a name with wildcards, and fails if there are none. It returns nil if
// the name has no wildcards, or if it is the ID of an instance.
func (c *clientCommand) selectFleet(name string) (*selection, error) {
	if !hasWildcards(name) {
		return nil, nil
	}
	if err := c.connect(); err != nil {
		return nil, err
	}
	selected := &selection{pattern: name}
	filter := newNameFilter([]string{name})
	status := c.preferredReplica()
	if !status.reportsPlane() || status.Ports.Engines != 0 && (status.Workers > 0 || status.Plane == replica.Engines) {
		// A replica that is cut off would omit the newest engines.
		response, err := c.getPatiently(replica.Engines, "/instances?consistency=linearizable")
		fleet, err := decodeResponse[httpapi.Instances](response, err)
		if err != nil {
			return nil, err
		}
		for _, engine := range fleet.Instances {
			if filter.matches(engine.Instance) {
				selected.engines = append(selected.engines, selectedEngineOf(engine))
			}
		}
	}
	if status.Servers > 0 {
		fleet, err := decodeResponse[struct{ Instances []api.Instance }](c.getPatiently(replica.Servers, "/instances"))
		if err != nil && len(selected.engines) == 0 {
			return nil, err
		}
		selected.serversErr = err
		for _, server := range fleet.Instances {
			if filter.matches(server.ID) {
				selected.servers = append(selected.servers, server.ID)
			}
		}
		selected.otherServers = len(fleet.Instances) - len(selected.servers)
	}
	isNamed := func(e selectedEngine) bool { return e.id == name }
	switch {
	case slices.ContainsFunc(selected.engines, isNamed) || slices.Contains(selected.servers, name):
		return nil, nil
	case len(selected.engines)+len(selected.servers) == 0:
		return nil, fmt.Errorf("no instance matches %q; kvctrld instances lists them", name)
	}
	return selected, nil
}

// fleetRow is the outcome of a command in one location of an instance.
type fleetRow struct {
	Instance string `json:"instance_id"`
	Location string `json:"location"`
	engineResult
	Keys  int    `json:"affected,omitempty"` // on MP servers, which count no tokens
	PinID string `json:"pin_id,omitempty"`   // on MP servers
	Error string `json:"error,omitempty"`
	Code  string `json:"code,omitempty"`

	summary     string // such as "deleted 256 tokens"
	needsReason bool   // Error says that a pin is incomplete, but not yet why.
}

// fail makes the row a failure, unless err is nil.
func (r *fleetRow) fail(err error) {
	if err != nil {
		r.Error = strings.Join(errorLines(err), "; ")
		r.Code = asResponseError(err).code
	}
}

func (r fleetRow) hasFailed() bool { return r.Error != "" }

func (r fleetRow) hasEffect() bool { return r.Tokens > 0 || r.Keys > 0 }

func (r fleetRow) String() string {
	text := r.summary
	if r.hasFailed() {
		text = "failed: " + r.Error
	}
	return strings.Join(append([]string{text}, r.Warnings...), "; ")
}

// fleetTask is the work for one instance. run must print nothing, and send its requests through the turn.
type fleetTask struct {
	instance string
	plane    replica.Plane
	run      func(*fleetTurn) []fleetRow
}

// idleOutcome describes a command that has failed nowhere, and has had no effect anywhere.
type idleOutcome struct {
	summary, advice string // summary is "" if that needs no mention.
	isError         bool
}

// maxDiagnoses limits the rows of a command that get a reason from the cluster, because the cost of each diagnosis
// grows with the fleet.
const maxDiagnoses = 32

// runOnFleet runs the tasks, and prints each one's rows as soon as it has ended. It fails if any row has.
func (c *clientCommand) runOnFleet(tasks []fleetTask, idle idleOutcome) error {
	width := len("INSTANCE")
	for _, task := range tasks {
		width = max(width, len(escapeControl(task.instance)))
	}
	printRow := func(instance, location string, result any) {
		if !c.jsonOutput {
			fmt.Fprintf(c.OutOrStdout(), "%-*s  %-*s  %v\n",
				width, escapeControl(instance), len(diskLocation), location, result)
		}
	}
	run := c.newFleetRun()
	results := run.start(tasks)
	printRow("INSTANCE", "LOCATION", "RESULT")
	var rows []fleetRow
	var failed, diagnoses int
	for ended := range results {
		for _, r := range ended {
			if r.needsReason && diagnoses < maxDiagnoses {
				diagnoses++
				r.Error += ": " + c.explainShortfall(r.Instance, r.Tokens)
			} else if r.needsReason {
				r.Error += "; kvctrld diagnose with --instance gives the reason"
			}
			printRow(r.Instance, r.Location, r)
			rows = append(rows, r)
		}
		if slices.ContainsFunc(ended, fleetRow.hasFailed) {
			failed++
		}
	}

	document := map[string]any{"operations": rows, "failed_instances": failed}
	var outcome error
	switch {
	case failed > 0:
		outcome = fmt.Errorf("%s failed on %d of %s", c.Name(), failed, plural.Count(len(tasks), "instance"))
	case idle.summary == "" || slices.ContainsFunc(rows, fleetRow.hasEffect):
	case idle.isError && !run.wasInterrupted.Load():
		outcome = errors.New(idle.summary + "; " + idle.advice)
	default:
		if run.wasInterrupted.Load() {
			idle.summary += unlessInterrupted
		}
		warning := idle.summary + "; " + idle.advice
		document["warnings"] = []string{warning}
		warnf(c.Command, "%s", warning)
	}
	if !c.jsonOutput {
		return outcome
	}
	slices.SortStableFunc(rows, func(a, b fleetRow) int { return cmp.Compare(a.Instance, b.Instance) })
	response, err := json.Marshal(document)
	return cmp.Or(err, c.printJSONResponse(response), outcome)
}

// useOneScope keeps the MP servers from inferring a tenant or tags if engines are selected too, because those take only
// what the user has named. readPrompt must have succeeded.
func (c *clientCommand) useOneScope(selected *selection) {
	if len(selected.engines) > 0 {
		c.selector.hasSalt, c.selector.hasTags = true, true
	}
}

// deleteOnFleet deletes the prompt on the selected engines and MP servers.
func (c *clientCommand) deleteOnFleet(selected *selection, tier string, force bool) error {
	locations, err := locationsOfTier(tier)
	switch {
	case err != nil:
		return err
	case len(selected.engines) > 0 && (force || c.Flags().Changed("ranks")):
		return usageErrorf("%q matches the engine %q, but --force and --ranks apply only to MP servers",
			selected.pattern, selected.engines[0].id)
	}
	if err := c.checkPromptToClear(); err != nil {
		return err
	}
	c.useOneScope(selected)
	onServers := c.serverDeletes(selected.servers, strings.ToLower(tier), force)
	onEngines, err := c.engineDeletes(selected.engines, locations)
	if err != nil {
		return err
	}
	flags := "--tenant, --tag and --lora"
	if len(selected.engines) == 0 {
		flags = "--model, " + flags
	}
	return c.runOnFleet(slices.Concat(onEngines, onServers, selected.unlistedServers()), idleOutcome{
		summary: "deleted nothing",
		advice:  "unless the prompt was deleted before, check " + flags + ", or run kvctrld diagnose",
	})
}

// selectForPins is like selectFleet, for an argument of the form PATTERN[/LOCATION]. Only engines have locations.
func (c *clientCommand) selectForPins(arg string) (selected *selection, location string, err error) {
	pattern := arg
	if endsWithLocation(arg) {
		pattern, location, _ = strings.CutLast(arg, "/")
	}
	if selected, err = c.selectFleet(pattern); selected == nil {
		return nil, "", err
	}
	if location != "" {
		selected.servers, selected.serversErr = nil, nil
	}
	wait, _ := c.Flags().GetBool("wait")
	switch {
	case len(selected.engines)+len(selected.servers) == 0:
		err = fmt.Errorf("%q matches only MP servers, which have no locations: omit /%s", pattern, location)
	case c.Flags().Lookup("event-id").Value.String() != "" || !wait:
		err = usageErrorf("--event-id and --wait=false apply to one engine, but %q is a pattern", pattern)
	}
	return selected, location, err
}

// pinOnFleet pins the prompt on the selected engines, and on the MP servers if any is selected.
func (c *clientCommand) pinOnFleet(selected *selection, location string, flags pinFlags) error {
	if _, err := c.readPrompt(); err != nil {
		return err
	}
	c.useOneScope(selected)
	onServers := c.serverPinTasks(selected, func() (serverPinChange, error) { return c.serverPin(flags) })
	request := map[string]any{}
	if flags.ttl != 0 {
		request["ttl_seconds"] = flags.ttl.Seconds()
	}
	onEngines, err := c.enginePinTasks(selected, location, request)
	if err != nil {
		return err
	}
	return c.runOnFleet(append(onServers, onEngines...),
		idleOutcome{summary: "pinned nothing", advice: "every engine has left the cluster", isError: true})
}

// unpinOnFleet releases the prompt's pins, or all pins, on the selected instances. id names a pin on the MP servers.
func (c *clientCommand) unpinOnFleet(selected *selection, location, id string, all bool) error {
	if c.hasPrompt() {
		if _, err := c.readPrompt(); err != nil {
			return err
		}
		c.useOneScope(selected)
	}
	request := map[string]any{}
	prepare := func() (serverPinChange, error) { return c.serverUnpin(id) }
	idle := idleOutcome{summary: "unpinned nothing", advice: "kvctrld pins lists the pins", isError: true}
	if all {
		request["all"] = true
		prepare = func() (serverPinChange, error) { return unpinAllOnServers, nil }
		idle = idleOutcome{}
	} else if len(selected.servers) > 0 && id == "" {
		idle.advice += ". On MP servers, one that was made without a pattern needs its --id"
	}
	onServers := c.serverPinTasks(selected, prepare)
	onEngines, err := c.enginePinTasks(selected, location, request)
	if err != nil {
		return err
	}
	return c.runOnFleet(append(onServers, onEngines...), idle)
}
