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
	Warnings    []string `json:"warnings,omitempty"`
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
	selected, location, err := op.selectEngines(c, args[0])
	if err != nil {
		return err
	}
	if selected != nil {
		args = []string{selected.pattern + "/" + defaultLocation} // Each row replaces both parts.
	}
	body, err := op.buildRequest(c, args)
	if err != nil {
		return err
	}
	warnIgnored(c.Command, "it applies only to MP servers", "ranks")
	pastTense := op.pastTense
	if body["should_copy"] == true {
		pastTense = "copied"
	}
	operationID := cmp.Or(op.operationID, c.newOperationID())
	body["event_id"] = operationID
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
	if selected != nil {
		delete(body, "location")
		return c.changePinsOnFleet(selected, location, path, body, pastTense)
	}

	response, err := c.mutate(replica.Engines, http.MethodPost, path, body)
	err = c.explainWrongPlane(err, replica.Engines, body["instance_id"])
	result, err := decodeResponse[engineResult](response, err)
	defer c.printOperationWarnings(operationID, result.Warnings, err) // after the result
	keepsOnlyPinned := strings.Contains(strings.Join(result.Warnings, "\n"), "because another pin covers them")
	if c.Name() == "move" && result.Remaining > 0 && !keepsOnlyPinned {
		pastTense = "copied"
	}
	if err == nil && op.wait && result.Tokens == 0 && tokens != nil {
		if c.Name() == "unpin" { // The response's warning has the reason.
			return fmt.Errorf("%s 0 tokens (operation %s)", pastTense, result.OperationID)
		}
		return fmt.Errorf("%s 0 tokens (operation %s): %s",
			pastTense, result.OperationID, c.explainNoEffect(tokens, body))
	}
	return printResponse(c, response, err, func(w io.Writer, _ any) {
		if op.wait {
			rowf(w, "%s %d tokens (operation %s)", pastTense, result.Tokens, result.OperationID)
		} else {
			rowf(w, "operation %s is in progress; kvctrld events shows its outcome", result.OperationID)
		}
	})
}

// selectEngines is like selectFleet, for an argument of the form PATTERN[/LOCATION]. Only pin and unpin take one.
func (op *engineOperation) selectEngines(c *clientCommand, arg string) (_ *selection, location string, _ error) {
	if !oneOf(c.Name(), "pin", "unpin") {
		return nil, "", nil
	}
	pattern, location := splitPattern(arg)
	selected, err := c.selectFleet(pattern)
	if selected != nil && (op.operationID != "" || !op.wait) {
		err = usageErrorf("--event-id and --wait=false apply to one engine, but %q is a pattern", pattern)
	}
	return selected, location, err
}

// allowForWorkers extends the default --timeout to three worker deadlines, because an operation may wait for admission,
// and then behind an earlier one.
func (c *clientCommand) allowForWorkers(deadline time.Duration) {
	if !c.Flags().Changed("timeout") {
		c.client.idleTimeout = max(c.timeout, 3*deadline+c.timeout/2)
	}
}

// explainNoEffect returns the most likely reason why an operation affected none of a prompt's tokens. It requests a
// diagnosis for the source instance in the operation's request body.
func (c *clientCommand) explainNoEffect(tokens []int64, body map[string]any) string {
	instance, _ := body["instance_id"].(string)
	if from, ok := body["old_position"].([]string); ok {
		instance = from[0]
	}
	diagnosis, err := decodeResponse[httpapi.Diagnosis](c.queryEngines("/diagnose", tokens, instance))
	if err != nil || len(diagnosis.Reasons) == 0 {
		return "the instance has no chunk of the prompt; run kvctrld diagnose with the same prompt for the cause"
	}
	hit := slices.IndexFunc(diagnosis.Reasons, func(r problem.Reason) bool { return r.Code == "hit" })
	switch reason := diagnosis.Reasons[max(hit, 0)]; {
	case reason.Code == "hit":
		return reason.Detail + ". Name that backend as INSTANCE/LOCATION, or see the engine's log."
	case strings.HasPrefix(reason.Advice, "No action needed"): // That advice is meant for a lookup.
		return reason.Detail
	default:
		return reason.Detail + ". " + reason.Advice
	}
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
