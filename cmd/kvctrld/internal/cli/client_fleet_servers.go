package cli

import (
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/encoding/plural"
)

// This file has the work of delete, pin and unpin for the MP servers that match a pattern.

// serverDeletes returns the tasks that delete the prompt. If its tenant cannot be selected, only these tasks fail.
func (c *clientCommand) serverDeletes(servers []string, tier string, force bool) (tasks []fleetTask) {
	if len(servers) == 0 {
		return nil
	}
	models, selectErr := c.selectOneScope()
	for _, server := range servers {
		tasks = append(tasks, fleetTask{server, replica.Servers, func(t *fleetTurn) []fleetRow {
			r := fleetRow{Instance: server, Location: tier}
			r.fail(selectErr)
			for _, model := range models {
				body := model.requestBody(c.prompt.Tokens)
				maps.Copy(body, map[string]any{"instance_id": server, "tier": tier, "force": force})
				if r.fail(r.addDeletion(t.post(replica.Servers, "/cache/delete", body))); r.hasFailed() {
					break
				}
			}
			r.summary = "deleted " + plural.Count(r.Keys, "key")
			if r.Remaining > 0 {
				r.summary += fmt.Sprintf(", and kept %d pinned or locked", r.Remaining)
			}
			return []fleetRow{r}
		}})
	}
	return tasks
}

// addDeletion adds the outcome of one delete on an MP server to its row. As on an engine, it is an error if the whole
// prompt stays.
func (r *fleetRow) addDeletion(posted repeatedPost) error {
	result, err := decodeResponse[serverDeletion](posted.response, posted.err)
	r.OperationID = posted.operationID
	if err == nil && result.Requested == 0 {
		err = errPromptTooShort
	}
	for _, warning := range result.Warnings {
		switch {
		case strings.HasSuffix(warning, "all chunks of the prompt are pinned"):
			err = errors.New("all chunks of the prompt are pinned; unpin it first")
		case strings.HasPrefix(warning, "delete probably did nothing"): // For L2, LMCache also counts absent keys.
			result.Affected = 0
		case strings.HasPrefix(warning, "delete did nothing"), warning == replica.ReplayWarning(posted.operationID):
		case !slices.Contains(r.Warnings, warning):
			r.Warnings = append(r.Warnings, warning)
		}
	}
	r.Keys += result.Affected
	r.Remaining += int64(result.Skipped)
	return err
}

// allServers is the instance in the row of a pin on the MP servers, which have no pins of their own.
const allServers = "MP servers"

// serverPinChange makes or releases pins on the MP servers, and describes the outcome in the row.
type serverPinChange func(*fleetTurn, *fleetRow) error

// serverPinTasks returns the task that runs the result of prepare, or none if no MP server is selected. If prepare
// fails, only that task does.
func (c *clientCommand) serverPinTasks(selected *selection, prepare func() (serverPinChange, error)) []fleetTask {
	if len(selected.servers) == 0 {
		return selected.unlistedServers()
	}
	change, err := prepare()
	if selected.otherServers > 0 {
		err = fmt.Errorf("a pin applies to all MP servers, but %q matches only %d of %d; use '*', or a pattern that "+
			"matches only engines",
			selected.pattern, len(selected.servers), len(selected.servers)+selected.otherServers)
	}
	return []fleetTask{{allServers, replica.Servers, func(t *fleetTurn) []fleetRow {
		r := fleetRow{Instance: allServers, Location: "l2"}
		if r.fail(err); err == nil {
			r.fail(change(t, &r))
		}
		return []fleetRow{r}
	}}}
}

// sharedPinID returns the ID of the pin that a pattern makes on the MP servers. A pin without an ID would be counted
// there, so neither it nor its release could be repeated. With this one, all who pin the prompt share one pin, as on an
// engine. The Python client computes the same ID.
func sharedPinID(model modelIdentity, tokens []int64) string {
	digest := sha256.New()
	fmt.Fprintf(digest, "%s\x00%d\x00%s\x00", model.Name, model.WorldSize, model.Tags.join())
	must(json.NewEncoder(digest).Encode(tokens))
	return fmt.Sprintf("prompt-%x", digest.Sum(nil)[:12])
}

