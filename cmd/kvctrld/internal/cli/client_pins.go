package cli

import (
	"cmp"
	"fmt"
	"io"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/httpapi"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/encoding/plural"
	"github.com/kvctrl/kvctrl/internal/lmcache/supported"
)

// This file has the pins command, which lists the pins of both planes.

const (
	// fleetPinsDeadline is how long a listing of the whole fleet waits for one engine.
	fleetPinsDeadline = 10 * time.Second
)

// pinsCommand holds the flags of kvctrld pins.
type pinsCommand struct {
	*clientCommand
	model, salt   string
	offset, limit int
}

// newPins returns the pins command.
func newPins() *clientCommand {
	var c pinsCommand
	c.clientCommand = newClientCommand("pins [INSTANCE]", "list the pins, and when they expire",
		func(_ *clientCommand, args []string) error {
			switch {
			case len(args) == 0:
				return c.listFleet()
			case hasWildcards(args[0]):
				return c.listMatching(args[0])
			}
			return c.listEngine(args[0])
		})
	c.Long = "Pins lists the pins of one engine, of the instances that match a pattern, or of all.\n\n" +
		"Each engine reports its own pins, which needs the plugin kvctrl-lmcache. OPERATION is the ID of the pin " +
		"command, and TOKENS is the length of the pinned prefix. If you no longer have a pin's tokens, release it " +
		"with kvctrld unpin INSTANCE --all.\n\n" +
		"On MP servers, KIND is named for a pin with an --id, lease for one with only a --ttl, and counted for one " +
		"with neither. A legacy row stands for all pins of a model and tenant that were created before version 0.4 " +
		"or imported from LMCache. kvctrld unpin --id releases any row."
	flags := c.Flags()
	flags.StringVar(&c.model, "model", "", "stored or served model name; only its pins on MP servers are listed")
	flags.StringVar(&c.salt, "salt", "", "cache_salt of a tenant; only its pins on MP servers are listed")
	flags.IntVar(&c.offset, "offset", 0, "number of pins to skip on the INSTANCE, or else on the MP servers")
	flags.IntVar(&c.limit, "limit", 1000,
		"maximum number of pins to list for each engine and for the MP servers, up to 10000")
	return c.withWatchFlag()
}

func (c *pinsCommand) enginePath(instance string) string {
	query := url.Values{"instance_id": {instance}, "offset": {strconv.Itoa(c.offset)}, "limit": {strconv.Itoa(c.limit)}}
	return "/pins?" + query.Encode()
}

var errEnginePinsUnfiltered = usageErrorf("an engine cannot list its pins by tenant or model: omit --tenant and " +
	"--model to list them all")

func (c *pinsCommand) hasFilter() bool { return c.model != "" || c.salt != "" }

// listEngine prints the pins of one engine.
func (c *pinsCommand) listEngine(instance string) error {
	if c.hasFilter() {
		return errEnginePinsUnfiltered
	}
	response, err := c.get(replica.Engines, c.enginePath(instance))
	err = c.explainWrongPlane(err, replica.Engines, instance)
	return printResponse(c.clientCommand, response, err, func(w io.Writer, list httpapi.Pins) {
		if list.Total == 0 {
			row(w, "no pins")
			return
		}
		printEnginePins(w, []httpapi.Pins{list}, c.offset)
	})
}

// listFleet prints the pins on the MP servers and on every engine. It leaves the engines out if there are none, or if
// a flag is set that applies only to the pins on MP servers.
func (c *pinsCommand) listFleet() error {
	if err := c.connect(); err != nil {
		return err
	}
	status := c.preferredReplica()
	if c.hasFilter() && c.servesOnlyEngines() {
		return errEnginePinsUnfiltered
	}
	pagesThroughServers := c.offset > 0 && status.Servers > 0
	hasOnlyServers := status.Workers == 0 && !c.servesOnlyEngines()
	if c.hasFilter() || pagesThroughServers || hasOnlyServers {
		if status.Workers > 0 && c.offset == 0 {
			warnf(c.Command, "--model and --tenant select only among the pins on MP servers; omit them to list "+
				"those of the in-process engines")
		}
		response, err := c.serverPins()
		return printResponse(c.clientCommand, response, err, func(w io.Writer, list pinList) {
			printPins(w, list, c.offset)
		})
	}
	if c.offset > 0 {
		return usageErrorf("--offset needs an INSTANCE")
	}

	response := []byte(noPins)
	if !c.servesOnlyEngines() {
		pins, err := c.serverPins()
		switch {
		case err == nil:
			response = pins
		case status.Servers > 0: // Otherwise, the operator may have no access to that port.
			return err
		}
	}
	fleet, err := decodeResponse[httpapi.Instances](c.get(replica.Engines, "/instances"))
	if err != nil {
		warnf(c.Command, "the pins of the in-process engines are not listed: %v", err)
		return c.printBothPlanes(response, []httpapi.Pins{}, 1)
	}
	var all []selectedEngine
	for _, engine := range fleet.Instances {
		all = append(all, selectedEngineOf(engine))
	}
	engines, unlisted := c.enginePins(all)
	return c.printBothPlanes(response, engines, unlisted)
}

