package httpapi

import (
	_ "embed"
	"errors"
	"maps"
	"math"
	"net/http"
	"regexp"
	"slices"

	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi/access"
	"github.com/kvctrl/kvctrl/httpapi/query"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/prompt"
	"github.com/kvctrl/kvctrl/registry"
)

// routeTable lists all endpoints. Any other path is 404.
func (s *Server) routeTable() []replica.Route {
	read := []int{400, 413, 422, 503}
	return slices.Concat(s.CommonRoutes(), s.EventRoutes(), s.opts.Query.Routes(s.Server), []replica.Route{
		{Method: "POST", Path: "/lookup", Role: access.Read, Handle: s.lookup, Quick: s.quickLookup,
			Summary: "Find the instances that hold a prefix of a prompt, best match first",
			Body:    bodyLookup, Params: replica.ReadParams, Response: "Lookup", Errors: read},
		s.clearRoute(),
		s.commandRoute("/pin", registry.CommandPin, bodyPin, "Protect a prompt's chunks from eviction; without the "+
			"engine plugin, pins last until a restart, and can hang an engine by filling its cache"),
		s.commandRoute("/unpin", registry.CommandUnpin, bodyUnpin,
			"Release a prompt's pin, or all pins of an instance; needs the engine plugin"),
		{Method: "GET", Path: "/pins", Handle: s.pins,
			Summary:  "Ask an instance for its pins, oldest first; needs the engine plugin",
			Params:   append([]string{"instance_id:pins", "offset:pins", "limit:pins"}, replica.ReadParams...),
			Response: "EnginePins", Errors: []int{404, 409, 422, 502, 503, 504}},
		s.commandRoute("/compress", registry.CommandCompress, bodyCompress, "Compress a prompt's chunks in place; "+
			"this is lossy, and can change answers. Without the engine plugin, it destroys an FP8 cache, and loading "+
			"a compressed chunk crashes the engine"),
		s.commandRoute("/decompress", registry.CommandDecompress, bodyCompress, "Decompress a prompt's chunks in "+
			"place; compression is lossy, so they can give different answers than the originals"),
		s.commandRoute("/move", registry.CommandMove, bodyMove, "Move or copy a prompt's chunks to another instance; "+
			"without the engine plugin, a move can make a busy source give wrong answers, and both engines lose the "+
			"chunks' memory until they restart"),
		{Method: "POST", Path: "/health", Role: access.Read, Fields: s.health,
			Summary: "Run a health check on every worker of an instance",
			Body:    bodyHealth, Params: replica.ReadParams, Response: "Health",
			Errors: []int{400, 413, 422, 503, 504}},
		{Method: "POST", Path: "/check_finish", Role: access.Read, Fields: s.checkFinish,
			Summary: "Get the status of a command", Body: bodyCheckFinish, Params: replica.ReadParams,
			Response: "Finish", Errors: read},
		{Method: "POST", Path: "/query_instance", Role: access.Read, Fields: s.queryInstance,
			Summary: "Find the instance that has a worker at an IP address", Body: bodyQueryInstance,
			Params: replica.ReadParams, Response: "QueryInstance", Errors: []int{400, 404, 413, 422, 503}},
		{Method: "POST", Path: "/query_worker_info", Role: access.Read, Fields: s.queryWorkerInfo,
			Summary: "List the workers of one instance or of all instances",
			Body:    bodyQueryWorkerInfo, Params: replica.ReadParams, Response: "QueryWorkerInfo", Errors: read},

		{Method: "GET", Path: "/controller/workers", Handle: s.workers, Summary: "List workers with their key " +
			"counts, in order of registration; returns a single object if both instance_id and worker_id are set",
			Params:   append(slices.Clone(replica.ReadParams), "instance_id", "worker_id"),
			Response: "Workers", Errors: []int{404, 422, 503}},
		{Method: "GET", Path: "/controller/key-stats", Handle: s.keyStats,
			Summary: "Get key counts; a chunk counts once per worker and location",
			Params:  replica.ReadParams, Response: "KeyStats", Errors: []int{422, 503}},
		{Method: "POST", Path: "/metrics/reset", Role: access.Read, Handle: s.resetMetrics,
			Summary: "No-op for compatibility: LMCache resets engine counters here, which a controller does not have"},
		{Method: "GET", Path: "/env", Role: access.Admin, Handle: s.env,
			Summary: "List environment variables; values are shown only for variables known to hold no secrets"},
		{Method: "GET", Path: "/threads", Role: access.Admin, Handle: s.threads,
			Summary: "Dump the stacks of all goroutines", Params: []string{"name", "thread_id"}, Errors: []int{422}},
		{Method: "GET", Path: "/periodic-threads", Handle: s.periodicThreads,
			Summary: "List LMCache's periodic threads (always empty)",
			Params:  []string{"level", "running_only", "active_only"}, Response: "Object", Errors: []int{400, 422}},
		{Method: "GET", Path: "/periodic-threads/{thread}", Handle: s.periodicThread,
			Summary: "Get one of LMCache's periodic threads (always 404)", Response: "Object", Errors: []int{404}},
		{Method: "GET", Path: "/periodic-threads-health", Handle: s.periodicThreadsHealth,
			Summary: "Get the health of LMCache's periodic threads (always healthy)", Response: "Object"},
		s.PageRoute(replica.NewPage("Engines", pageScript, s.opts.Version)),
		s.HistoryRoute(s.historyCounters),

		{Method: "GET", Path: "/healthz", Handle: s.healthz, Summary: "Liveness probe", Response: "Probe",
			Errors: []int{503}},
		{Method: "GET", Path: "/instances", Handle: s.instances,
			Summary: "List instances, workers and locations, with liveness and lost events",
			Params:  replica.ReadParams, Response: "Instances", Errors: []int{422, 503}},
		{Method: "POST", Path: "/diagnose", Role: access.Read, Fields: s.diagnose, Summary: "Explain the result of a " +
			"lookup: likely causes, advice, matches per hash profile, and the workers that hold the chunks",
			Body: bodyDiagnose, Params: replica.ReadParams, Response: "Diagnosis", Errors: read},
		{Method: "POST", Path: "/admin/forget", Role: access.Operate, Mutate: s.forget,
			Summary: "Remove a stopped engine or one of its workers from the index; a running engine reappears with " +
				"its next message",
			Body: bodyForget, Params: replica.AdminParams, Response: "Forgotten", Errors: replica.AdminErrors},
	})
}