// serverPin prepares a pin of the prompt. As on an engine, it is an error if a chunk is not stored, but the pin stays.
func (c *clientCommand) serverPin(flags pinFlags) (serverPinChange, error) {
	model, err := c.selectOneModel(everyDeployment)
	flags.id = cmp.Or(flags.id, sharedPinID(model, c.prompt.Tokens))
	body := model.requestBody(c.prompt.Tokens)
	maps.Copy(body, c.serverPinFields(flags))
	body["event_id"] = c.newOperationID() // An attempt that a frozen replica delays must not undo a later unpin.
	return func(t *fleetTurn, r *fleetRow) error {
		pin, err := decodeResponse[pinResponse](
			t.send(restRequest{plane: replica.Servers, method: http.MethodPost, path: "/cache/pins", body: body}))
		r.Keys, r.PinID, r.summary = pin.Keys, pin.ID, pin.describe(flags)
		switch {
		case err != nil:
			return err
		case pin.Chunks == 0:
			return errPromptTooShort
		case pin.Stored != nil && *pin.Stored < pin.Chunks:
			r.Missing = int64(pin.Chunks - *pin.Stored)
			return fmt.Errorf("only %d of the prompt's %s are stored; pin %s protects the others once an engine "+
				"stores them, and kvctrld diagnose gives the reason", *pin.Stored, plural.Count(pin.Chunks, "chunk"),
				pin.ID)
		}
		return nil
	}, err
}

// serverUnpin prepares the release of the pin with an ID, or else of the one that a pattern has made for the prompt. A
// release by prompt would take another client's pin if it were repeated.
func (c *clientCommand) serverUnpin(id string) (serverPinChange, error) {
	var tenant *string
	if c.Flags().Changed("salt") {
		tenant = &c.modelFlags.Salt
	}
	if c.hasPrompt() && c.selector.hasSalt {
		tenant = &c.selector.Salt
	}
	if id == "" {
		model, err := c.selectOneModel(everyDeployment)
		if err != nil {
			return nil, err
		}
		id, tenant = sharedPinID(model, c.prompt.Tokens), &model.Salt
	}
	return func(t *fleetTurn, r *fleetRow) error {
		pin, err := t.releasePin(id, tenant)
		r.Keys, r.PinID, r.summary = pin.Keys, pin.ID, "unpinned "+plural.Count(pin.Chunks, "chunk")
		return err
	}, nil
}

// releasePin releases a pin on the MP servers. The result is zero if there is no such pin.
func (t *fleetTurn) releasePin(id string, tenant *string) (pinResponse, error) {
	query := url.Values{"event_id": {t.command.newOperationID()}}
	if tenant != nil {
		query.Set("cache_salt", *tenant)
	}
	pin, err := decodeResponse[pinResponse](t.send(restRequest{plane: replica.Servers, method: http.MethodDelete,
		path: "/cache/pins/" + url.PathEscape(id) + "?" + query.Encode()}))
	if asResponseError(err).code == "not_pinned" {
		return pinResponse{}, nil
	}
	if pin.Replayed { // The response no longer has the pin's size.
		t.wasInterrupted.Store(true)
	}
	return pin, err
}

// unpinAllOnServers is the serverPinChange that releases the pins of all prompts and tenants. It stops after as many as
// there were at first, because clients may keep making new ones.
func unpinAllOnServers(t *fleetTurn, r *fleetRow) error {
	released := 0
	for total := -1; released != total; {
		page, err := decodeResponse[pinList](t.get(replica.Servers, "/cache/pin-objects?consistency=linearizable"))
		if err != nil {
			return err
		}
		if total < 0 || len(page.Pins) == 0 {
			total = released + page.Total
		}
		for _, listed := range page.Pins[:min(len(page.Pins), total-released)] {
			pin, err := t.releasePin(listed.ID, &listed.Salt)
			if err != nil {
				return err
			}
			r.Keys += pin.Keys
			released++
		}
	}
	r.summary = "released " + plural.Count(released, "pin")
	return nil
}
