package e2e

import (
	"encoding/json"
	"fmt"
	"mime"
	"net/http"
	"slices"
	"strings"
)

// response is a REST response.
type response struct {
	status int
	header http.Header
	raw    []byte
	body   any // parsed JSON; nil if the body is not JSON
	json   bool
}

// mediaType returns the media type without Prometheus' own parameters.
func mediaType(contentType string) string {
	kind, params, err := mime.ParseMediaType(contentType)
	if err != nil {
		return contentType
	}
	if cs := params["charset"]; cs != "" && kind != "application/json" {
		kind += "; charset=" + strings.ToLower(cs)
	}
	return kind
}

// checkCommonHeaders checks for the headers that every response must have.
func checkCommonHeaders(a response) []string {
	var diffs []string
	for _, name := range []string{
		"X-Kvctrl-Node", "X-Kvctrl-Role", "X-Kvctrl-Leader", "X-Kvctrl-Index", "X-Kvctrl-Staleness-Ms",
	} {
		if a.header.Values(name) == nil {
			diffs = append(diffs, "no header "+name)
		}
	}
	return diffs
}

// diffResponse compares a response with the recorded one, for the verdicts contract and superset.
func diffResponse(r *restRow, recorded any, a response, superset bool) []string {
	var diffs []string
	if r.Response.Status == nil {
		return []string{"bug: a row without a response cannot be a contract"}
	}
	if a.status != *r.Response.Status {
		diffs = append(diffs,
			fmt.Sprintf("want status %d, got %d: %s", *r.Response.Status, a.status, shorten(string(a.raw), 400)))
		return diffs
	}
	diffs = append(diffs, diffMediaType(r, a)...)
	if isMetrics(recorded) {
		return diffs // compared in metrics_test.go
	}
	if want, ok := recorded.(string); ok && !a.json {
		if want != string(a.raw) {
			diffs = append(diffs, fmt.Sprintf("want the text %q, got %q", want, shorten(string(a.raw), 400)))
		}
		return diffs
	}
	return append(diffs, differences(recorded, a.body, superset)...)
}

func diffMediaType(r *restRow, a response) []string {
	if r.Response.ContentType == nil {
		return nil
	}
	want, got := mediaType(*r.Response.ContentType), mediaType(a.header.Get("Content-Type"))
	if want != got {
		return []string{fmt.Sprintf("want content type %q, got %q", want, a.header.Get("Content-Type"))}
	}
	return nil
}

// diffShape compares a response with the recorded one where the wording may differ.
func diffShape(r *restRow, recorded any, a response) []string {
	if a.status != *r.Response.Status {
		return []string{fmt.Sprintf("want status %d, got %d: %s", *r.Response.Status, a.status,
			shorten(string(a.raw), 400))}
	}
	diffs := diffMediaType(r, a)
	if want, ok := r.Response.Headers["allow"]; ok {
		diffs = append(diffs, diffAllow(want, a.header.Values("Allow"))...)
	}
	if want, ok := r.Response.Headers["location"]; ok {
		_, path, _ := strings.Cut(want, "<host>")
		if got := a.header.Get("Location"); !strings.HasSuffix(got, path) {
			diffs = append(diffs, fmt.Sprintf("want the location %q, got %q", want, got))
		}
	}
	body, ok := recorded.(object)
	if !ok { // HEAD and redirects
		return diffs
	}
	got, ok := a.body.(object)
	if !ok {
		return append(diffs, fmt.Sprintf("want an object, got %q", shorten(string(a.raw), 400)))
	}
	if a.status != http.StatusUnprocessableEntity {
		if got.text("detail") == "" {
			diffs = append(diffs, "detail is empty: "+show(got))
		}
		return diffs
	}
	return append(diffs, differences(body, got, false)...) // clients show these texts
}

func diffAllow(want string, got []string) []string {
	var methods []string
	for _, line := range got {
		for m := range strings.SplitSeq(line, ",") {
			methods = append(methods, strings.TrimSpace(m))
		}
	}
	if !slices.Equal(methods, strings.Split(want, ", ")) {
		return []string{fmt.Sprintf("want Allow %q, got %q", want, got)}
	}
	return nil
}

// diffReply compares a ZMQ reply with the recorded one.
func diffReply(verdict string, want, got any) []string {
	if verdict != "shape" {
		return differences(want, got, false)
	}
	w, _ := want.(object)
	g, _ := got.(object)
	if g.text("type") != w.text("type") || len(g) != len(w) {
		return []string{fmt.Sprintf("want %s with any text, got %s", show(want), show(got))}
	}
	if g.text("type") == "ErrorMsg" && g.text("error") == "" {
		return []string{"ErrorMsg has no text"}
	}
	return nil
}

// summarize returns one line for each command that reached a worker.
func summarize(hs []receivedCommand) []string {
	out := make([]string, len(hs))
	for i, h := range hs {
		kind := show(h.message)
		if m, ok := h.message.(object); ok {
			kind = m.text("type")
		}
		out[i] = fmt.Sprintf("%s/%d %s", h.instance, h.worker, kind)
	}
	return out
}

// diffReceived compares what reached the workers with the recording.
func diffReceived(recorded json.RawMessage, got []receivedCommand) []string {
	var want []any
	if len(recorded) > 0 {
		v, err := parseJSON(recorded)
		if err != nil {
			return []string{err.Error()}
		}
		want, _ = v.([]any)
	}
	if len(want) != len(got) {
		return []string{fmt.Sprintf("want %d commands at the workers, got %q", len(want), summarize(got))}
	}
	var diffs []string
	for i, w := range want {
		w, _ := w.(object)
		instance, worker := w.text("instance_id"), int64(-1)
		if v, ok := w.get("worker_id"); ok {
			if n, ok := v.(json.Number); ok {
				worker, _ = n.Int64()
			}
		}
		if got[i].instance != instance || got[i].worker != worker {
			diffs = append(diffs, fmt.Sprintf("want command %d at %s/%d, got %s", i, instance, worker,
				summarize(got)[i]))
			continue
		}
		message, _ := w.get("message")
		for _, d := range differences(message, got[i].message, false) {
			diffs = append(diffs, fmt.Sprintf("command to %s/%d: %s", instance, worker, d))
		}
	}
	return diffs
}

// diffEventID checks that a worker's event id contains the response's, if LMCache's does.
func diffEventID(a response, got []receivedCommand) []string {
	body, _ := a.body.(object)
	id := body.text("event_id")
	var diffs []string
	for _, h := range got {
		m, _ := h.message.(object)
		switch m.text("type") {
		case "ClearWorkerMsg", "PinWorkerMsg":
			if want := fmt.Sprintf("Worker%d%s", h.worker, id); id != "" && m.text("worker_event_id") != want {
				diffs = append(diffs, fmt.Sprintf("want worker_event_id %q, got %q", want, m.text("worker_event_id")))
			}
		}
	}
	return diffs
}