// commandRoute is the endpoint of one of LMCache's commands.
func (s *Server) commandRoute(path string, kind registry.CommandKind, body rest.Schema, summary string) replica.Route {
	targets := []string{"instance_id"}
	if kind == registry.CommandMove {
		targets = []string{"old_position", "new_position"}
	}
	route := replica.Route{Method: "POST", Path: path, Mutate: commandEndpoint{s, kind}.parse, Summary: summary,
		Body: body, Params: []string{"wait", "timeout"}, Response: "Outcome", Command: true, Targets: targets,
		QueueTimeout: s.opts.WorkerDeadline, Errors: []int{400, 404, 409, 413, 422, 502, 503, 504}}
	if kind == registry.CommandClear || kind == registry.CommandUnpin {
		route.HasPriority = lacksPrompt
	}
	return route
}

// lacksPrompt reports whether the body of a clear or an unpin applies to all prompts, if it is valid.
func lacksPrompt(body []byte) bool {
	for name, value := range rest.RawFields(body) {
		if name == "tokens" && string(value) != "null" {
			return false
		}
	}
	return true
}

// There is a table for the body of each POST route. LMCache's fields come first, in
// LMCache's order. Comments mark the fields that only kvctrl has.

const tokensDoc = "Token IDs of the prompt."

// bodyLookup: instance_id is kvctrl's own field. LMCache ignores it, but its clients send
// it, so its value may restrict the answer but never cause an error.
var bodyLookup = slices.Concat(rest.Schema{
	{Name: "tokens", Kind: rest.KindInts, Required: true, Doc: tokensDoc},
	{Name: "instance_id", Kind: rest.KindAny,
		Doc:   "Search only this instance. Ignored if the instance is not registered.",
		Shape: map[string]any{"type": "string"}},
}, scopeFields)

var bodyDiagnose = slices.Concat(rest.Schema{
	{Name: "tokens", Kind: rest.KindInts, Required: true, Doc: tokensDoc},
	{Name: "instance_id", Kind: rest.KindString, Nullable: true, MaxBytes: fsm.MaxName,
		Doc: "Explain why this instance does not hold the prompt. Default: any instance."},
}, scopeFields)

// fieldEventID is kvctrl's own field in every command.
var fieldEventID = rest.Field{Name: "event_id", Kind: rest.KindString, Nullable: true, MaxChars: executor.MaxEventID,
	Doc: "Idempotency key: reusing an ID returns the outcome of the first command and sends nothing to the workers. " +
		"The response then has the field replayed, a warning and the header Idempotent-Replayed. Default: generated."}

