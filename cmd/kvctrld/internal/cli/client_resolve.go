package cli

import (
	"cmp"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/api"
	"github.com/kvctrl/kvctrl/httpapi"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/registry"
)

// This file resolves the instance names in command arguments. A name can refer to an in-process engine, one of its
// workers or storage backends, or an MP server.

// defaultLocation is the storage backend for an argument that names only an instance.
const defaultLocation = "LocalCPUBackend"

// parseTarget splits an argument of the form INSTANCE[/LOCATION], and connects to the cluster. An instance ID can
// itself contain slashes, as model names do. Unless the argument ends with one of LMCache's locations, parseTarget
// therefore asks the cluster whether the whole argument is an instance ID.
func (c *clientCommand) parseTarget(arg string) (instance, location string, err error) {
	i := strings.LastIndexByte(arg, '/')
	if i < 0 {
		return arg, defaultLocation, c.connect()
	}
	instance = arg[:i]
	location = arg[i+1:]
	if endsWithLocation(arg) {
		return instance, location, c.connect()
	}
	_, err = c.get(replica.Engines, "/controller/workers?instance_id="+url.QueryEscape(arg))
	if asResponseError(err).status == http.StatusNotFound {
		return instance, location, nil
	}
	return arg, defaultLocation, err
}

// endsWithLocation reports whether arg ends with a slash and one of LMCache's storage backends, such as
// "/LocalDiskBackend". Such an argument always refers to an in-process engine.
func endsWithLocation(arg string) bool {
	i := strings.LastIndexByte(arg, '/')
	if i < 0 {
		return false
	}
	location := arg[i+1:]
	return strings.HasSuffix(location, "Backend") || oneOf(location, "local_cpu", "local_disk", "remote", "p2p")
}

// instanceKind is the kind of fleet member that a name refers to. The values appear in messages.
type instanceKind string

const (
	kindEngine   instanceKind = "engine"
	kindWorker   instanceKind = "worker"
	kindMPServer instanceKind = "MP server"
)

// maxHeartbeatAgeSeconds is the age of its last heartbeat at which an MP server no longer counts as alive.
const maxHeartbeatAgeSeconds = 20

// resolvedInstance is the engine, worker or MP server that a name on the command line refers to.
type resolvedInstance struct {
	kind     instanceKind   // kindMPServer if the name is unknown
	plane    replica.Plane  // the plane that receives requests about the instance
	idFields map[string]any // the request fields that identify the instance: instance_id, and worker_id for a worker
	alive    bool           // true if the instance, or any worker of an engine, is sending heartbeats

	isKnownServer bool // true if the coordinator has an MP server with this name
}

// unknownInstance returns the resolvedInstance for a name that is not known to belong to any instance.
func unknownInstance(name string, plane replica.Plane) resolvedInstance {
	return resolvedInstance{kind: kindMPServer, plane: plane, idFields: map[string]any{"instance_id": name}}
}

// resolveInstance asks the cluster which engine, worker ("ENGINE/RANK") or MP server has the given name. If both planes
// know the name, the plane of the port in --addr wins. An unknown name is not an error, so that the command's own
// request reports it.
func (c *clientCommand) resolveInstance(name string) (resolvedInstance, error) {
	if err := c.connect(); err != nil {
		return resolvedInstance{}, err
	}
	preferred := c.preferredReplica()
	if preferred.Plane == replica.Servers {
		server, err := c.resolveMPServer(name)
		if server.isKnownServer || err != nil {
			return server, err
		}
	}
	if !preferred.reportsPlane() || preferred.Ports.Engines > 0 {
		fleet, err := decodeResponse[httpapi.Instances](c.get(replica.Engines, "/instances"))
		if err != nil {
			return unknownInstance(name, replica.Servers), err
		}
		if instance, found := findEngineOrWorker(fleet, name); found {
			return instance, nil
		}
		if preferred.reportsPlane() && preferred.Ports.Servers == 0 {
			return unknownInstance(name, replica.Engines), nil
		}
	}
	return c.resolveMPServer(name)
}

