package cli

import (
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/api"
	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/httpapi"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/encoding/plural"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// This file has the forms of delete, pin and unpin that take a pattern.

// busyRetries is how often a command for one of many instances is repeated, a second apart, while the cluster is busy.
const busyRetries = 10

// selection has the instances that match a pattern.
type selection struct {
	pattern string
	engines []selectedEngine
	servers []string
}

type selectedEngine struct {
	id      string
	hasDisk bool // It has reported chunks on a disk.
}

// selectFleet returns the instances that match a name with wildcards. It returns nil if the name has none, or if it is
// the ID of an instance.
func (c *clientCommand) selectFleet(name string) (*selection, error) {
	if !strings.ContainsAny(name, "*?") {
		return nil, nil
	}
	if err := c.connect(); err != nil {
		return nil, err
	}
	selected := &selection{pattern: name}
	filter := newNameFilter([]string{name})
	status := c.preferredReplica()
	if !status.reportsPlane() || status.Ports.Engines != 0 && (status.Workers > 0 || status.Plane == replica.Engines) {
		fleet, err := decodeResponse[httpapi.Instances](c.listInstances(replica.Engines, filter))
		if err != nil {
			return nil, err
		}
		for _, engine := range fleet.Instances {
			hasDisk := false
			for _, worker := range engine.Workers {
				hasDisk = hasDisk || slices.ContainsFunc(worker.Locations,
					func(l registry.LocationInfo) bool { return l.Location == diskLocation })
			}
			selected.engines = append(selected.engines, selectedEngine{engine.Instance, hasDisk})
		}
	}
	if status.Servers > 0 && c.Name() == "delete" { // An MP server has no pins of its own.
		fleet, err := decodeResponse[struct{ Instances []api.Instance }](c.listInstances(replica.Servers, filter))
		if err != nil {
			return nil, err
		}
		for _, server := range fleet.Instances {
			selected.servers = append(selected.servers, server.ID)
		}
	}
	isNamed := func(e selectedEngine) bool { return e.id == name }
	if slices.ContainsFunc(selected.engines, isNamed) || slices.Contains(selected.servers, name) {
		return nil, nil
	}
	return selected, nil
}

// postForRow sends the operation of one row with a new ID, and repeats it while the cluster is busy. It waits for a
// rate limit however long that takes, because the other rows are what uses it up.
func (c *clientCommand) postForRow(plane replica.Plane, path string, body map[string]any) (string, []byte, error) {
	operationID := c.newOperationID()
	body = maps.Clone(body)
	body["event_id"] = operationID
	for retries := 0; ; {
		if c.Context().Err() != nil {
			return "", nil, errors.New("the command was interrupted before it was sent")
		}
		response, err := c.mutate(plane, http.MethodPost, path, body)
		switch code := asResponseError(err).code; {
		case code == "too_often":
		case code == string(rest.CodeBusy) && retries < busyRetries:
			retries++
		default:
			return operationID, response, err
		}
		backoff.Sleep(c.Context(), time.Second)
	}
}

// runInLocations posts an operation for each location of an engine, and returns their rows. It stops after a failure
// that concerns the whole engine. The rows omit the warnings that repeat them, or that another row makes untrue.
func (c *clientCommand) runInLocations(
	path string, request map[string]any, instance string, locations []string,
) (rows []fleetRow) {
	body := maps.Clone(request)
	body["instance_id"] = instance
	for i, location := range locations {
		if location != allLocations {
			body["location"] = location
		}
		operationID, response, err := c.postForRow(replica.Engines, path, body)
		result, err := decodeResponse[engineResult](response, err)
		result.OperationID = operationID
		result.Warnings = slices.DeleteFunc(append(result.Warnings, asResponseError(err).warnings...),
			func(warning string) bool {
				return isAboutOtherStep(warning, locations, i) || strings.Contains(warning, " did nothing: ") ||
					warning == replica.ReplayWarning(operationID)
			})
		r := fleetRow{Instance: instance, Location: location, engineResult: result}
		r.fail(err)
		rows = append(rows, r)
		isOfLocation := oneOf(r.Code, string(executor.CauseNoEffect), string(executor.CauseNoRoom))
		if err != nil && !isOfLocation && !concernsOneLocation(err) {
			for _, skipped := range locations[i+1:] {
				rows = append(rows, fleetRow{Instance: instance, Location: skipped, Error: "not tried"})
			}
			break
		}
	}
	return rows
}

// allLocations stands for a request without a location.
const allLocations = "all"

// deleteOnFleet deletes the prompt on the selected engines and MP servers. A pinned beginning is no failure.
func (c *clientCommand) deleteOnFleet(selected *selection, tier string, force bool) error {
	locations, err := locationsOfTier(tier)
	switch {
	case err != nil:
		return err
	case len(selected.engines)+len(selected.servers) == 0:
		return fmt.Errorf("no instance matches %q; kvctrld instances lists them", selected.pattern)
	case len(selected.engines) > 0 && (force || c.Flags().Changed("ranks")):
		return usageErrorf("%q matches the engine %q, but --force and --ranks apply only to MP servers",
			selected.pattern, selected.engines[0].id)
	}
	if err := c.checkPromptToClear(); err != nil {
		return err
	}
	onEngines, err := c.engineDeletes(selected.engines, locations)
	if err != nil {
		return err
	}
	onServers := c.serverDeletes(selected.servers, strings.ToLower(tier), force)
	return c.runOnFleet(append(onEngines, onServers...), errors.New("deleted nothing, because no instance has the "+
		"prompt; if you expected one to, check --tenant, --tag and --lora, or run kvctrld diagnose"))
}

func (c *clientCommand) engineDeletes(engines []selectedEngine, locations []string) (tasks []fleetTask, _ error) {
	if len(engines) == 0 {
		return nil, nil
	}
	if err := c.checkModelForEngines(); err != nil {
		return nil, err
	}
	c.allowForWorkers(executor.DefaultDeadline)
	request := map[string]any{"tokens": c.prompt.Tokens}
	c.addScope(request)
	replicas := c.replicasOn(replica.Engines)
	for _, engine := range engines {
		tasks = append(tasks, fleetTask{engine.id, replicas, func(c *clientCommand) []fleetRow {
			rows := c.runInLocations("/clear", request, engine.id, locations)
			for i, r := range rows {
				rows[i].summary = fmt.Sprintf("deleted %d tokens", r.Tokens)
			}
			if onDisk := rows[0]; len(rows) > 1 && !engine.hasDisk && !onDisk.hasFound() && !onDisk.hasFailed() {
				return rows[1:]
			}
			return rows
		}})
	}
	return tasks, nil
}

// serverDeletes returns the tasks for MP servers. If their model cannot be selected, only those tasks fail.
func (c *clientCommand) serverDeletes(servers []string, tier string, force bool) (tasks []fleetTask) {
	if len(servers) == 0 {
		return nil
	}
	request, requestErr := c.promptRequest(exactVariant, map[string]any{"tier": tier, "force": force})
	replicas := c.replicasOn(replica.Servers)
	for _, server := range servers {
		tasks = append(tasks, fleetTask{server, replicas, func(c *clientCommand) []fleetRow {
			r := fleetRow{Instance: server, Location: tier}
			if r.fail(requestErr); r.hasFailed() {
				return []fleetRow{r}
			}
			body := maps.Clone(request)
			body["instance_id"] = server
			operationID, response, err := c.postForRow(replica.Servers, "/cache/delete", body)
			result, err := decodeResponse[serverDeletion](response, err)
			r.OperationID, r.Keys, r.Remaining = operationID, result.Affected, int64(result.Skipped)
			r.Warnings, r.summary = result.Warnings, result.String()
			if err == nil && result.Requested == 0 {
				err = errPromptTooShort
			}
			r.fail(err)
			return []fleetRow{r}
		}})
	}
	return tasks
}

// splitPattern splits PATTERN[/LOCATION]. The location is "" unless it is one of LMCache's.
func splitPattern(arg string) (pattern, location string) {
	if !endsWithLocation(arg) {
		return arg, ""
	}
	i := strings.LastIndexByte(arg, '/')
	return arg[:i], arg[i+1:]
}

// changePinsOnFleet sends a pin or an unpin to the selected engines. Without a location, it covers their CPU caches and
// their disks. A pin fails on an engine that has the prompt in none of them.
func (c *clientCommand) changePinsOnFleet(
	selected *selection, location, path string, request map[string]any, pastTense string,
) error {
	hasServers := c.preferredReplica().Servers > 0
	const forServers = "for the MP servers, omit the pattern"
	switch {
	case len(selected.engines) == 0 && hasServers:
		return fmt.Errorf("no engine matches %q; %s", selected.pattern, forServers)
	case len(selected.engines) == 0:
		return fmt.Errorf("no engine matches %q; kvctrld instances lists them", selected.pattern)
	case hasServers:
		warnf(c.Command, "a pattern covers only the pins of in-process engines; %s", forServers)
	}
	var tasks []fleetTask
	replicas := c.replicasOn(replica.Engines)
	for _, engine := range selected.engines {
		locations := []string{defaultLocation}
		switch {
		case location != "":
			locations = []string{location}
		case request["all"] == true:
			locations = []string{allLocations}
		case engine.hasDisk:
			locations = append(locations, diskLocation)
		}
		tasks = append(tasks, fleetTask{engine.id, replicas, func(c *clientCommand) []fleetRow {
			rows := c.runInLocations(path, request, engine.id, locations)
			isMissing := c.Name() == "pin" && !slices.ContainsFunc(rows, fleetRow.hasFound)
			for i, r := range rows {
				rows[i].summary = fmt.Sprintf("%s %d tokens", pastTense, r.Tokens)
				if c.Name() == "pin" {
					rows[i].summary = fmt.Sprintf("%s %d of %s", pastTense, r.Tokens,
						plural.Count(len(c.prompt.Tokens), "token"))
				}
				if isMissing && !r.hasFailed() {
					rows[i].fail(errors.New("the engine has not cached the prompt; send it a request with the prompt"))
				}
			}
			return rows
		}})
	}
	if request["all"] == true {
		return c.runOnFleet(tasks, nil)
	}
	return c.runOnFleet(tasks, errors.New("unpinned nothing, because no engine has pinned this prompt; kvctrld pins "+
		"lists the pins"))
}
