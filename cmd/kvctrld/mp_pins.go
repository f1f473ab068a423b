package main

import (
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// newPin returns the verb for both planes: engines are told to pin, one at a time, and what MP
// servers have is pinned by the coordinator.
func newPin() *remote {
	r := newOrder("pin [INSTANCE[/LOCATION]] --tokens ...",
		"protect a prompt's chunks from eviction", "pinned", (*remote).place)
	r.Long = "Pin protects a prompt's chunks from eviction.\n\n" +
		"Without an INSTANCE, it is for MP servers, all of them: what is pinned is not evicted for a quota until " +
		"kvctrld unpin, or for as long as --for says. Pins are counted.\n\nWith one, it is for an engine, and lasts " +
		"as long as the engine's LMCache says. Up to LMCache 0.5.6, a pin ends after the engine's pin_timeout_sec, " +
		"5 minutes by default: repeat it as long as it is needed. From 0.5.7, a pin lasts until the engine restarts. " +
		"No command ends it, and the engine has that much less cache for other prompts."
	r.takesModel()
	var lasts time.Duration
	var renew bool
	var loader string
	r.Flags().DurationVar(&lasts, "for", 0,
		"MP servers: end the pin after this time, such as 10m; 0: with kvctrld unpin")
	r.Flags().BoolVar(&renew, "renew", false, "with --for: begin that time anew with each use")
	r.Flags().StringVar(&loader, "prefetch-to", "", "MP servers: the one that loads the chunks into its memory, once")
	onEngine := r.RunE
	r.RunE = func(cmd *cobra.Command, args []string) error {
		mp := lasts != 0 || renew || loader != ""
		switch {
		case mp && len(args) == 1:
			return misuse("--for, --renew and --prefetch-to are for MP servers, where a pin names no INSTANCE")
		case lasts < 0 || renew && lasts == 0:
			return misuse("--for has to be a time such as 10m")
		case len(args) == 1:
			return onEngine(cmd, args)
		}
		inVain(cmd, "it is for engines, and every pin of MP servers counts at once", "event-id", "wait", "deadline")
		if !mp {
			return r.changePins(http.MethodPost, nil)
		}
		err := r.changePins(http.MethodPost, map[string]any{
			"ttl_seconds": int64(math.Ceil(lasts.Seconds())), "renew": renew, "prefetch_to": loader})
		return r.notForEngines(err, "--prefetch-to", loader)
	}
	return r
}

func newUnpin() *remote {
	r := newRemote("unpin --tokens ...", "undo one kvctrld pin of a prompt on MP servers",
		func(r *remote, _ []string) error {
			return r.changePins(http.MethodDelete, nil)
		})
	return r.aboutChunks()
}

// changePins protects a prompt, or undoes that. more has further fields of the request.
func (r *remote) changePins(method string, more map[string]any) error {
	body, err := r.chunks(more)
	if err != nil {
		return err
	}
	path := "/cache/pins"
	if method == http.MethodDelete {
		path += "?must_be_pinned=true"
	}
	answer, err := r.order(replica.Servers, method, path, body)
	if errors.Is(err, errNoAnswer) {
		return fmt.Errorf("%w: it may have been done, and pins are counted: GET /cache/pins lists them", err)
	}
	v, err := into[struct {
		Requested int
		Status    string
		Expires   float64 `json:"expires_at"`
	}](answer, err)
	if err != nil {
		return err
	}
	if v.Requested == 0 {
		return errNoChunk
	}
	if lasts, _ := more["ttl_seconds"].(int64); lasts > 0 && v.Expires == 0 {
		return errors.New("the prompt is pinned until kvctrld unpin: " +
			"the replica that was asked is of a release without leases")
	}
	until, early := "", ""
	if v.Expires != 0 {
		until = " until " + time.Unix(int64(v.Expires), 0).Format(time.DateTime)
	}
	if method == http.MethodPost && !r.json { // it is pinned, whatever these answer
		m, err := r.oneModel()
		if err == nil {
			_, hits, failed := r.match(m, body["token_ids"].([]int64), "")
			if failed == nil && len(hits) == 0 {
				early = "; nobody has stored them yet: they are protected as soon as somebody does"
			}
		}
	}
	return show(r, answer, nil, func(w io.Writer, _ any) {
		rowf(w, "%s %d chunks on all MP servers%s%s", v.Status, v.Requested, until, early)
	})
}
