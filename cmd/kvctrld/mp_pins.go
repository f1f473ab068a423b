package main

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// pinFlags are the flags of kvctrld pin that apply only to MP servers.
type pinFlags struct {
	id         string
	ttl        time.Duration
	renew      bool
	prefetchTo string
}

// newPin returns the pin command. With an instance, it sends a command to that engine. Without one, it creates a pin in
// the coordinator, which covers all MP servers.
func newPin() *remote {
	r := newOrder("pin [INSTANCE[/LOCATION]] --tokens ...",
		"protect a prompt's chunks from eviction", "pinned", (*remote).place)
	r.Long = "Pin protects a prompt's chunks from eviction.\n\n" +
		"Without an INSTANCE, the pin covers all MP servers: quota eviction skips the chunks until kvctrld unpin, or " +
		"until the --ttl expires. With --id, the command is idempotent, and repeating it extends the TTL. Without " +
		"--id or --ttl, pins are counted as in LMCache: each one needs its own unpin.\n\n" +
		"With an INSTANCE, the pin is sent to that engine, whose LMCache decides how long it lasts. Up to LMCache " +
		"0.5.6, a pin expires after the engine's pin_timeout_sec (5 minutes by default), so repeat it as needed. " +
		"From 0.5.7, a pin lasts until the engine restarts. No command releases it, and the engine has that much " +
		"less cache for other prompts."
	r.takesModel()
	var flags pinFlags
	f := r.Flags()
	f.StringVar(&flags.id, "id", "",
		"ID to assign to the pin, for use with kvctrld unpin --id; applies only to MP servers")
	f.DurationVar(&flags.ttl, "ttl", 0,
		"time after which the pin expires, such as 10m; applies only to MP servers (default: no expiry)")
	f.DurationVar(&flags.ttl, "for", 0, "alias for --ttl")
	f.BoolVar(&flags.renew, "renew", false, "reset the TTL whenever an engine reads the prompt; requires --ttl")
	f.StringVar(&flags.prefetchTo, "prefetch-to", "",
		"ID of an MP server that prefetches the pinned chunks into its memory (L1); the prefetch runs only once")
	pinOnEngine := r.RunE
	r.RunE = func(cmd *cobra.Command, args []string) error {
		switch {
		case f.Changed("id") && flags.id == "":
			return misuse("--id is empty")
		case f.Changed("ttl") && f.Changed("for"):
			return misuse("--ttl and --for are the same flag: give only one of them")
		case len(args) == 1 && flags != pinFlags{}:
			return misuse("--id, --ttl, --for, --renew and --prefetch-to are for MP servers: omit the INSTANCE")
		case flags.ttl < 0 || flags.renew && flags.ttl == 0:
			return misuse("--ttl or --for has to be a time such as 10m")
		case len(args) == 1:
			return pinOnEngine(cmd, args)
		}
		warnIgnored(cmd, "it is for engines; on MP servers, a pin takes effect at once and is named with --id",
			"event-id", "wait", "deadline")
		return r.notForEngines(r.pinOnServers(flags), "--prefetch-to", flags.prefetchTo)
	}
	return r
}

// pinResponse is the response to a pin or a release.
type pinResponse struct {
	Chunks  int     `json:"requested"`
	ID      string  `json:"pin_id"`
	Expires float64 `json:"expires_at"`
}

