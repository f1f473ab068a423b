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

	"golang.org/x/sync/errgroup"

	"github.com/kvctrl/kvctrl/httpapi"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/encoding/plural"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/lmcache/supported"
)

// This file has the pins command, which lists the pins of both planes.

const (
	// maxPinListings is the number of engines that are asked for their pins at the same time.
	maxPinListings = 16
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
			if len(args) == 1 {
				return c.listEngine(args[0])
			}
			return c.listFleet()
		})
	c.Long = "Pins lists the pins of one in-process engine, or of all engines and MP servers.\n\n" +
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

	response := []byte(`{"total":0,"pins":[]}`)
	if !c.servesOnlyEngines() {
		pins, err := c.serverPins()
		switch {
		case err == nil:
			response = pins
		case status.Servers > 0: // Otherwise, the operator may have no access to that port.
			return err
		}
	}
	engines, unlisted := c.enginePins()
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

// enginePins asks all engines for their pins, and returns the lists that are not empty. It warns of the engines whose
// pins remain unknown, and returns their number, which is at least 1 if the engines themselves cannot be listed.
func (c *pinsCommand) enginePins() (lists []httpapi.Pins, unlisted int) {
	fleet, err := decodeResponse[httpapi.Instances](c.get(replica.Engines, "/instances"))
	if err != nil {
		warnf(c.Command, "the pins of the in-process engines are not listed: %v", err)
		return []httpapi.Pins{}, 1
	}
	lists = make([]httpapi.Pins, len(fleet.Instances))
	errs := make([]error, len(fleet.Instances))
	var older []string // engines whose plugin cannot list pins
	var requests errgroup.Group
	requests.SetLimit(maxPinListings)
	for i, engine := range fleet.Instances {
		listsPins := true
		for _, worker := range engine.Workers {
			listsPins = listsPins && worker.PluginProtocol >= pluginwire.OldestSupported
		}
		if !listsPins {
			older = append(older, engine.Instance)
			continue
		}
		client := *c.clientCommand // A request may reorder the replicas.
		requests.Go(func() error {
			path := c.enginePath(engine.Instance) + "&timeout=" + fleetPinsDeadline.String()
			lists[i], errs[i] = decodeResponse[httpapi.Pins](client.get(replica.Engines, path))
			return nil
		})
	}
	_ = requests.Wait() // One engine's error must not stop the others.

	for i, err := range errs {
		if err != nil && asResponseError(err).code != "unknown_instance" { // Such an engine has just stopped.
			warnf(c.Command, "engine %q: %v", fleet.Instances[i].Instance, err)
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

// printEnginePins prints a page of each engine's pins as one table. offset is the number of pins before each page.
func printEnginePins(w io.Writer, lists []httpapi.Pins, offset int) {
	now := time.Now()
	row(w, "INSTANCE", "LOCATION", "WORKERS", "TOKENS", "EXPIRES", "OPERATION")
	for _, list := range lists {
		for _, pin := range list.Pins {
			expires := "never"
			if pin.ExpiresIn != nil {
				expires = now.Add(time.Duration(*pin.ExpiresIn * float64(time.Second))).Format(time.DateTime)
			}
			workers := strings.ReplaceAll(strings.Trim(fmt.Sprint(pin.Workers), "[]"), " ", ",")
			row(w, list.Instance, pin.Location, workers, pin.NumTokens, expires, pin.EventID)
		}
	}
	for _, list := range lists {
		if next := offset + len(list.Pins); next < list.Total {
			rowf(w, "%d more; continue with kvctrld pins %s --offset %d", list.Total-next, list.Instance, next)
		}
	}
}