// findEngineOrWorker searches the in-process engines for an instance ID, or for a worker named "ENGINE/RANK". An
// instance ID can itself end with a slash and a number, and takes precedence over a worker.
func findEngineOrWorker(fleet httpapi.Instances, name string) (match resolvedInstance, found bool) {
	for _, engine := range fleet.Instances {
		anyWorkerAlive := false
		for _, worker := range engine.Workers {
			alive := worker.Liveness == registry.Alive
			anyWorkerAlive = anyWorkerAlive || alive
			if fmt.Sprintf("%s/%d", engine.Instance, worker.Worker) == name {
				idFields := map[string]any{"instance_id": engine.Instance, "worker_id": worker.Worker}
				match = resolvedInstance{kind: kindWorker, plane: replica.Engines, idFields: idFields, alive: alive}
				found = true
			}
		}
		if engine.Instance == name {
			return resolvedInstance{
				kind:     kindEngine,
				plane:    replica.Engines,
				idFields: map[string]any{"instance_id": name},
				alive:    anyWorkerAlive,
			}, true
		}
	}
	return match, found
}

// resolveMPServer asks the coordinator whether it has an MP server with the given name, and whether that server is
// alive. Only the leader knows the heartbeat ages. If they are unavailable, a registered server counts as alive.
func (c *clientCommand) resolveMPServer(name string) (resolvedInstance, error) {
	status, err := decodeResponse[coordinatorStatus](c.get(replica.Servers, "/status"))
	heartbeatAges := status.Registry.SecondsSinceHeartbeat
	ageSeconds, known := heartbeatAges[name]
	if len(heartbeatAges) < status.Registry.RegisteredServers {
		var fleet serverList
		fleet, err = decodeResponse[serverList](c.get(replica.Servers, "/instances"))
		known = slices.ContainsFunc(fleet.Instances, func(server api.Instance) bool { return server.ID == name })
	}
	server := unknownInstance(name, replica.Servers)
	server.isKnownServer = known
	server.alive = known && ageSeconds < maxHeartbeatAgeSeconds
	return server, err
}

// explainWrongPlane replaces a 404 from the queried plane with a clearer error if instanceID belongs to the other
// plane. It returns any other err, including nil, unchanged.
func (c *clientCommand) explainWrongPlane(err error, queried replica.Plane, instanceID any) error {
	name, _ := instanceID.(string) // Callers pass the field of a request body, which may be absent.
	respErr := asResponseError(err)
	if name == "" || respErr.status != http.StatusNotFound || respErr.code == "no_location" {
		return err
	}
	return cmp.Or(c.wrongPlaneError(queried, name), err)
}

// wrongPlaneError returns an error if the named instance belongs to the other plane than the queried one, and
// otherwise nil.
func (c *clientCommand) wrongPlaneError(queried replica.Plane, name string) error {
	instance, _ := c.resolveInstance(name)
	switch {
	case instance.isKnownServer && queried == replica.Engines && oneOf(c.Name(), "pin", "pins", "unpin"):
		return fmt.Errorf("%q is an MP server, and pins apply to all MP servers: write '*' instead", name)
	case instance.isKnownServer && queried == replica.Engines:
		return fmt.Errorf("%q is an MP server, but %s applies only to in-process engines", name, c.Name())
	case instance.kind == kindEngine && queried == replica.Servers:
		err := fmt.Errorf("%q is an engine, but %s applies only to MP servers", name, c.Name())
		if alternative, ok := engineAlternatives[c.Name()]; ok {
			err = fmt.Errorf("%w; %s", err, alternative)
		}
		return err
	}
	return nil
}

// explainMPOnlyFlag replaces a 404 with a clearer error if name is an in-process engine, although the given flag
// applies only to MP servers. It returns any other err, including nil, unchanged.
func (c *clientCommand) explainMPOnlyFlag(err error, flag, name string) error {
	if name != "" && asResponseError(err).status == http.StatusNotFound {
		if instance, _ := c.resolveInstance(name); instance.kind == kindEngine {
			return fmt.Errorf("%q is an engine, but %s applies only to MP servers", name, flag)
		}
	}
	return err
}
