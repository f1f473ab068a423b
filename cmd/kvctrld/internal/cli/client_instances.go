package cli

import (
	"fmt"
	"io"
	"maps"
	"net/url"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/httpapi"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/encoding/plural"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/registry"
)

// This file has the commands that list and check the fleet: instances, workers and health. client_mp_instances.go lists
// the MP servers.

// newInstances returns the instances command, which lists the instances of both planes.
func newInstances() *clientCommand {
	c := newClientCommand("instances [PATTERN]", "list engines and MP servers with their cache usage and health",
		func(c *clientCommand, args []string) error {
			filter := newNameFilter(args)
			return c.runOnActivePlanes(
				func() error { return c.listEngines(filter) }, func() error { return c.listServers(filter) })
		})
	c.Long = "Lists the engines and MP servers with their cache usage and health. A PATTERN selects instances by " +
		"their ID, and may contain the wildcards * and ?.\n\n" +
		"PLUGIN shows whether each engine has the current plugin, kvctrl-lmcache. A second table shows what the " +
		"engines with a disk have recovered from it since their start.\n\n" +
		"L2 shows the usage of each of a server's own disks against its limit, or against its declared capacity if " +
		"it has no limit. For shared storage, see kvctrld storage."
	c.Aliases = []string{"engines", "servers"}
	return c.withWatchFlag()
}

// nameFilter selects instances by ID. The zero value selects all.
type nameFilter struct{ pattern *regexp.Regexp }

// newNameFilter returns the filter for an optional argument with the wildcards * and ?. Unlike in a path, they also
// match the slashes in an ID.
func newNameFilter(args []string) nameFilter {
	if len(args) == 0 {
		return nameFilter{}
	}
	quoted := regexp.QuoteMeta(strings.ToValidUTF8(args[0], "?"))
	return nameFilter{regexp.MustCompile("(?s)^" + strings.NewReplacer(`\*`, ".*", `\?`, ".").Replace(quoted) + "$")}
}

func (f nameFilter) matches(id string) bool { return f.pattern == nil || f.pattern.MatchString(id) }

// listInstances returns a plane's response to GET /instances, without the instances that the filter excludes.
func (c *clientCommand) listInstances(plane replica.Plane, filter nameFilter) ([]byte, error) {
	raw, err := c.get(plane, "/instances")
	if filter.pattern == nil {
		return raw, err
	}
	response, err := decodeResponse[jsonObject](raw, err)
	selected := []jsonObject{}
	for _, instance := range fieldOf[[]jsonObject](response, "instances") {
		if filter.matches(fieldOf[string](instance, "instance_id")) {
			selected = append(selected, instance)
		}
	}
	return withField(raw, "instances", selected), err
}

// listEngines prints a table of the in-process engines, with one row per worker and storage backend.
func (c *clientCommand) listEngines(filter nameFilter) error {
	response, err := c.listInstances(replica.Engines, filter)
	outdated := map[string]bool{}
	err = printResponse(c, response, err, func(w io.Writer, fleet httpapi.Instances) {
		if len(fleet.Instances) == 0 && filter.pattern != nil {
			row(w, "no engine matches the pattern")
			return
		}
		if len(fleet.Instances) == 0 && c.preferredReplica().Ports.Servers == 0 {
			row(w, "no in-process engine is registered yet")
			c.printClosedEnginePorts(w)
			return
		}
		if len(fleet.Instances) == 0 {
			row(w, "no engine or MP server is registered yet")
			c.printClosedEnginePorts(w)
			return
		}
		row(w, "INSTANCE", "WORKER", "LIVENESS", "SYNC", "LOCATION", "CHUNKS", "GAPS", "LOSSY", "PLUGIN", "ADDRESS")
		for _, engine := range fleet.Instances {
			for _, worker := range engine.Workers {
				liveness := string(worker.Liveness) + registrationSuffix(worker.Unregistered, worker.Rival)
				syncState := fmt.Sprint(worker.SyncState)
				if worker.SyncFailures > 0 {
					syncState += fmt.Sprintf(" (%d failed)", worker.SyncFailures)
				}
				plugin := formatPlugin(worker.Plugin, worker.PluginProtocol, worker.PluginOutdated)
				if worker.PluginOutdated {
					outdated[engine.Instance] = true
				}
				address := formatWorkerAddress(worker.IP, worker.Port, worker.Unregistered)
				if len(worker.Locations) == 0 {
					row(w, engine.Instance, worker.Worker, liveness, syncState, "-", 0, 0, "no", plugin, address)
				}
				for _, backend := range worker.Locations {
					row(w, engine.Instance, worker.Worker, liveness, syncState,
						backend.Location, backend.Keys, backend.Gaps, formatYesNo(backend.Lossy), plugin, address)
				}
			}
		}
		printDisks(w, fleet.Instances)
	})
	if len(outdated) > 0 {
		fmt.Fprintf(c.ErrOrStderr(), "kvctrld: warning: the plugin is outdated on %s: %s\n",
			plural.Count(len(outdated), "engine"), pluginwire.OutdatedAdvice)
	}
	return err
}

