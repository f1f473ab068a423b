package main

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/registry"
)

// This file has what takes an MP server out of the fleet, or into it, without losing what prompts need.

// copying is a drain or a warm-up, as its command line says it.
type copying struct {
	*remote
	kind     registry.CommandKind
	id       string
	rate     int64 // bytes a second
	requests int
	window   time.Duration
	wait     bool

	event  string
	before int64 // bytes that were copied before the leader changed
}

func newDrain() *remote {
	r := newCopying(registry.CommandDrain, "copy what only one MP server has to others, before it stops")
	r.Long = "Has others load what only this MP server has, what was needed most first, while it goes on serving. " +
		"From the beginning on, nothing is copied to it, and /query and /directory/match name it after its equals; " +
		"routers that go by KV events still send it prompts. " +
		"That lasts until it restarts, or until --stop.\n\n" +
		copyingAgain + "what engines have stored since.\n\n" + copyingExits
	return r
}

func newWarm() *remote {
	r := newCopying(registry.CommandWarm, "have a new MP server load what the fleet uses most")
	r.Long = "Has an MP server load what others are asked for most, as far as it has room. " +
		"It can serve meanwhile.\n\n" +
		copyingAgain + "what is missing then.\n\n" + copyingExits
	return r
}

const (
	copyingAgain = "Given again, the command shows how far that is. " +
		"When it has ended, \"kvctrld events\" shows how, and the command copies "
	copyingExits = "Exit code 0: it has ended, and what could be copied is copied; " +
		"or it has begun, with --wait=false. " +
		"1: it has ended, but nothing could be copied, somebody has stopped it, or the server has left. " +
		"2: it has not begun, or it still goes on. 130: Ctrl-C; it goes on alone."
)

// exitOpen is the exit code of what has not begun, or still goes on, so that the server must not stop yet.
const exitOpen = exitConfig

func newCopying(kind registry.CommandKind, short string) *remote {
	c := &copying{kind: kind}
	var stop bool
	c.remote = newRemote(string(kind)+" INSTANCE", short, func(_ *remote, args []string) error {
		c.id = args[0]
		switch {
		case c.requests < 1:
			return misuse("--max-requests has to be at least 1")
		case c.window < time.Second:
			return misuse("--window has to be a time such as 1h")
		}
		work := c.run
		if stop {
			work = c.stop
		}
		err := work()
		if err != nil && c.Context().Err() == nil && !errors.As(err, new(*exitError)) {
			err = &exitError{exitOpen, err}
		}
		return err
	})
	f := c.Flags()
	f.Int64Var(&c.rate, "max-rate", 0, "copy at most so much a second, such as 500MB; 0: as fast as the servers can")
	f.IntVar(&c.requests, "max-requests", 4, "how many prompts are copied at a time")
	f.DurationVar(&c.window, "window", time.Hour, "copy what was stored or read within this time")
	f.BoolVar(&c.wait, "wait", true,
		"wait until it has ended, and show how far it is; with --wait=false, it goes on alone")
	f.BoolVar(&stop, "stop", false, "end it")
	return c.remote
}

func (c *copying) path() string { return "/instances/" + url.PathEscape(c.id) + "/" + string(c.kind) }

func (c *copying) stop() error {
	answer, err := c.send(request{plane: replica.Servers, method: http.MethodDelete, path: c.path(), again: true})
	return show(c.remote, answer, c.otherKind(err, replica.Servers, c.id), func(w io.Writer, _ any) {
		if c.kind == registry.CommandDrain {
			row(w, c.id+" is not drained any more: it is a server like the others again")
		} else {
			row(w, "nothing more is copied to "+c.id)
		}
	})
}

