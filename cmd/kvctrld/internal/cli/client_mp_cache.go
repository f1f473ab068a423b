package cli

import (
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"strings"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/encoding/plural"
)

// This file has the commands delete and prefetch, and builds the requests that identify a prompt on MP servers.

// errPromptTooShort is the error of a command whose prompt does not fill a single chunk.
var errPromptTooShort = errors.New(
	"nothing was done: the prompt is shorter than a chunk (kvctrld chunk-size shows the size)")

// withPromptSelection adds the flags for a prompt and those that select a model, and returns the command.
func (c *clientCommand) withPromptSelection() *clientCommand {
	c.addModelFlags()
	c.addPromptFlags()
	return c
}

// promptRequest returns a coordinator request body with the prompt's token IDs, the single model that the flags select,
// and extraFields.
func (c *clientCommand) promptRequest(rule variantRule, extraFields map[string]any) (map[string]any, error) {
	tokens, err := c.readPrompt()
	if err != nil {
		return nil, err
	}
	model, err := c.selectOneModel(rule)
	body := model.requestBody(tokens)
	maps.Copy(body, extraFields)
	return body, err
}

// mutatePromptChunks posts an operation on the prompt's chunks, and returns the response body. extraFields must name
// the MP server in "instance_id". The error is errPromptTooShort if the prompt has no chunk.
func (c *clientCommand) mutatePromptChunks(path string, extraFields map[string]any) ([]byte, error) {
	body, err := c.promptRequest(exactVariant, extraFields)
	if err != nil {
		return nil, err
	}
	var posted repeatedPost
	if c.Name() == "delete" {
		posted = postRepeatable(c.send, replica.Servers, path, body, c.newOperationID)
	} else {
		posted.operationID = c.newOperationID()
		body["event_id"] = posted.operationID
		posted.response, posted.err = c.mutate(replica.Servers, http.MethodPost, path, body)
	}
	response := posted.response
	err = c.explainWrongPlane(posted.err, replica.Servers, body["instance_id"])
	// A delete reports the number of chunks in "requested", and a prefetch in "chunks".
	result, err := decodeResponse[struct {
		Requested, Chunks int
		Warnings          []string
	}](response, err)
	c.printOperationWarnings(posted.operationID, result.Warnings, err)
	if err == nil && result.Requested+result.Chunks == 0 {
		err = errPromptTooShort
	}
	return response, err
}

// newDelete returns the delete command, which deletes a prompt's chunks on in-process engines or MP servers.
func newDelete() *clientCommand {
	var tier string
	var force bool
	c := newClientCommand("delete INSTANCE "+promptUsage, "delete a prompt's chunks from all tiers of instances",
		func(c *clientCommand, args []string) error {
			if _, err := c.readPrompt(); err != nil {
				return err
			}
			selected, err := c.selectFleet(args[0])
			if err != nil {
				return err
			}
			if selected != nil {
				return c.deleteOnFleet(selected, tier, force)
			}
			isEngine, err := c.isEngine(args[0])
			switch {
			case err != nil:
				return err
			case !isEngine:
				return c.deleteOnServer(args[0], tier, force)
			case force || c.Flags().Changed("ranks"):
				return usageErrorf("%q is an engine, but --force and --ranks apply only to MP servers", args[0])
			}
			locations, err := locationsOfTier(tier)
			if err != nil {
				return err
			}
			return c.deleteOnEngine(args[0], locations)
		})
	c.Long = "Delete removes a prompt's chunks from an instance, including a prefix that other prompts share. " +
		"Pinned chunks stay.\n\n" +
		"INSTANCE may be a pattern with the wildcards * and ?. Delete then prints a row for each instance and " +
		"location. It fails if any of them keeps the whole prompt, and warns if it has deleted nothing.\n\n" +
		"For an in-process engine, it runs kvctrld clear with the prompt on the engine's disk and CPU cache, which " +
		"needs the plugin kvctrl-lmcache. The prompt stays in vLLM's own cache and in remote stores."
	c.Flags().StringVar(&tier, "tier", "all",
		"cache tier to delete from: l1 (memory), l2 (disk, or an MP server's remote storage) or all")
	c.Flags().BoolVar(&force, "force", false,
		"also delete pinned and locked keys, and remove their pins; applies only to MP servers")
	return c.withPromptSelection()
}

// deleteOnServer deletes the prompt's chunks on an MP server, and prints the result.
func (c *clientCommand) deleteOnServer(serverID, tier string, force bool) error {
	response, err := c.mutatePromptChunks("/cache/delete",
		map[string]any{"instance_id": serverID, "tier": strings.ToLower(tier), "force": force})
	return printResponse(c, response, err, func(w io.Writer, result serverDeletion) { row(w, result) })
}

// serverDeletion is the response of POST /cache/delete.
type serverDeletion struct {
	Requested, Affected, Skipped int
	Warnings                     []string
}

func (d serverDeletion) String() string {
	text := fmt.Sprintf("deleted %s of the prompt's %s",
		plural.Count(d.Affected, "key"), plural.Count(d.Requested, "chunk"))
	if d.Skipped > 0 {
		text += fmt.Sprintf("; skipped %d pinned or locked keys (--force deletes those too)", d.Skipped)
	}
	return text
}

// prefetchStatus is the response of POST /cache/prefetches, which sets ID and Chunks, or of the status route of a
// prefetch, which sets the other fields.
type prefetchStatus struct {
	ID        string `json:"request_id"`
	Chunks    int    // chunks of the prompt
	Status    string // "pending" until the prefetch has finished
	FoundKeys int    `json:"found_keys"` // keys of the prompt that are in L1
	TotalKeys int    `json:"total_keys"` // all keys of the prompt
}

// newPrefetch returns the prefetch command, which makes one MP server load a prompt into L1.
func newPrefetch() *clientCommand {
	var wait bool
	c := newRequestCommand("prefetch INSTANCE "+promptUsage, "load a prompt's chunks into an MP server's memory (L1)",
		func(c *clientCommand, args []string) ([]byte, error) { return c.prefetch(args[0], wait) },
		func(w io.Writer, status prefetchStatus) {
			if status.TotalKeys == 0 && status.Status == "" {
				rowf(w, "started the prefetch of %d chunks", status.Chunks)
				return
			}
			rowf(w, "%d of the prompt's %d keys are in L1", status.FoundKeys, status.TotalKeys)
		})
	c.Flags().BoolVar(&wait, "wait", true, "wait until the chunks are loaded")
	return c.withPromptSelection()
}

// prefetch starts a prefetch of the prompt on an MP server, and returns the last response body. With wait, it polls
// until the prefetch has finished, and fails if nothing was loaded.
func (c *clientCommand) prefetch(serverID string, wait bool) ([]byte, error) {
	response, err := c.mutatePromptChunks("/cache/prefetches", map[string]any{"instance_id": serverID})
	started, err := decodeResponse[prefetchStatus](response, err)
	if err != nil || !wait || started.ID == "" {
		return response, err
	}
	response, err = c.awaitOperation("/cache/prefetches/" + url.PathEscape(serverID) + "/" + url.PathEscape(started.ID))
	finished, err := decodeResponse[prefetchStatus](response, err)
	if err == nil && finished.FoundKeys == 0 && finished.TotalKeys > 0 {
		err = fmt.Errorf("nothing was loaded: %s found none of the prompt's %d keys, or has no free memory "+
			"for them (kvctrld lookup shows where the prompt is cached)", serverID, finished.TotalKeys)
	}
	return response, err
}