// printDisks prints a table of the engines that report a disk, if there are any.
func printDisks(w io.Writer, engines []httpapi.ListedInstance) {
	hasHeader := false
	for _, engine := range engines {
		disk := engine.Disk
		if disk == nil {
			continue
		}
		if !hasHeader {
			row(w)
			row(w, "INSTANCE", "DISK SURVIVES A RESTART", "RECOVERY", "RECOVERED CHUNKS", "RECOVERED PINS")
			hasHeader = true
		}
		recovery := "in progress"
		switch disk.Recovery {
		case pluginwire.Recovered:
			recovery = "done"
		case pluginwire.Waiting:
			recovery = "waits for an engine to exit"
		}
		row(w, engine.Instance, formatYesNo(disk.Persistent), recovery, disk.Chunks, disk.Pins)
	}
}

// formatPlugin returns the table cell that describes a worker's engine plugin.
func formatPlugin(hasPlugin bool, protocol int64, isOutdated bool) string {
	switch {
	case !hasPlugin:
		return "no"
	case protocol == 0:
		return "version unknown"
	case isOutdated:
		return "outdated"
	}
	return "yes"
}

// printClosedEnginePorts prints a line if the fleet has no engines, and the preferred replica's settings may be why.
func (c *clientCommand) printClosedEnginePorts(w io.Writer) {
	if status := c.preferredReplica().Status; status.EnginePortsClosed && status.Workers == 0 {
		row(w, enginePortsClosed)
	} else if status.DefaultHost != "" && status.Workers == 0 && status.Servers == 0 {
		row(w, replica.DefaultHostAdvice(status.DefaultHost))
	}
}

// formatWorkerAddress returns the table cell for the address at which a worker receives commands.
func formatWorkerAddress(ip string, port int64, unregistered bool) string {
	if unregistered {
		return "-"
	}
	return registry.WorkerInfo{IP: ip, Port: port}.Address()
}

// registrationSuffix returns a suffix for the table cell of a worker that is not registered, or whose ID is also used
// by the process at duplicateAddr. It returns "" for any other worker.
func registrationSuffix(unregistered bool, duplicateAddr string) string {
	switch {
	case duplicateAddr != "":
		return " (duplicate ID at " + duplicateAddr + ")"
	case unregistered:
		return " (not registered)"
	}
	return ""
}

// newWorkers returns the workers command, which lists the workers of one or all in-process engines.
func newWorkers() *clientCommand {
	send := func(c *clientCommand, args []string) ([]byte, error) {
		if len(args) == 0 {
			return c.get(replica.Engines, "/controller/workers")
		}
		response, err := c.get(replica.Engines, "/controller/workers?instance_id="+url.QueryEscape(args[0]))
		return response, c.explainWrongPlane(err, replica.Engines, args[0])
	}
	return newRequestCommand("workers [INSTANCE]", "list the registered workers of in-process engines",
		send, printWorkers)
}

// printWorkers prints a table with the addresses, registration time and key count of each worker.
func printWorkers(w io.Writer, list httpapi.Workers) {
	row(w, "INSTANCE", "WORKER", "ADDRESS", "PEER", "REGISTERED", "CHUNKS", "PLUGIN")
	for _, worker := range list.Workers {
		address := formatWorkerAddress(worker.IP, worker.Port, worker.Unregistered)
		address += registrationSuffix(worker.Unregistered, worker.Rival)
		peer := "-"
		if worker.PeerInitURL != nil {
			peer = *worker.PeerInitURL
		}
		row(w, worker.Instance, worker.Worker, address, peer, formatTimestamp(int64(worker.Registered)), worker.Keys,
			formatPlugin(worker.Plugin, worker.PluginProtocol, worker.PluginOutdated))
	}
}

// healthResponse is the response of the controller's POST /health.
type healthResponse struct {
	ErrorCodes map[int64]int64 `json:"error_codes"` // worker ID -> LMCache error code; 0 means healthy
}

// newHealth returns the health command, which runs LMCache's health check on the workers of one in-process engine.
func newHealth() *clientCommand {
	send := func(c *clientCommand, args []string) ([]byte, error) {
		instance := args[0]
		response, err := c.postQuery(replica.Engines, "/health", map[string]any{"instance_id": instance})
		health, err := decodeResponse[healthResponse](response, err)
		if err != nil || len(health.ErrorCodes) > 0 {
			return response, err
		}
		if c.jsonOutput { // Scripts rely on LMCache's response and on exit code 0.
			warnf(c.Command, "no engine %q is registered", instance)
			return response, nil
		}
		// The controller responds with an empty list for an unknown instance.
		if err := c.wrongPlaneError(replica.Engines, instance); err != nil {
			return nil, err
		}
		return nil, unknownNameError{
			fmt.Errorf("no engine %q is registered; kvctrld instances lists the registered engines", instance)}
	}
	c := newRequestCommand("health INSTANCE", "run a health check on every worker of an in-process engine",
		send, printHealth)
	c.Args = func(cmd *cobra.Command, args []string) error {
		err := checkArguments(cmd, args)
		if len(args) == 0 {
			return fmt.Errorf("%w (to check the cluster, run kvctrld status)", err)
		}
		return err
	}
	return c
}

// printHealth prints a table with the error code of each worker, sorted by worker ID.
func printHealth(w io.Writer, health healthResponse) {
	row(w, "WORKER", "CODE")
	for _, worker := range slices.Sorted(maps.Keys(health.ErrorCodes)) {
		if code := health.ErrorCodes[worker]; code != 0 {
			row(w, worker, code)
		} else {
			row(w, worker, "0 (ok)")
		}
	}
}