// begin asks for it, and gets the event of the one that is under way if there is any. Limits that are not given stay as
// they are there.
func (c *copying) begin() ([]byte, error) {
	c.event = c.newEventID()
	body := c.given([]flagField{
		{"max-rate", "max_bytes_per_second", c.rate}, {"max-requests", "max_requests", c.requests},
		{"window", "window_seconds", int64(math.Ceil(c.window.Seconds()))},
	})
	body["event_id"] = c.event
	answer, err := c.order(replica.Servers, http.MethodPost, c.path(), body)
	begun, err := into[struct {
		Event string `json:"event_id"`
	}](answer, c.otherKind(err, replica.Servers, c.id))
	if err == nil {
		c.event = begun.Event
	}
	return answer, err
}

func (c *copying) run() error {
	answer, err := c.begin()
	if err != nil || !c.wait {
		return show(c.remote, answer, err, func(w io.Writer, _ any) {
			rowf(w, "%s is under way (event %s); kvctrld events %[2]s shows how far it is", c.kind, c.event)
		})
	}
	answer, now, err := c.follow()
	if err != nil {
		if c.Context().Err() != nil {
			err = fmt.Errorf("it goes on alone: kvctrld %s %s shows how far it is, and --stop ends it", c.kind, c.id)
		}
		return err
	}
	return errors.Join(show(c.remote, answer, nil, func(w io.Writer, _ any) { c.print(w, now) }), c.failure(now))
}

// copied is the event, and how far it is.
type copied struct {
	replica.Event
	servers.Copied
}

// copyingLook is how often the command looks how far it is.
const copyingLook = 500 * time.Millisecond

// follow shows how far it is until it has ended. A leader that is lost changes nothing: the next one goes on, with
// another event.
func (c *copying) follow() (answer []byte, now copied, err error) {
	line := progressLine{to: unescaped(c.OutOrStdout()), log: c.ErrOrStderr()}
	defer line.clear()
	err = c.until(copyingLook, func() (ended bool, err error) {
		answer, err = c.get(replica.Servers, "/events/"+url.PathEscape(c.event)+"?consistency=linearizable")
		next, err := into[copied](answer, err)
		if err == nil && (next.Status == registry.EventInterrupted || next.Status == registry.EventFailed) {
			event, err := c.latest()
			if err != nil {
				return false, err
			}
			if event != c.event {
				c.event, c.before, now = event, c.before+now.Copied.Copied, copied{}
				return false, nil
			}
			if next.Status == registry.EventInterrupted {
				next.Error = "it has left or restarted, or somebody has ended this"
			}
		}
		if err == nil {
			now = next
			line.show(c.before+now.Copied.Copied, now.Left)
		}
		return now.Finished != 0, err
	})
	if err != nil {
		err = stillGoingOn(c.event, err)
	}
	now.Copied.Copied += c.before
	return answer, now, err
}

// latest returns the last event of this kind for the server. Until the leader has noted the end of one, or goes on with
// another one, it returns an error.
func (c *copying) latest() (event string, err error) {
	answer, err := c.get(replica.Servers, "/instances?consistency=linearizable")
	fleet, err := into[serverList](answer, err)
	if err != nil {
		return "", err
	}
	for _, s := range fleet.Instances {
		if s.ID == c.id && s.EventID != "" && s.Warming == (c.kind == registry.CommandWarm) {
			if s.EventID == c.event && !s.Drained && !s.DrainFailed {
				err = errors.New("the leader has not noted yet whether it goes on")
			}
			return s.EventID, err
		}
	}
	path := "/events?limit=1000&consistency=linearizable&kind=" + string(c.kind) // the newest first
	known, err := into[struct{ Events []replica.Event }](c.get(replica.Servers, path))
	for _, e := range known.Events {
		if e.Source.Instance == c.id {
			return e.ID, err
		}
	}
	return c.event, err
}

// failure says why it is one, if it has not ended as far as it could.
func (c *copying) failure(now copied) error {
	switch {
	case now.Error == "stopped":
		return &exitError{exitFailed, errors.New("somebody has ended it before all was copied")}
	case now.Error != "":
		return &exitError{exitFailed, fmt.Errorf("%s of %s: %s", c.kind, c.id, now.Error)}
	case now.Status == registry.EventFailed:
		return &exitError{exitFailed, errors.New("nothing could be copied")}
	}
	return nil
}

