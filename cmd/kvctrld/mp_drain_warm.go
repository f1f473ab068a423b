package main

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/registry"
)

// This file has the commands drain and warm.

// exitOpen is the exit code of a job that has not started or is still running. The server must not stop yet.
const exitOpen = exitConfig

// jobPollInterval is how often drain and warm request the progress of their job.
const jobPollInterval = 500 * time.Millisecond

// copyCommand is one invocation of drain or warm.
type copyCommand struct {
	*remote
	kind           registry.CommandKind
	server         string
	bytesPerSecond int64
	maxRequests    int
	window         time.Duration
	minSaved       float64
	wait           bool

	eventID string
	// earlierBytes is the amount that was copied under earlier event IDs. Below format level 4, a job gets
	// a new ID from every leader.
	earlierBytes int64
}

const copyRerunHelp = "The job runs in the cluster and survives leader changes. Running the command again " +
	"attaches to the running job and applies the limits that are given, or starts a new job if it has finished."

func newDrain() *remote {
	c := newCopyCommand(registry.CommandDrain,
		"copy the chunks that only one MP server holds to other servers before shutdown")
	c.Long = "Copy the chunks that only this MP server holds to other servers, the most used first. The server keeps " +
		"serving, but receives no copies and ranks last among equal matches. When the drain has succeeded, kvctrl " +
		"publishes KV events that remove the server's blocks from the routers. The server stays drained until it " +
		"restarts or the drain is cancelled with --stop.\n\n" + copyRerunHelp + "\n\n" +
		"Exit codes: 0 if the drain succeeded, or has started with --wait=false. " +
		"1 if it failed: nothing could be saved, less than --min-saved was saved, the server reports no events " +
		"or has left, or the drain was cancelled. 2 if it has not started or is still running. " +
		"130 after Ctrl-C; the drain continues."
	c.Flags().Float64Var(&c.minSaved, "min-saved", 0,
		"minimum fraction (0 to 1) of the data held only by this server that must be confirmed on other servers for "+
			"the drain to succeed")
	return c.remote
}

func newWarm() *remote {
	c := newCopyCommand(registry.CommandWarm, "load the fleet's most used chunks into a new MP server")
	c.Long = "Load the fleet's most used chunks into an MP server's L1, up to the amount that L1 retains after an " +
		"eviction. The server can serve requests during the warm-up.\n\n" + copyRerunHelp + "\n\n" +
		"Exit codes: 0 if the warm-up succeeded, or has started with --wait=false. " +
		"1 if it failed: nothing could be loaded, the server has left, or the warm-up was cancelled. " +
		"2 if it has not started or is still running. 130 after Ctrl-C; the warm-up continues."
	return c.remote
}

func newCopyCommand(kind registry.CommandKind, short string) *copyCommand {
	c := &copyCommand{kind: kind}
	var stop bool
	c.remote = newRemote(string(kind)+" INSTANCE", short, func(_ *remote, args []string) error {
		c.server = args[0]
		switch {
		case c.maxRequests < 1:
			return misuse("--max-requests must be at least 1")
		case c.window < time.Second:
			return misuse("--window must be a duration of at least 1s, such as 1h")
		case !(c.minSaved >= 0 && c.minSaved <= 1): // This form also rejects NaN.
			return misuse("--min-saved must be a fraction from 0 to 1, such as 0.9")
		}
		action := c.run
		if stop {
			action = c.cancel
		}
		err := action()
		if err != nil && c.Context().Err() == nil && !errors.As(err, new(*exitError)) {
			err = &exitError{exitOpen, err}
		}
		return err
	})
	flags := c.Flags()
	flags.Int64Var(&c.bytesPerSecond, "max-rate", 0, "maximum bytes to copy per second, such as 500MB; 0 is unlimited")
	flags.IntVar(&c.maxRequests, "max-requests", 4, "maximum number of prefetch requests in flight")
	flags.DurationVar(&c.window, "window", time.Hour,
		"time window for selecting chunks; only chunks that were stored or read within this window are copied")
	flags.BoolVar(&c.wait, "wait", true,
		"wait for the job and show its progress; with --wait=false, return once it has started")
	flags.BoolVar(&stop, "stop", false, "cancel the "+c.noun())
	return c
}

// noun returns the name of the job in messages.
func (c *copyCommand) noun() string {
	if c.kind == registry.CommandWarm {
		return "warm-up"
	}
	return "drain"
}

func (c *copyCommand) path() string {
	return "/instances/" + url.PathEscape(c.server) + "/" + string(c.kind)
}

