package cli

import (
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"

	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// This file has the forget command.

// newForget returns the forget command, which removes a stopped engine, worker or MP server from the index.
func newForget() *clientCommand {
	var includeStorage bool
	send := func(c *clientCommand, args []string) ([]byte, error) { return c.forget(args[0], includeStorage) }
	c := newRequestCommand("forget INSTANCE[/WORKER]",
		"remove a permanently stopped engine, worker or MP server from the index", send, printForgotten)
	c.Long = "Removes an engine, one worker of an engine, or an MP server from the index, together with its " +
		"in-memory chunks. No cached data is deleted. An instance that is still running registers again with its " +
		"next heartbeat or cache event. An engine that has already expired is no longer reported by kvctrld status."
	c.Flags().BoolVar(&includeStorage, "storage", false,
		"also remove the chunks on the MP server's local disks from the index; use this flag if the server's machine "+
			"is permanently gone")
	return c.withYesFlag()
}

// forget removes the named instance or worker from the index, and returns the response body. It asks for confirmation
// if the instance is alive. includeStorage also removes the chunks on an MP server's local disks.
func (c *clientCommand) forget(name string, includeStorage bool) ([]byte, error) {
	instance, err := c.resolveInstance(name)
	if err == nil && includeStorage && instance.plane != replica.Servers {
		// --storage applies only to MP servers, even if an engine has the same name.
		instance, err = c.resolveMPServer(name)
	}
	if err != nil {
		return nil, err
	}
	if instance.alive {
		err := c.confirm("%s %s is alive: lookups will miss its chunks until it registers again", instance.kind, name)
		if err != nil {
			return nil, err
		}
	}
	body := instance.idFields
	if includeStorage {
		body["storage"] = true
	}
	response, err := c.mutate(instance.plane, http.MethodPost, "/admin/forget", body)
	if includeStorage {
		return response, c.explainMPOnlyFlag(err, "--storage", name)
	}
	if isUnknownMember(err) && instance.kind == kindMPServer && c.preferredReplica().Ports.Engines > 0 {
		response, err = c.forgetExpired(name, instance.plane, err)
	}
	if isUnknownMember(err) {
		return nil, unknownNameError{
			fmt.Errorf("no instance is named %q; kvctrld instances lists them", name)}
	}
	return response, err
}

// forgetExpired tries an unknown name as that of an expired engine or worker, which no list shows. err is the response
// of the plane that has been tried.
func (c *clientCommand) forgetExpired(name string, tried replica.Plane, err error) (response []byte, _ error) {
	if tried != replica.Engines {
		response, err = c.mutate(replica.Engines, http.MethodPost, "/admin/forget", map[string]any{"instance_id": name})
	}
	i := strings.LastIndexByte(name, '/')
	rank, parseErr := strconv.ParseInt(name[i+1:], 10, 64)
	if !isUnknownMember(err) || i <= 0 || parseErr != nil {
		return response, err
	}
	worker := map[string]any{"instance_id": name[:i], "worker_id": rank}
	return c.mutate(replica.Engines, http.MethodPost, "/admin/forget", worker)
}

func isUnknownMember(err error) bool {
	return oneOf(asResponseError(err).code, "unknown_instance", "unknown_worker", "unknown_server")
}

// forgetResponse is the response of POST /admin/forget.
type forgetResponse struct {
	Instance string  `json:"instance_id"`
	Workers  []int64 // IDs of the removed workers; empty for an MP server
}

// printForgotten prints one line with the instance and the workers that were removed from the index.
func printForgotten(w io.Writer, removed forgetResponse) {
	var message strings.Builder
	fmt.Fprintf(&message, "removed instance %q", removed.Instance)
	separator := ": worker "
	for _, worker := range removed.Workers {
		fmt.Fprintf(&message, "%s%d", separator, worker)
		separator = ", "
	}
	row(w, message.String())
}