// listMatching prints the pins of the engines that match a pattern, and those on the MP servers if any of them does.
// Like other commands with a pattern, it fails unless every engine has responded.
func (c *pinsCommand) listMatching(pattern string) error {
	selected, err := c.selectFleet(pattern)
	switch {
	case err != nil:
		return err
	case selected == nil:
		return c.listEngine(pattern)
	case len(selected.servers) > 0 && (c.hasFilter() || c.offset > 0):
		return c.listFleet()
	case c.hasFilter():
		return errEnginePinsUnfiltered
	case c.offset > 0:
		return usageErrorf("--offset needs one INSTANCE, but %q is a pattern", pattern)
	}
	response := []byte(noPins)
	if len(selected.servers) > 0 {
		if response, err = c.serverPins(); err != nil {
			return err
		}
	}
	engines, unlisted := c.enginePins(selected.engines)
	if err := c.printBothPlanes(response, engines, unlisted); err != nil || unlisted == 0 {
		return cmp.Or(err, selected.serversErr)
	}
	return fmt.Errorf("the pins of %d of %s are not listed", unlisted, plural.Count(len(selected.engines), "engine"))
}

// noPins stands for the list of the MP servers if they are not asked.
const noPins = `{"total":0,"pins":[]}`

// printBothPlanes prints the engines' pins, and the response of serverPins. unlisted is the number of engines whose
// pins are unknown.
func (c *pinsCommand) printBothPlanes(response []byte, engines []httpapi.Pins, unlisted int) error {
	response = withField(withField(response, "engines", engines), "unlisted_engines", unlisted)
	return printResponse(c.clientCommand, response, nil, func(w io.Writer, servers pinList) {
		switch {
		case len(engines) > 0:
			printEnginePins(w, engines, 0)
			if servers.Total > 0 {
				row(w)
				printPins(w, servers, 0)
			}
		case servers.Total == 0 && unlisted > 0:
			row(w, "no pins were found, but the list is incomplete")
		default:
			printPins(w, servers, 0)
		}
	})
}

// serverPins returns the response of GET /cache/pin-objects.
func (c *pinsCommand) serverPins() ([]byte, error) {
	if c.salt == unsaltedTenant {
		warnf(c.Command, "the pins of the tenant without a salt cannot be selected; omit --tenant to list them")
	}
	query := url.Values{"model_name": {c.model}, "cache_salt": {c.salt},
		"offset": {strconv.Itoa(c.offset)}, "limit": {strconv.Itoa(c.limit)}}
	return c.get(replica.Servers, "/cache/pin-objects?"+query.Encode())
}

// enginePins asks engines for their pins, and returns the lists that are not empty. It warns of the engines whose pins
// remain unknown, and returns their number.
func (c *pinsCommand) enginePins(engines []selectedEngine) (lists []httpapi.Pins, unlisted int) {
	lists = make([]httpapi.Pins, len(engines))
	var older []string // engines whose plugin cannot list pins
	var tasks []fleetTask
	for i, engine := range engines {
		if !engine.listsPins {
			older = append(older, engine.id)
			continue
		}
		path := c.enginePath(engine.id) + "&timeout=" + fleetPinsDeadline.String()
		tasks = append(tasks, fleetTask{engine.id, replica.Engines, func(t *fleetTurn) []fleetRow {
			var err error
			lists[i], err = decodeResponse[httpapi.Pins](t.get(replica.Engines, path))
			r := fleetRow{Instance: engine.id}
			r.fail(err)
			return []fleetRow{r}
		}})
	}
	run := c.newFleetRun()
	run.firstWait += fleetPinsDeadline // A listing that is sent again starts over.
	run.patience = min(run.patience, 3*fleetPinsDeadline)
	for rows := range run.start(tasks) {
		if r := rows[0]; r.hasFailed() && r.Code != "unknown_instance" { // Such an engine has just stopped.
			warnf(c.Command, "engine %q: %s", r.Instance, r.Error)
			unlisted++
		}
	}
	if len(older) > 0 {
		warnf(c.Command, "the pins of %s, such as %q, are not listed, because the plugin kvctrl-lmcache is missing or "+
			"too old; install version %s or later, or see kvctrld events for the pins that were sent",
			plural.Count(len(older), "engine"), older[0], supported.Plugin)
	}
	lists = slices.DeleteFunc(lists, func(list httpapi.Pins) bool { return list.Total == 0 })
	slices.SortFunc(lists, func(a, b httpapi.Pins) int { return cmp.Compare(a.Instance, b.Instance) })
	return lists, unlisted + len(older)
}

// formatCreation formats the time at which a pin was made, which is 0 if it is unknown.
func formatCreation(unixSeconds float64) string {
	if unixSeconds == 0 {
		return "-"
	}
	return formatExpiry(unixSeconds)
}

// printEnginePins prints a page of each engine's pins as one table. offset is the number of pins before each page.
func printEnginePins(w io.Writer, lists []httpapi.Pins, offset int) {
	now := time.Now()
	row(w, "INSTANCE", "LOCATION", "WORKERS", "TOKENS", "CREATED", "EXPIRES", "OPERATION")
	for _, list := range lists {
		for _, pin := range list.Pins {
			expires := "never"
			if pin.ExpiresIn != nil {
				expires = now.Add(time.Duration(*pin.ExpiresIn * float64(time.Second))).Format(time.DateTime)
			}
			workers := strings.ReplaceAll(strings.Trim(fmt.Sprint(pin.Workers), "[]"), " ", ",")
			row(w, list.Instance, pin.Location, workers, pin.NumTokens, formatCreation(pin.Created), expires,
				pin.EventID)
		}
	}
	for _, list := range lists {
		if next := offset + len(list.Pins); next < list.Total {
			rowf(w, "%d more; continue with kvctrld pins %s --offset %d",
				list.Total-next, shellWord(list.Instance), next)
		}
	}
}