// What most commands act on.
var (
	fieldInstance = rest.Field{Name: "instance_id", Kind: rest.KindString, Required: true, MaxBytes: fsm.MaxName,
		Doc: "The instance to act on."}
	fieldLocation = rest.Field{Name: "location", Kind: rest.KindString, Required: true, MaxBytes: fsm.MaxName,
		Doc: "A storage backend of the instance. local_cpu (or cpu), local_disk (or disk), remote and p2p are " +
			"aliases of LocalCPUBackend, LocalDiskBackend, RemoteBackend and P2PBackend."}
)

// bodyUnpin: checkUnpinFields requires location unless all is set, and one of tokens, pin_id and all.
var bodyUnpin = slices.Concat(rest.Schema{
	fieldInstance,
	{Name: "location", Kind: rest.KindString, MaxBytes: fsm.MaxName,
		Doc: "The location of the pin: local_cpu or local_disk. With all, the default is both."},
	{Name: "tokens", Kind: rest.KindInts, Doc: tokensDoc + " Required without all and pin_id.", Shape: rest.Int64s},
	fieldEventID,
	{Name: "all", Kind: rest.KindBool, Nullable: true,
		Doc: "Release the pins of all prompts and tenants. num_tokens is then the sum of their lengths."},
	{Name: "pin_id", Kind: rest.KindString, Nullable: true, Pattern: regexp.MustCompile(`^[0-9a-f]{1,64}$`),
		Doc: "Release the pin that GET /pins lists with this ID, instead of naming its prompt."},
	{Name: "ttl_seconds", Kind: rest.KindFloat, Nullable: true, Check: rejectTTL}, // A client may reuse a pin's body.
	rest.Closed, // With all, an ignored field would release the pins that it was meant to spare.
}, scopeFields)

func rejectTTL(v rest.Value) error {
	if v.Float != 0 {
		return errors.New("an unpin takes no TTL, and releases the pin at once")
	}
	return nil
}

// bodyPin: ttl_seconds is kvctrl's own field.
var bodyPin = slices.Concat(rest.Schema{
	fieldInstance,
	fieldLocation,
	{Name: "tokens", Kind: rest.KindInts, Required: true, Doc: tokensDoc, Shape: rest.Int64s},
	fieldEventID,
}, scopeFields, rest.Schema{
	{Name: "ttl_seconds", Kind: rest.KindFloat, Nullable: true, Max: prompt.MaxTTLSeconds,
		Doc: "End the pin after this time, which needs the engine plugin. A longer pin of the prompt keeps its " +
			"expiry. Default: 0, which pins the prompt until it is unpinned."},
	rest.Misspelled(prompt.TTLLookalikes, prompt.TTLHint),
})

var bodyCompress = slices.Concat(rest.Schema{
	fieldInstance,
	{Name: "method", Kind: rest.KindString, Required: true, MaxBytes: fsm.MaxName,
		Doc: "Compression method. LMCache supports cachegen."},
	fieldLocation,
	{Name: "tokens", Kind: rest.KindInts, Nullable: true, Doc: tokensDoc + " Default: none.", Shape: rest.Int64s},
	fieldEventID,
}, scopeFields)

// bodyMove: copy is the name of should_copy in releases up to 0.3.10. Release 0.5.6 ignores
// it, which turns an old client's copy into a move that deletes the source.
var bodyMove = slices.Concat(rest.Schema{
	{Name: "old_position", Kind: rest.KindPair, Required: true, MaxBytes: fsm.MaxName,
		Doc: "Source: instance and location."},
	{Name: "new_position", Kind: rest.KindPair, Required: true, MaxBytes: fsm.MaxName,
		Doc: "Destination: instance and location."},
	{Name: "tokens", Kind: rest.KindInts, Nullable: true, Doc: tokensDoc + " Default: none.", Shape: rest.Int64s},
	{Name: "should_copy", Kind: rest.KindBool, Nullable: true,
		Doc: "Keep the chunks at the source. Default: false, which also deletes those that other prompts share."},
	{Name: "copy", Kind: rest.KindBool, Nullable: true,
		Doc: "Older name of should_copy, which takes precedence if both are set."},
	fieldEventID,
}, scopeFields)

var bodyHealth = rest.Schema{
	{Name: "instance_id", Kind: rest.KindString, Required: true, MaxBytes: fsm.MaxName,
		Doc: "The instance whose workers are checked."},
}

var bodyCheckFinish = rest.Schema{
	{Name: "event_id", Kind: rest.KindString, Required: true, MaxBytes: fsm.MaxName,
		Doc: "The command's id."},
}