func (r *remote) pinOnServers(flags pinFlags) error {
	fields := map[string]any{}
	if flags.ttl != 0 || flags.prefetchTo != "" {
		fields["ttl_seconds"] = int64(math.Ceil(flags.ttl.Seconds()))
		fields["renew"] = flags.renew
		fields["prefetch_to"] = flags.prefetchTo
	}
	if flags.id != "" {
		fields["pin_id"] = flags.id
		fields["event_id"] = r.newEventID() // so that a late copy of this request cannot undo an unpin
	}
	body, err := r.chunks(everyVariant, fields)
	if err != nil {
		return err
	}
	idempotent := flags.id != ""
	raw, pin, err := r.changePin(request{method: http.MethodPost, path: "/cache/pins", body: body, again: idempotent})
	switch {
	case err != nil:
		return err
	case pin.Chunks == 0:
		return errNoChunk
	case flags.ttl > 0 && pin.Expires == 0 && pin.ID == "":
		return errors.New("the prompt is pinned until kvctrld unpin: the replica is of a release without leases")
	case flags.id != "" && pin.ID == "":
		return errors.New("the prompt is pinned without an ID: the replica is of a release without pin IDs; " +
			"kvctrld unpin --tokens releases the pin")
	}

	summary := fmt.Sprintf("pinned %d chunks on all MP servers", pin.Chunks)
	if pin.Expires != 0 {
		summary += " until " + formatExpiry(pin.Expires)
	}
	if pin.ID != "" {
		summary += " (pin " + pin.ID + ")"
	}
	if flags.ttl > 0 && pin.Expires == 0 {
		summary += "; the pin already existed without a TTL, and does not expire"
	}
	if !r.json && r.isUncached(body["token_ids"].([]int64)) {
		summary += "; no server has stored them yet, and they are protected as soon as one does"
	}
	return show(r, raw, nil, func(w io.Writer, _ any) { row(w, summary) })
}

// changePin sends a pin or a release to the coordinator. q.again says that the request is idempotent.
func (r *remote) changePin(q request) (raw []byte, response pinResponse, err error) {
	q.plane = replica.Servers
	raw, err = r.send(q)
	if errors.Is(err, errNoAnswer) {
		advice := "check kvctrld pins before you repeat the command"
		if q.again {
			advice = "it is safe to repeat the command"
		}
		return nil, response, fmt.Errorf("%w: the request may have been applied; %s", err, advice)
	}
	response, err = into[pinResponse](raw, err)
	return raw, response, err
}

// isUncached reports whether a lookup succeeds and finds no chunk of the prompt.
func (r *remote) isUncached(tokens []int64) bool {
	model, err := r.oneModel(everyVariant)
	if err != nil {
		return false
	}
	result, err := r.match(model, tokens, "")
	return err == nil && !slices.ContainsFunc(result.holders, func(m mpMatch) bool { return m.Tokens > 0 })
}

func formatExpiry(unixSeconds float64) string {
	return time.Unix(int64(unixSeconds), 0).Format(time.DateTime)
}

func newUnpin() *remote {
	var id string
	r := newRemote("unpin --id ID | --tokens ...", "release a pin or a lease (a pin with a TTL) on MP servers",
		func(r *remote, _ []string) error {
			switch {
			case (id == "") == (r.prompt == ""):
				return misuse("give either --id or --tokens; kvctrld pins lists the IDs")
			case id == "":
				return r.unpinPrompt()
			}
			warnIgnored(r.Command, "--id selects the pin", "model", "salt", "tag", "ranks")
			path := "/cache/pins/" + url.PathEscape(id) + "?event_id=" + url.QueryEscape(r.newEventID())
			raw, pin, err := r.changePin(request{method: http.MethodDelete, path: path, again: true})
			return show(r, raw, err, func(w io.Writer, _ any) {
				rowf(w, "released pin %s of %d chunks", id, pin.Chunks)
			})
		})
	r.Long = "Unpin releases one pin or lease on MP servers. " +
		"Chunks stay protected while any other pin names them.\n\n" +
		"With --id, unpin releases exactly that pin. With --tokens, it releases the prompt's lease without an ID, or " +
		"else one of its counted pins, or else its newest pin with an ID. If the prompt has none of these, it " +
		"removes one count from each of the prompt's chunks, as LMCache does. It never releases another prompt's lease."
	r.takesModel()
	r.takesPrompt()
	r.Flags().StringVar(&id, "id", "", "ID of the pin, from kvctrld pin --id or kvctrld pins")
	return r
}

