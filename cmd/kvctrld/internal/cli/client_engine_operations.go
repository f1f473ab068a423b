package cli

import (
	"cmp"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/httpapi"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/encoding/plural"
	"github.com/kvctrl/kvctrl/internal/health/problem"
)

// This file has the operations that the workers of an in-process engine execute: compress and decompress, and the
// shared implementation that clear, pin, unpin and move use too.

// requestBuilder converts a command's arguments to the JSON body of its request.
type requestBuilder func(c *clientCommand, args []string) (body map[string]any, err error)

// engineOperation is the state of a command that runs an operation on the workers of an in-process engine.
type engineOperation struct {
	buildRequest requestBuilder // returns the fields that identify the instance and the location; calls connect
	pastTense    string         // verb for the result message, such as "cleared"

	operationID    string        // --event-id; generated if empty
	wait           bool          // --wait: respond only after the workers have finished
	workerDeadline time.Duration // --deadline; 0 for the server's default
}

// engineResult is the response to an operation on an in-process engine.
type engineResult struct {
	OperationID string   `json:"event_id"`
	Tokens      int64    `json:"num_tokens"`
	Remaining   int64    `json:"remaining_chunks,omitempty"`
	Missing     int64    `json:"missing_chunks,omitempty"`
	Warnings    []string `json:"warnings,omitempty"`
}

// describeKept returns a clause about the chunks that a delete has left, or "".
func (r engineResult) describeKept() string {
	if r.Remaining == 0 {
		return ""
	}
	return ", and kept " + plural.Count(r.Remaining, "pinned or busy chunk")
}

// newEngineOperation returns a command that posts an operation to the controller route with the command's name, such as
// /clear. Every request carries an operation ID as its idempotency key, so it can fail over after a lost response. If
// the usage line ends with promptUsage, the command requires a prompt.
func newEngineOperation(use, short, pastTense string, buildRequest requestBuilder) *clientCommand {
	op := &engineOperation{buildRequest: buildRequest, pastTense: pastTense}
	c := newClientCommand(use, short, op.run)
	flags := c.Flags()
	flags.StringVar(&op.operationID, "event-id", "",
		"ID and idempotency key of the operation; a request that reuses an ID returns the original outcome and does "+
			"not run the operation again (default: generated)")
	flags.BoolVar(&op.wait, "wait", true,
		"wait for the operation to finish; with --wait=false, check its outcome with kvctrld events")
	flags.DurationVar(&op.workerDeadline, "deadline", 0,
		"timeout for each worker's response (default: the --worker-deadline of kvctrld serve)")
	if strings.HasSuffix(use, promptUsage) {
		c.addPromptFlags()
	}
	return c
}

// run sends the operation and prints its result. An operation on a prompt fails if it affects no tokens.
func (op *engineOperation) run(c *clientCommand, args []string) error {
	body, err := op.buildRequest(c, args)
	if err != nil {
		return err
	}
	warnIgnored(c.Command, "it applies only to MP servers", "ranks")
	pastTense := op.pastTense
	if body["should_copy"] == true {
		pastTense = "copied"
	}
	var tokens []int64
	if c.hasPrompt() {
		tokens, err = c.readPrompt()
		if err != nil {
			return err
		}
		if err := c.checkModelForEngines(); err != nil {
			return err
		}
		body["tokens"] = tokens
		c.addScope(body)
	}
	c.allowForWorkers(cmp.Or(op.workerDeadline, executor.DefaultDeadline))
	query := url.Values{}
	if op.workerDeadline != 0 {
		query.Set("timeout", op.workerDeadline.String())
	}
	if !op.wait {
		query.Set("wait", "false")
	}
	path := "/" + c.Name() + "?" + query.Encode()

	var posted repeatedPost
	if oneOf(c.Name(), "pin", "unpin") && op.operationID == "" {
		posted = postRepeatable(c.send, replica.Engines, path, body, c.newOperationID)
	} else {
		posted.operationID = cmp.Or(op.operationID, c.newOperationID())
		body["event_id"] = posted.operationID
		posted.response, posted.err = c.mutate(replica.Engines, http.MethodPost, path, body)
	}
	response := posted.response
	result, err := decodeResponse[engineResult](response,
		c.explainWrongPlane(posted.err, replica.Engines, body["instance_id"]))
	mayBeUnpinned := c.Name() == "unpin" && posted.wasInterrupted && result.Tokens == 0
	if err == nil && mayBeUnpinned {
		result.Warnings = []string{"unpinned nothing" + unlessInterrupted}
	}
	if result.Tokens > 0 && result.Missing > 0 {
		result.Warnings = append(result.Warnings, fmt.Sprintf("pinned only %d of %d tokens: %s",
			result.Tokens, len(tokens), c.explainShortfall(sourceOf(body), result.Tokens)))
	}
	defer c.printOperationWarnings(posted.operationID, result.Warnings, err) // after the result
	keepsOnlyPinned := strings.Contains(strings.Join(result.Warnings, "\n"), "because another pin covers them")
	if c.Name() == "move" && result.Remaining > 0 && !keepsOnlyPinned {
		pastTense = "copied"
	}
	if err == nil && op.wait && result.Tokens == 0 && tokens != nil && !mayBeUnpinned {
		if c.Name() == "unpin" { // The response's warning has the reason.
			return fmt.Errorf("%s 0 tokens (operation %s)", pastTense, result.OperationID)
		}
		return fmt.Errorf("%s 0 tokens (operation %s): %s",
			pastTense, result.OperationID, c.explainShortfall(sourceOf(body), 0))
	}
	return printResponse(c, response, err, func(w io.Writer, _ any) {
		if op.wait {
			rowf(w, "%s %d tokens (operation %s)", pastTense, result.Tokens, result.OperationID)
		} else {
			rowf(w, "operation %s is in progress; kvctrld events shows its outcome", result.OperationID)
		}
	})
}