func (c *copyCommand) cancel() error {
	response, err := c.send(request{plane: replica.Servers, method: http.MethodDelete, path: c.path(), again: true})
	return show(c.remote, response, c.otherKind(err, replica.Servers, c.server), func(w io.Writer, _ any) {
		if c.kind == registry.CommandDrain {
			row(w, "drain cancelled: "+c.server+" is back in normal service")
		} else {
			row(w, "warm-up of "+c.server+" cancelled")
		}
	})
}

// start starts the job, or attaches to the one that is running. Only the limits that were given are sent.
func (c *copyCommand) start() (response []byte, err error) {
	c.eventID = c.newEventID()
	body := c.given([]flagField{
		{flag: "max-rate", field: "max_bytes_per_second", value: c.bytesPerSecond},
		{flag: "max-requests", field: "max_requests", value: c.maxRequests},
		{flag: "window", field: "window_seconds", value: int64(math.Ceil(c.window.Seconds()))},
		{flag: "min-saved", field: "min_saved", value: c.minSaved},
	})
	body["event_id"] = c.eventID
	response, err = c.order(replica.Servers, http.MethodPost, c.path(), body)
	started, err := into[struct {
		EventID string `json:"event_id"`
	}](response, c.otherKind(err, replica.Servers, c.server))
	if err == nil {
		c.eventID = started.EventID
	}
	return response, err
}

func (c *copyCommand) run() error {
	response, err := c.start()
	if err != nil || !c.wait {
		return show(c.remote, response, err, func(w io.Writer, _ any) {
			rowf(w, "%s started (event %s); run kvctrld events %[2]s to see its progress", c.noun(), c.eventID)
		})
	}
	response, job, err := c.follow()
	if err != nil {
		if c.Context().Err() != nil {
			err = fmt.Errorf("the %s continues: run kvctrld %s %s to follow it, or add --stop to cancel it",
				c.noun(), c.kind, c.server)
		}
		return err
	}
	return errors.Join(show(c.remote, response, nil, func(w io.Writer, _ any) { c.print(w, job) }), c.failure(job))
}

// copied is the response of GET /events/{id} for a drain or warm-up.
type copied struct {
	replica.Event
	servers.Copied
}

// follow shows the progress of the job until it has finished, and returns its last state.
func (c *copyCommand) follow() (response []byte, job copied, err error) {
	line := progressLine{to: unescaped(c.OutOrStdout()), log: c.ErrOrStderr()}
	defer line.clear()
	err = c.until(jobPollInterval, func() (finished bool, err error) {
		response, err = c.get(replica.Servers, "/events/"+url.PathEscape(c.eventID)+"?consistency=linearizable")
		next, err := into[copied](response, err)
		if err != nil {
			return false, err
		}
		// Below format level 4, a leader change ends the event, and the job continues under another ID.
		if next.Status == registry.EventInterrupted || next.Status == registry.EventFailed && next.FailureReason == "" {
			eventID, err := c.latestEventID()
			if err != nil {
				return false, err
			}
			if eventID != c.eventID {
				c.eventID = eventID
				c.earlierBytes += job.Copied.Copied
				job = copied{}
				return false, nil
			}
			if next.Status == registry.EventInterrupted {
				next.Error = "the server has left or restarted, or the job was cancelled"
			}
		}
		job = next
		line.show(c.earlierBytes+job.Copied.Copied, job.Left)
		return job.Finished != 0, nil
	})
	if err != nil {
		err = stillGoingOn(c.eventID, err)
	}
	job.Copied.Copied += c.earlierBytes
	return response, job, err
}

// latestEventID returns the ID of the server's latest job of this kind. It returns an error until the
// leader has either resumed the job or recorded its end.
func (c *copyCommand) latestEventID() (string, error) {
	fleet, err := into[serverList](c.get(replica.Servers, "/instances?consistency=linearizable"))
	if err != nil {
		return "", err
	}
	for _, s := range fleet.Instances {
		if s.ID == c.server && s.EventID != "" && s.Warming == (c.kind == registry.CommandWarm) {
			if s.EventID == c.eventID && !s.Drained && !s.DrainFailed {
				err = errors.New("the new leader has not resumed the job yet")
			}
			return s.EventID, err
		}
	}
	path := "/events?limit=1000&consistency=linearizable&kind=" + string(c.kind) // newest first
	known, err := into[struct{ Events []replica.Event }](c.get(replica.Servers, path))
	for _, e := range known.Events {
		if e.Source.Instance == c.server {
			return e.ID, err
		}
	}
	return c.eventID, err
}