// whyNot says why something could not be copied.
var whyNot = map[string]string{
	"tokens_forgotten": "its tokens are forgotten: a larger --token-memory keeps more",
	"no_other_server":  "no other MP server takes it: those with such an engine are drained, too, or there is none",
	"no_room":          "there is no room for it",
	"not_loaded":       "servers did not load it: they need P2P, or a storage that they share",
}

// rest is what was not copied.
func rest(now servers.Copied) int64 {
	n := now.Left
	for _, u := range now.Unsaved {
		n += u.Bytes
	}
	return n
}

// copiedText says in a few words how far a drain or warm-up is.
func copiedText(now servers.Copied) string {
	text := "copied " + sizeText(now.Copied)
	if n := rest(now); n > 0 {
		text += ", " + sizeText(n) + " is left"
	}
	for _, u := range now.Unsaved {
		text += fmt.Sprintf(" (%s: %s)", strings.ReplaceAll(u.Reason, "_", " "), sizeText(u.Bytes))
	}
	return text
}

func (c *copying) print(w io.Writer, now copied) {
	rest := rest(now.Copied)
	way := "from"
	if c.kind == registry.CommandWarm {
		way = "to"
	}
	switch took := took(now.Event); {
	case now.Copied.Copied > 0 || rest > 0:
		rowf(w, "copied %s %s %s in %s; %s is left", sizeText(now.Copied.Copied), way, c.id, took, sizeText(rest))
	case c.kind == registry.CommandDrain:
		row(w, c.id+" has nothing that others lack")
	default:
		row(w, "others have nothing that "+c.id+" lacks")
	}
	for _, u := range now.Unsaved {
		rowf(w, "  %s: %s", sizeText(u.Bytes), cmp.Or(whyNot[u.Reason], u.Reason))
	}
	if now.Left > 0 && now.Error == "" {
		rowf(w, "  %s: engines have stored it meanwhile; the same command copies that, too", sizeText(now.Left))
	}
	if c.kind == registry.CommandDrain && now.Error == "" {
		rowf(w, "nothing is copied to %s until it restarts, or until kvctrld drain %[1]s --stop", c.id)
	}
}

// progressLine is one line on a terminal that changes. Elsewhere, log gets one now and then.
type progressLine struct {
	to, log io.Writer
	began   time.Time // when it was first known how much there is
	first   int64     // bytes that were copied then
	shown   bool
	logged  time.Time
}

var logEach = time.Minute // tests wait for less

func (p *progressLine) show(done, left int64) {
	now, text := time.Now(), "nothing is copied yet" // the leader is still looking what there is
	if done+left > 0 {
		if p.began.IsZero() {
			p.began, p.first = now, done
		}
		speed := float64(done-p.first) / max(now.Sub(p.began).Seconds(), 1)
		text = fmt.Sprintf("%s copied, %s left, %s/s", sizeText(done), sizeText(left), sizeText(int64(speed)))
	}
	if p.logged.IsZero() {
		p.logged = now
	}
	if terminal(p.to) {
		p.shown = true
		fmt.Fprintf(p.to, "\r%s\x1b[K", text)
	} else if now.Sub(p.logged) >= logEach {
		p.logged = now
		fmt.Fprintln(p.log, "kvctrld:", text)
	}
}

func (p *progressLine) clear() {
	if p.shown {
		fmt.Fprint(p.to, "\r\x1b[K")
	}
}

// sizeText is a number of bytes for people.
func sizeText(n int64) string {
	units := []string{"B", "KiB", "MiB", "GiB", "TiB", "PiB"}
	v, unit := float64(n), 0
	for v >= 1000 && unit < len(units)-1 {
		v, unit = v/1024, unit+1
	}
	digits := 0
	if v < 10 && unit > 0 {
		digits = 1
	}
	return strconv.FormatFloat(v, 'f', digits, 64) + " " + units[unit]
}
