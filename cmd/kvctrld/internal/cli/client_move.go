package cli

import (
	"cmp"
	"fmt"
	"io"
	"math"
	"net/http"
	"net/url"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// This file has the move command, for both planes.

// newMove returns the move command. The source argument selects the plane: an in-process engine or an MP server.
func newMove() *clientCommand {
	var keepSource bool
	buildEngineRequest := func(c *clientCommand, args []string) (map[string]any, error) {
		source, sourceLocation, err := c.parseTarget(args[0])
		if err != nil {
			return nil, err
		}
		target, targetLocation, err := c.parseTarget(args[1])
		return map[string]any{
			"old_position": []string{source, sourceLocation},
			"new_position": []string{target, targetLocation},
			"should_copy":  keepSource,
		}, err
	}
	c := newEngineOperation("move FROM[/LOCATION] TO[/LOCATION] "+promptUsage,
		"move or copy a prompt's chunks between instances", "moved", buildEngineRequest)
	c.Long = "Move a prompt's chunks from one engine to another, or from one MP server's L1 to another's.\n\n" +
		"Without the plugin kvctrl-lmcache, a move can make a busy source engine give wrong answers, so use --copy " +
		"there. Even a copy then takes memory on both engines until they restart.\n\n" +
		"Engines need P2P, and the destination needs a CPU cache. The source deletes the chunks after the " +
		"destination has reported them, including a prefix that other prompts share. To empty an engine, copy its " +
		"prompts, check the copies, and then clear it.\n\n" +
		"MP servers need P2P or shared L2 storage. The source deletes only chunks that have a confirmed copy on " +
		"the target, including chunks that the prompt shares with other prompts. With --copy, the source " +
		"deletes nothing."
	c.Flags().BoolVar(&keepSource, "copy", false, "keep the chunks at the source")
	c.Flags().Lookup("deadline").Usage += "; on MP servers, the time limit for the whole move (default 10m)"
	c.addModelFlags()
	moveBetweenEngines := c.RunE
	c.RunE = func(cmd *cobra.Command, args []string) error {
		if endsWithLocation(args[0]) {
			return moveBetweenEngines(cmd, args)
		}
		source, err := c.resolveInstance(args[0])
		if err != nil {
			return err
		}
		// On a replica without a controller, the coordinator also gets unknown names, and reports them.
		preferred := c.preferredReplica()
		coordinatorOnly := preferred.reportsPlane() && preferred.Ports.Engines == 0
		if source.isKnownServer || coordinatorOnly {
			err = c.moveBetweenServers(args[0], args[1], keepSource)
		} else {
			err = moveBetweenEngines(cmd, args)
		}
		if asResponseError(err).status == http.StatusNotFound {
			target, resolveErr := c.resolveInstance(args[1])
			isServerToEngine := source.isKnownServer && target.kind == kindEngine
			isEngineToServer := source.kind == kindEngine && target.isKnownServer
			crossesPlanes := isServerToEngine || isEngineToServer
			if resolveErr == nil && crossesPlanes {
				return fmt.Errorf("%q is an %s and %q is an %s: source and destination must both be engines or both "+
					"be MP servers", args[0], source.kind, args[1], target.kind)
			}
		}
		return err
	}
	return c
}

// moveStatus is the response of POST /cache/moves and GET /cache/moves/{id}.
type moveStatus struct {
	ID     string `json:"move_id"`
	Status string // such as "pending", "failed", or "noop" for a prompt without a full chunk
	Error  string // cause of the status "failed"

	Requested   int // chunks of the prompt
	Loaded      int // keys that the target loaded
	Deleted     int // keys that the source deleted
	Skipped     int // keys that the source kept
	Unconfirmed int // keys whose copies on the target may be temporary

	Warnings []string
}

// moveBetweenServers moves the prompt's chunks from the L1 of one MP server to another, and prints the result. With
// keepSource, the source deletes nothing.
func (c *clientCommand) moveBetweenServers(source, target string, keepSource bool) error {
	wait, _ := c.Flags().GetBool("wait")
	operationID, _ := c.Flags().GetString("event-id")
	operationID = cmp.Or(operationID, c.newOperationID())
	deadline, _ := c.Flags().GetDuration("deadline")
	body, err := c.promptRequest(everyVariant, map[string]any{
		"source_instance_id": source,
		"target_instance_id": target,
		"keep_source":        keepSource,
		"event_id":           operationID,
	})
	if err != nil {
		return err
	}
	if deadline > 0 {
		body["timeout_seconds"] = int64(math.Ceil(deadline.Seconds()))
	}

	response, err := c.mutate(replica.Servers, http.MethodPost, "/cache/moves", body)
	status, err := decodeResponse[moveStatus](response, err)
	defer c.printOperationWarnings(operationID, status.Warnings, err) // after the result
	if status.Status == "noop" {
		return errPromptTooShort
	}
	if wait && err == nil {
		response, err = c.awaitOperation("/cache/moves/" + url.PathEscape(status.ID))
		if err != nil {
			return unknownOutcomeError(status.ID, err)
		}
		status, err = decodeResponse[moveStatus](response, nil)
	}
	if err == nil && status.Status == "failed" {
		return fmt.Errorf("operation %q: %s", status.ID, status.Error)
	}
	return printResponse(c, response, err, func(w io.Writer, move moveStatus) {
		switch {
		case !wait:
			rowf(w, "move of %d chunks started (operation %s)", move.Requested, move.ID)
		case keepSource:
			rowf(w, "copied %d chunks: %s has them in L1", move.Requested, target)
			if move.Unconfirmed > 0 {
				rowf(w, "%d keys that %s already had may be temporary copies", move.Unconfirmed, target)
			}
		default:
			rowf(w, "moved %d chunks: %s has them in L1, and %s deleted %d keys",
				move.Requested, target, source, move.Deleted)
			if move.Skipped > 0 {
				rowf(w, "%s kept %d keys: they are locked by a read, or their copies on %s may be temporary",
					source, move.Skipped, target)
			}
		}
	})
}