// allowForWorkers extends the default --timeout to three worker deadlines, because an operation may wait for admission,
// and then behind an earlier one.
func (c *clientCommand) allowForWorkers(deadline time.Duration) {
	if !c.Flags().Changed("timeout") {
		c.client.idleTimeout = max(c.timeout, 3*deadline+c.timeout/2)
	}
}

// sourceOf returns the instance that the body of an operation acts on.
func sourceOf(body map[string]any) string {
	if from, ok := body["old_position"].([]string); ok {
		return from[0]
	}
	instance, _ := body["instance_id"].(string)
	return instance
}

// explainShortfall asks the cluster for the most likely reason why an operation on an engine has affected only the
// first tokens of the prompt, or none.
func (c *clientCommand) explainShortfall(instance string, affectedTokens int64) string {
	diagnosis, err := decodeResponse[httpapi.Diagnosis](c.queryEngines("/diagnose", c.prompt.Tokens, instance))
	switch {
	case (err != nil || len(diagnosis.Reasons) == 0) && affectedTokens > 0:
		return "run kvctrld diagnose with the same prompt for the cause"
	case err != nil || len(diagnosis.Reasons) == 0:
		return "the instance has no chunk of the prompt; run kvctrld diagnose with the same prompt for the cause"
	}
	reason := diagnosis.Reasons[0]
	hit := slices.IndexFunc(diagnosis.Reasons, func(r problem.Reason) bool { return r.Code == "hit" })
	switch {
	case affectedTokens > 0 && hit > 0:
		return reason.Detail + ". Send the engine a request with the prompt first."
	case affectedTokens > 0 && hit == 0:
		return reason.Detail
	case hit >= 0 && c.Name() == "delete":
		return diagnosis.Reasons[hit].Detail + ". Check --tier, or see the engine's log."
	case hit >= 0:
		return diagnosis.Reasons[hit].Detail + ". Name that backend as INSTANCE/LOCATION, or see the engine's log."
	case strings.HasPrefix(reason.Advice, "No action needed"): // That advice is meant for a lookup.
		return reason.Detail
	}
	return reason.Detail + ". " + reason.Advice
}

// locationRequest is the requestBuilder for a command whose only argument is INSTANCE[/LOCATION].
func (c *clientCommand) locationRequest(args []string) (map[string]any, error) {
	instance, location, err := c.parseTarget(args[0])
	return map[string]any{"instance_id": instance, "location": location}, err
}

var compressHelp = map[string]string{
	"compress": "Compress shrinks a prompt's chunks on an in-process engine with CacheGen, which is lossy: once " +
		"decompressed, the prompt can get different answers.\n\n" +
		"Without the plugin kvctrl-lmcache, compression destroys the values of an FP8 cache, and a request for a " +
		"compressed prompt crashes the engine. With it, FP8 is refused, and such a request is a cache miss.",
	"decompress": "Decompress makes a compressed prompt usable again. Compression is lossy, so the prompt can get " +
		"different answers than before.\n\n" +
		"Without the plugin kvctrl-lmcache, the decompressed chunks take memory until the engine restarts.",
}

// newCompress returns the command with the given name, which is "compress" or "decompress".
func newCompress(name string) *clientCommand {
	var method string
	buildRequest := func(c *clientCommand, args []string) (map[string]any, error) {
		body, err := c.locationRequest(args)
		body["method"] = method
		return body, err
	}
	c := newEngineOperation(name+" INSTANCE[/LOCATION] "+promptUsage,
		name+" a prompt's chunks on an in-process engine", name+"ed", buildRequest)
	c.Long = compressHelp[name]
	c.addModelFlag()
	c.addScopeFlags()
	c.Flags().StringVar(&method, "method", "cachegen", "compression method")
	return c
}