// failure returns the error of a job that has failed, or nil.
func (c *copyCommand) failure(job copied) error {
	reason := job.Error
	switch {
	case job.FailureReason == directory.CauseCancelled, job.Error == "stopped": // Release 0.3.0 sends only the text.
		reason = "it was cancelled"
	case reason == "" && job.Status == registry.EventFailed:
		reason = "nothing could be copied"
	case reason == "":
		return nil
	}
	return &exitError{exitFailed, fmt.Errorf("%s of %s failed: %s", c.noun(), c.server, reason)}
}

// unsavedExplanations explains each reason why chunks are unsaved.
var unsavedExplanations = map[string]string{
	"tokens_forgotten": "the prefix store lacks the token IDs of these chunks; " +
		"kvctrld status shows whether the store is degraded",
	"parent_unknown": "an earlier chunk of the prompt was never reported with token IDs, " +
		"or --hash-algorithm differs from that of the MP servers",
	"no_tokens": "the server reports no token IDs, so its chunks cannot be prefetched; " +
		"this happens in LMCache's transfer mode engine_driven",
	"no_other_server": "no eligible MP server has an engine for the model " +
		"(drained, unreachable and buffer-only servers are not eligible)",
	"no_room":    "the other servers have no room in L1",
	"not_loaded": "the prefetches failed or found nothing; servers need P2P or shared storage, and free L1 memory",
	"prefetch_unsupported": "LMCache cannot prefetch this model " +
		"(sliding-window or recurrent layers with --separate-object-groups)",
	"unconfirmed": "the copies on other servers may be temporary; --l2-prefetch-policy retain avoids that",
	"not_indexed": "the server holds chunks whose events were lost, so kvctrl cannot copy them",
	"evicted":     "the server deleted these chunks before they were copied; stop its traffic or raise --max-rate",
}

// notCopiedBytes returns the amount that a job has not copied, for whatever reason.
func notCopiedBytes(progress servers.Copied) int64 {
	total := progress.Left
	for _, u := range progress.Unsaved {
		total += u.Bytes
	}
	return total
}

// percentText formats a saved fraction. It rounds down, so that 100% means everything.
func percentText(fraction float64) string {
	return strings.TrimSuffix(fmt.Sprintf("%.1f", math.Floor(fraction*1000)/10), ".0") + "%"
}

// copiedText summarizes the progress of a drain or warm-up in one line.
func copiedText(progress servers.Copied) string {
	text := "copied " + sizeText(progress.Copied)
	if n := notCopiedBytes(progress); n > 0 {
		text += ", " + sizeText(n) + " not copied"
	}
	for _, u := range progress.Unsaved {
		text += fmt.Sprintf(" (%s: %s)", strings.ReplaceAll(u.Reason, "_", " "), sizeText(u.Bytes))
	}
	if progress.SavedFraction != nil {
		text += ", " + percentText(*progress.SavedFraction) + " saved"
	}
	return text
}

// print writes the result of a finished job.
func (c *copyCommand) print(w io.Writer, job copied) {
	isDrain := c.kind == registry.CommandDrain
	succeeded := c.failure(job) == nil
	notCopied := notCopiedBytes(job.Copied)
	switch {
	case job.Copied.Copied > 0 || notCopied > 0:
		direction := "to"
		if isDrain {
			direction = "from"
		}
		summary := fmt.Sprintf("copied %s %s %s in %s; %s not copied",
			sizeText(job.Copied.Copied), direction, c.server, took(job.Event), sizeText(notCopied))
		if job.SavedFraction != nil {
			summary += "; " + percentText(*job.SavedFraction) + " of its unique bytes are saved"
		}
		row(w, summary)
	case succeeded && isDrain:
		rowf(w, "nothing to copy: %s has no recently used chunks that exist only there", c.server)
	case succeeded:
		row(w, "nothing to copy: "+c.server+" is full, or already has the fleet's recently used chunks")
	}
	for _, u := range job.Unsaved {
		rowf(w, "  %s: %s", sizeText(u.Bytes), cmp.Or(unsavedExplanations[u.Reason], u.Reason))
	}
	if job.Left > 0 && succeeded {
		rowf(w, "  %s: stored while the %s was finishing; run the command again to copy it",
			sizeText(job.Left), c.noun())
	}
	if job.IndexIncomplete {
		rowf(w, "warning: the index of %s is incomplete because events were lost, so it may hold more chunks", c.server)
	}
	if isDrain && succeeded {
		rowf(w, "drain succeeded: %s can be stopped. To keep it in service, run kvctrld drain %[1]s --stop", c.server)
	}
}