var bodyQueryInstance = rest.Schema{
	{Name: "event_id", Kind: rest.KindString, Required: true, MaxBytes: fsm.MaxName,
		Doc: "Required but not used."},
	{Name: "ip", Kind: rest.KindString, Required: true, MaxBytes: fsm.MaxName,
		Doc: "A worker's IP address, as registered."},
}

var bodyQueryWorkerInfo = rest.Schema{
	{Name: "instance_id", Kind: rest.KindString, Required: true, MaxBytes: fsm.MaxName,
		Doc: "Instance ID, or \"all\" for every instance."},
	{Name: "worker_ids", Kind: rest.KindInts, Nullable: true,
		Doc: "Ranks to return, in this order. Default: every rank.", Shape: rest.Int64s},
}

var bodyForget = rest.Schema{
	{Name: "instance_id", Kind: rest.KindString, Required: true, MaxBytes: fsm.MaxName,
		Doc: "Instance ID of the engine to remove."},
	{Name: "worker_id", Kind: rest.KindInt, Nullable: true,
		Doc: "Remove only this worker. Default: all workers of the instance.", Shape: rest.Int64},
}

// responseSchemas are the JSON Schemas of the answers, by name.
//
//go:embed openapi_schemas.json
var responseSchemas []byte

// paramDocs describe the query parameters that routes name.
var paramDocs = replica.WithParams(map[string]map[string]any{
	"wait": {"type": "boolean", "default": true,
		"description": "If false, respond with 202 and the event id without waiting for the command to finish."},
	"instance_id":      {"type": "string", "description": "Only the workers of this engine."},
	"instance_id:pins": {"type": "string", "minLength": 1, "description": "The engine to ask."},
	"offset:pins": {"type": "integer", "minimum": 0, "maximum": math.MaxInt32, "default": 0,
		"description": "Number of pins to skip."},
	"limit:pins": {"type": "integer", "minimum": 1, "maximum": maxPinLimit, "default": defaultPinLimit,
		"description": "Maximum number of pins to list."},
	"worker_id": {"type": "integer", "minimum": math.MinInt64, "maximum": math.MaxInt64,
		"description": "Only the worker with this rank."},
	"name": {"type": "string", "description": "Only goroutines whose stack contains this text."},
	"thread_id": {"type": "integer", "minimum": math.MinInt64, "maximum": math.MaxInt64,
		"description": "Only the goroutine with this number."},
	"level": {"type": "string", "enum": []string{"critical", "high", "medium", "low"},
		"description": noEffect},
	"running_only": {"type": "boolean", "description": noEffect},
	"active_only":  {"type": "boolean", "description": noEffect},
})

// document describes the API in /openapi.json.
func (s *Server) document() replica.Document {
	return replica.Document{
		Title: "kvctrl controller API", Version: s.opts.Version,
		Description: "Replicated cache controller for LMCache in in-process mode. It serves LMCache's controller " +
			"endpoints, plus endpoints for operating the cluster. Any replica accepts any request.",
		Params: paramDocs, Schemas: responseSchemas, Amend: amend,
	}
}

// amend adjusts the OpenAPI description of routes whose responses differ from the usual form.
func amend(path string, operation map[string]any) {
	query.AmendOpenAPI(path, operation)
	out := operation["responses"].(map[string]any)
	text := map[string]any{"type": "string"}
	switch path {
	case "/":
		out["200"] = replica.Response("The web UI.", "text/html", text)
	case "/lookup":
		headers := maps.Clone(replica.HeaderDocs)
		headers[rest.HeaderMiss] = map[string]any{"description": "The most likely reason for an empty result. " +
			"/diagnose explains it in detail.", "schema": replica.SchemaRef("Why")}
		out["200"].(map[string]any)["headers"] = headers
	case "/clear", "/pin", "/unpin", "/compress", "/decompress", "/move":
		out["202"] = replica.Response("Accepted. GET /events/{id} shows the outcome.",
			"application/json", replica.SchemaRef("Accepted"))
	case "/pins":
		operation["parameters"].([]map[string]any)[0]["required"] = true // instance_id
	case "/periodic-threads":
		out["400"] = replica.Response(http.StatusText(400), "application/json", replica.SchemaRef("Object"))
	case "/periodic-threads/{thread}":
		delete(out, "200")
		out["404"] = replica.Response(http.StatusText(404), "application/json", replica.SchemaRef("Object"))
	}
}

// noEffect describes a parameter of a route whose result is always empty.
const noEffect = "Accepted for compatibility with LMCache. It has no effect."