func (r *remote) unpinPrompt() error {
	tokens, err := r.readPrompt()
	if err != nil {
		return err
	}
	model, err := r.oneModel(everyVariant)
	if err != nil {
		return err
	}
	release := func(m mpModel) ([]byte, pinResponse, error) {
		const path = "/cache/pins?must_be_pinned=true"
		return r.changePin(request{method: http.MethodDelete, path: path, body: m.prompt(tokens)})
	}
	isNotPinned := func(err error) bool { return refusal(err).code == "not_pinned" }
	raw, pin, err := release(model)
	if isNotPinned(err) {
		// The pin may name a variant. Before version 0.4, kvctrld pin always added the stored deployment tags.
		selection, _ := r.selectModels()
		for _, variant := range selection.selected {
			if isNotPinned(err) && !variant.equal(model) && r.selector.anyVariant(variant).equal(model) {
				raw, pin, err = release(variant)
			}
		}
	}
	if err == nil && pin.Chunks == 0 {
		err = errNoChunk
	}
	return show(r, raw, err, func(w io.Writer, _ any) { rowf(w, "unpinned %d chunks on all MP servers", pin.Chunks) })
}

// pinList is the response of GET /cache/pin-objects.
type pinList struct {
	Total int
	Pins  []struct {
		mpModel
		ID      string `json:"pin_id"`
		Kind    string
		Chunks  int
		Count   int64   `json:"pin_count"`
		Expires float64 `json:"expires_at"`
		Renew   int64   `json:"renew_seconds"`
	}
}

func newPins() *remote {
	var model, salt string
	var offset, limit int
	r := verb("pins", "list the pins and leases (pins with a TTL) on MP servers",
		func(r *remote, _ []string) ([]byte, error) {
			query := url.Values{"model_name": {model}, "cache_salt": {salt},
				"offset": {strconv.Itoa(offset)}, "limit": {strconv.Itoa(limit)}}
			return r.get(replica.Servers, "/cache/pin-objects?"+query.Encode())
		}, func(w io.Writer, list pinList) { printPins(w, list, offset) })
	r.Long = "Pins lists the pins and leases on MP servers, oldest first.\n\n" +
		"KIND is named for a pin with an --id, lease for one with only a --ttl, and counted for one with neither. " +
		"A legacy row stands for all pins of a model and tenant that were created before version 0.4 or imported " +
		"from LMCache. kvctrld unpin --id releases any row."
	f := r.Flags()
	f.StringVar(&model, "model", "", "model name; only the pins of this model are listed")
	f.StringVar(&salt, "salt", "", "cache_salt of a tenant; only the pins of this tenant are listed")
	f.IntVar(&offset, "offset", 0, "number of pins to skip")
	f.IntVar(&limit, "limit", 1000, "maximum number of pins to list, up to 10000")
	return r
}

func printPins(w io.Writer, list pinList, offset int) {
	if list.Total == 0 {
		row(w, "no pins")
		return
	}
	row(w, "ID", "KIND", "MODEL", "RANKS", "TENANT", "CHUNKS", "COUNT", "EXPIRES", "TAGS")
	for _, p := range list.Pins {
		ranks, count, expires := "-", "-", "never"
		if p.World > 0 {
			ranks = strconv.Itoa(p.World)
		}
		if p.Count > 0 {
			count = strconv.FormatInt(p.Count, 10)
		}
		if p.Expires != 0 {
			expires = formatExpiry(p.Expires)
		}
		if p.Renew > 0 {
			expires += fmt.Sprintf(" (renews for %s)", time.Duration(p.Renew)*time.Second)
		}
		row(w, p.ID, p.Kind, p.Name, ranks, cmp.Or(p.Salt, "_default"), p.Chunks, count, expires,
			cmp.Or(strings.TrimSpace(p.Tags.list(" ")), "-"))
	}
	if next := offset + len(list.Pins); next < list.Total {
		rowf(w, "%d more; continue with --offset %d", list.Total-next, next)
	}
}

// pinOutcome is what a change of the chunk size did to the pins.
type pinOutcome struct {
	PinsReleased int `json:"pins_released"`
	PinsStale    int `json:"pins_stale"`
}

func (o pinOutcome) print(w io.Writer) {
	if o.PinsReleased > 0 {
		rowf(w, "released all pins and leases (%d), because they named chunks of the old size; pin the prompts again",
			o.PinsReleased)
	}
	if o.PinsStale > 0 {
		row(w, "the existing pins name chunks of the old size and protect nothing; pin the prompts again, and after "+
			"the upgrade release the old pins with kvctrld unpin --id")
	}
}
