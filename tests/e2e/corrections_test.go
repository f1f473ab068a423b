package e2e

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"
)

// none means that no command reached a worker.
var none = []string{}

func unknownInstance(id string) expectation {
	return expectation{status: 404, code: "unknown_instance", detail: []string{fmt.Sprintf("%q", id)}, received: none}
}

// gauges maps the names of LMCache's metrics, without their prefix, to the expected values.
type gauges = map[string]float64

// worker returns the JSON of rank 0 of an instance, as in the lists of workers. peer is its P2P address or "null", and
// keys is its number of keys, or "" for a list that has no counts.
func worker(instance, ip string, port int, peer, keys string) string {
	if peer != "null" {
		peer = `"` + peer + `"`
	}
	w := fmt.Sprintf(`{"instance_id":%q,"worker_id":0,"ip":%q,"port":%d,"peer_init_url":%s,`+
		`"registration_time":"<time>","last_heartbeat_time":"<time>"`,
		instance, ip, port, peer)
	if keys != "" {
		w += `,"key_count":` + keys
	}
	return w + "}"
}

// instA and instB return the JSON of the two workers in the scenario "registry".
func instA(keys string) string {
	return worker("inst-a", "127.0.0.1", 21400, "127.0.0.1:21900", keys)
}
func instB(keys string) string { return worker("inst-b", "127.0.0.1", 21402, "null", keys) }

const (
	asRecorded  = "this response is right; the defect is in an earlier or later step"
	commandVerb = `(clear|pin|compress|decompress)`
)

// corrections are kvctrl's responses for the rows of the recording in which LMCache's controller has a defect: it
// responds wrongly, ignores a message or hangs. Every such row matches exactly one rule.
//
// Names such as err-d and tp2-b are the scripted instances of the recording. Where a message has no response, the
// reason names the later row that shows its effect.
var corrections = []rule{
	// Errors that state their cause.
	{
		names: []string{
			`^empty: /(clear|pin|compress|decompress|move) nobody registered$`,
			`^empty: /(pin|compress|decompress|move) extra field$`,
			`^empty: /(compress|decompress|move) (without tokens|tokens null|without should_copy|should_copy null)$`,
		},
		reason: "an unknown instance is 404 and named",
		want:   unknownInstance("nobody"),
	},
	{
		names:  []string{"empty: /clear extra field"},
		reason: "an unknown field could be meant to select a prompt, so ignoring it could empty the location",
		want:   expectation{status: 422, list: true},
	},
	{
		names:  []string{"empty: /move old flag name"},
		reason: "an unknown instance is 404 and named",
		want:   unknownInstance("a"),
	},
	{
		names: []string{
			`^fleet: ` + commandVerb + ` nobody$`, "fleet: move unknown source", "fleet: move unknown destination",
			"fleet: move both unknown",
		},
		reason: "an unknown instance is 404 and named; nothing is sent to the known side",
		want:   unknownInstance("nobody"),
	},
	{
		names:  []string{`^fleet: ` + commandVerb + ` $`},
		reason: "the empty name is an unknown instance",
		want:   unknownInstance(""),
	},
	{
		names:  []string{"registry: command to it after that"},
		reason: "an instance that has gone is 404",
		want:   unknownInstance("inst-a"),
	},
	{
		names: []string{
			"empty: /query_instance nobody registered", "empty: /query_instance extra field",
			"fleet: query_instance unknown",
		},
		reason: "an unknown address is 404 and named",
		want:   expectation{status: 404, code: "unknown_address", detail: []string{"10.9.9.9"}},
	},
	{
		names:  []string{"fleet: query_instance with port"},
		reason: "an address with a port is unknown",
		want:   expectation{status: 404, code: "unknown_address", detail: []string{"127.0.0.1:21400"}},
	},
	{
		names:  []string{"fleet: query_instance empty"},
		reason: "the empty address is unknown",
		want:   expectation{status: 404, code: "unknown_address"},
	},
	{
		names: []string{
			"empty: /check_finish nobody registered", "empty: /check_finish extra field",
			"fleet: check_finish of a real event",
		},
		reason: "check_finish responds, with unknown for an operation of another controller",
		want:   expectation{status: 200, body: `{"status":"unknown"}`},
	},
	{
		names:  []string{`^fleet: ` + commandVerb + ` err-d$`, "fleet: move from err-d"},
		reason: "a worker's error is 502, with the worker's message",
		want: expectation{
			status: 502, code: "worker_error", detail: []string{"err-d", "no such location"}, workers: 1,
		},
	},
	{
		names:  []string{`^fleet: ` + commandVerb + ` err1-f$`, "fleet: move from err1-f"},
		reason: "if only one rank succeeds, the result is 502 partial, with both outcomes",
		want:   expectation{status: 502, code: "partial", detail: []string{"err1-f", "no such location"}, workers: 2},
	},
	{
		names:  []string{`^fleet: ` + commandVerb + ` uneven-e$`, "fleet: move from uneven-e"},
		reason: "ranks that disagree are 502 with both counts",
		want:   expectation{status: 502, code: "disagree", detail: []string{"uneven-e", "512", "256"}, workers: 2},
	},
	{
		names: []string{
			`^fleet: ` + commandVerb + ` (junk-g|nil-j|floattokens-m)$`, "fleet: move from junk-g",
			"fleet: move from nil-j",
		},
		reason: "a response that cannot be decoded is 502",
		want:   expectation{status: 502, code: "bad_answer", workers: 1},
	},
	{
		names: []string{
			`^fleet: (clear|compress|decompress) othertype-h$`, `^fleet: ` + commandVerb + ` othertype-i$`,
			"fleet: move from othertype-h", "fleet: move from othertype-i",
		},
		reason: "an answer of another type is 502, with or without num_tokens",
		want:   expectation{status: 502, code: "bad_answer", detail: []string{"WorkerRetMsg"}, workers: 1},
	},
	{
		names:  []string{"fleet: pin othertype-h"},
		reason: "this row is marked as a defect with its group, but the response has the right type for a pin",
		want:   expectation{status: 200, body: `{"event_id":"Pin<uuid>","num_tokens":5}`},
	},
	{
		names:  []string{`^fleet: ` + commandVerb + ` negtokens-l$`},
		reason: "a negative count is an invalid response",
		want:   expectation{status: 502, code: "bad_answer", detail: []string{"-7"}, workers: 1},
	},
	{
		names: []string{
			"fleet: pin 2^64", "fleet: pin below -2^63", `^fleet: (compress|decompress|move) tokens 2\^64$`,
		},
		reason: "a token beyond 64 bits is the client's fault",
		want:   expectation{status: 400, received: none},
	},
	{
		names:  []string{"empty: /lookup body: NaN", "empty: /lookup body: Infinity"},
		reason: "NaN and Infinity are not JSON, so the response is 422",
		want:   expectation{status: 422, list: true},
	},
	{
		names:  []string{"empty: /lookup body: lone surrogate"},
		reason: "an unpaired surrogate is 400, like invalid UTF-8",
		want:   expectation{status: 400, code: "bad_body", detail: []string{"surrogate"}},
	},

	// Moves.
	{
		names:  []string{"fleet: move TP=1 to TP=2", "fleet: move TP=2 to TP=1"},
		reason: "ranks that do not match are refused before anything is sent",
		want:   expectation{status: 409, code: "ranks", detail: []string{"tp1-a", "tp2-b"}, received: none},
	},
	{
		names:  []string{"fleet: move destination without P2P"},
		reason: "the move is refused with an explanation",
		want: expectation{
			status: 409, code: "no_p2p", detail: []string{"nop2p-c", "peer_init_url"}, received: none,
		},
	},
	{
		names:  []string{"fleet: move old flag name copy"},
		reason: "copy is accepted as an alias of should_copy",
		want:   expectation{do: copyStaysACopy},
	},

	// Lookups.
	{
		names:  []string{"fleet: lookup ranks disagree"},
		reason: "an instance holds what all its ranks hold",
		want: expectation{
			status: 200, body: `{"event_id":"Lookup<uuid>","layout_info":{"tp2-b":["LocalDiskBackend",256]}}`,
		},
	},
	{
		names:  []string{"fleet: lookup chunks at two instances in turn"},
		reason: "neither instance holds the prefix",
		want:   expectation{status: 200, body: `{"event_id":"Lookup<uuid>","layout_info":{}}`},
	},
	{
		names:  []string{"p2p: p2p hit"},
		reason: "the longest prefix wins",
		want:   expectation{reply: p2pHit("later", 3, 21905)},
	},
	{
		names:  []string{"p2p: p2p hit as rank 1"},
		reason: "among prefixes of equal length, the asker's own rank wins",
		want:   expectation{reply: p2pHit("holder2", 3, 21903)},
	},
	{
		names:  []string{"p2p: p2p holder without address first"},
		reason: "a holder without an address does not hide the other holders",
		want:   expectation{reply: p2pHit("later", 2, 21905)},
	},

	// Registration and lists.
	{
		names:  []string{"registry: disk without numbers"},
		reason: "a stream that starts with two zeros is unnumbered, and has no gaps; see the next row",
		want:   expectation{consumed: true},
	},
	{
		names:  []string{"registry: metrics: gaps"},
		reason: "there are three gaps, none of them in the unnumbered stream, and no sync is in progress",
		want: expectation{metrics: gauges{
			"kv_op_seq_discontinuity_count": 3,
			"full_sync_global_progress":     1,
		}},
	},
	{
		names:  []string{"registry: metrics: no further gap"},
		reason: "there are still three gaps; the restarted worker needs a sync, but has not started one",
		want: expectation{metrics: gauges{
			"kv_op_seq_discontinuity_count": 3,
			"full_sync_global_progress":     1,
		}},
	},
	{
		names:  []string{"registry: workers of inst-a: the old address"},
		reason: "registering again updates the address",
		want: expectation{
			status: 200,
			body: `{"workers":[` + worker("inst-a", "localhost", 21401, "127.0.0.1:21999", "0") +
				`],"total_count":1}`,
		},
	},
	{
		names:  []string{"registry: command goes to the old address"},
		reason: "commands go to the new address",
		want:   expectation{status: 200, body: `{"event_id":"Clear<uuid>","num_tokens":2}`},
	},
	{
		names:  []string{"registry: last_heartbeat_time after heartbeats"},
		reason: "both lists show the heartbeat",
		want:   expectation{do: heartbeatTimes},
	},
	{
		names:  []string{"registry: workers: cached"},
		reason: "lists are current",
		want:   expectation{status: 200, body: `{"workers":[` + instA("2") + `,` + instB("0") + `],"total_count":2}`},
	},
	{
		names:  []string{"registry: query_worker_info all: cached"},
		reason: "lists are current",
		want: expectation{
			status: 200,
			body:   `{"event_id":"QueryWorkerInfo<uuid>","worker_infos":[` + instA("") + `,` + instB("") + `]}`,
		},
	},
	{
		names:  []string{"registry: metrics: registered_workers_count from the same cache"},
		reason: "the gauges are current; both workers need a sync, but neither has started one",
		want: expectation{metrics: gauges{
			"registered_workers_count":      2,
			"kv_op_seq_discontinuity_count": 3,
			"full_sync_global_progress":     1,
		}},
	},
	{
		names:  []string{"registry: workers: a worker that has gone, from the cache"},
		reason: "a worker that has left is not listed",
		want:   expectation{status: 200, body: `{"workers":[` + instB("0") + `],"total_count":1}`},
	},
	{
		names:  []string{"registry: KVAdmitMsg", "registry: KVAdmitMsg as JSON"},
		reason: "the events of older workers are applied; see the row 'key stats: inst-b only'",
		want:   expectation{consumed: true},
	},
	{
		names:  []string{"registry: RegisterMsg on PUSH"},
		reason: "older workers register on PULL; see the row 'key stats: inst-b only'",
		want:   expectation{consumed: true},
	},
	{
		names:  []string{"registry: ClearMsg on PUSH", "stuck: ClearMsg on PUSH for a worker that takes 2.5 s"},
		reason: "a command on PULL is read and not carried out",
		want:   expectation{do: notCarriedOut},
	},
	{
		names:  []string{"registry: worker received because of the ClearMsg on PUSH"},
		reason: "no worker receives the command",
		want:   expectation{do: pushedClearNowhere},
	},

	// Full sync: the old keys are visible until everything has arrived.
	{
		names:  []string{"full_sync: key stats: CPU keys gone"},
		reason: "the keys stay until the sync is complete",
		want:   expectation{status: 200, body: syncStats(5)},
	},
	{
		names:  []string{"full_sync: start with another sync id", "full_sync: start of the restarted worker"},
		reason: "a worker that starts a new sync has abandoned its previous one",
		want:   expectation{do: syncAccepted},
	},
	{
		names:  []string{"full_sync: event during the sync"},
		reason: "events are applied during a sync; see the row 'key stats after the end'",
		want:   expectation{consumed: true},
	},
	{
		names:  []string{"full_sync: end with missing batches", "full_sync: batch 0 after the end"},
		reason: "the sync waits for its missing batches; see the row 'status after the end'",
		want:   expectation{consumed: true},
	},
	{
		names:  []string{"full_sync: status after the end"},
		reason: "two batches have not arrived, so the sync is incomplete, and the status lists them",
		want: expectation{
			reply: `{"type":"FullSyncStatusRetMsg","sync_id":"inst-a_0_00000001","is_complete":false,` +
				`"global_progress":0.0,"can_exit_freeze":false,"missing_batches":[0,2]}`,
		},
	},
	{
		names:  []string{"full_sync: key stats after the end"},
		reason: "batch 2 is missing, so the index keeps the keys 1, 2, 3 and 60, and on disk 50, 51 and 61",
		want:   expectation{status: 200, body: syncStats(7)},
	},
	{
		names:  []string{"full_sync: event on disk after the end"},
		reason: "the event is applied, and the missing sequence number 3 counts as a gap",
		want:   expectation{consumed: true},
	},
	{
		names:  []string{"full_sync: heartbeat inst-b which never synced"},
		reason: "that worker has lost no events, so no sync is requested",
		want:   expectation{asRecorded: true},
	},
	{
		names:  []string{"full_sync: metrics after the sync"},
		reason: "the sync still waits for batch 2",
		want: expectation{metrics: gauges{
			"kv_pool_keys_count":              9,
			"full_sync_workers_syncing":       1,
			"full_sync_workers_completed":     0,
			"full_sync_global_progress":       0,
			"full_sync_missing_batches_total": 1,
		}},
	},
	{
		names:  []string{"full_sync: register during a sync", "full_sync: event after registering again"},
		reason: "registering ends the sync, and the event is applied; see 'key stats of the locked-out worker'",
		want:   expectation{do: taken},
	},
	{
		names:  []string{"full_sync: heartbeat of the restarted worker"},
		reason: "the worker is already syncing, so it gets no command",
		want:   expectation{asRecorded: true},
	},
	{
		names:  []string{"full_sync: key stats of the locked-out worker"},
		reason: "the worker is not locked out, so the event after its registration is indexed",
		want:   expectation{status: 200, body: syncStats(1)},
	},
	{
		names: []string{
			"sync_flag: status before anybody registered", "sync_flag: register inst-a",
			"sync_flag: register inst-b", "sync_flag: start", "sync_flag_status_only: register",
			"sync_flag_status_only: heartbeat after it", "sync_flag: heartbeat of inst-b",
		},
		reason: asRecorded,
		want:   expectation{asRecorded: true},
	},
	{
		names:  []string{"sync_flag: batch and end"},
		reason: asRecorded,
		want:   expectation{consumed: true},
	},
	{
		names:  []string{"sync_flag: status after the end", "sync_flag: status 31 s later"},
		reason: "the sync is complete, so the worker may resume at once",
		want: expectation{
			reply: `{"type":"FullSyncStatusRetMsg","sync_id":"x","is_complete":true,"global_progress":1.0,` +
				`"can_exit_freeze":true,"missing_batches":[]}`,
		},
	},
	{
		names:  []string{"sync_flag: metrics"},
		reason: "the gauges are current",
		want: expectation{metrics: gauges{
			"full_sync_workers_completed": 1,
			"full_sync_global_progress":   1,
		}},
	},
	{
		names:  []string{"sync_flag_status_only: status of a sync that never was"},
		reason: "a worker is not told to resume after a sync that it never started",
		want: expectation{
			reply: `{"type":"FullSyncStatusRetMsg","sync_id":"none","is_complete":false,` +
				`"global_progress":1.0,"can_exit_freeze":false,"missing_batches":[]}`,
		},
	},

	// Bad frames stop nothing.
	{
		names:  []string{`^bad_pull_\w+: register inst-a/0$`},
		reason: asRecorded,
		want:   expectation{asRecorded: true},
	},
	{
		names:  []string{`^bad_pull_\w+: events 0$`},
		reason: asRecorded,
		want:   expectation{consumed: true},
	},
	{
		names:  []string{`^bad_pull_\w+: bad frame: (empty|truncated|unknown_tag|utf8)$`},
		reason: "the frame is read and counted; see the rows 'PULL after' and 'metrics after'",
		want:   expectation{consumed: true},
	},
	{
		names:  []string{"bad_pull_json: bad frame: json"},
		reason: "older workers send JSON; this one is not registered, and holds a chunk",
		want:   expectation{do: strangerIsFound("m", 0)},
	},
	{
		names: []string{
			`^bad_pull_\w+: PULL (after|from a new connection)$`, "old_worker: PULL after", "stuck: PULL meanwhile",
		},
		reason: "later events are still applied",
		want:   expectation{do: eventTaken},
	},
	{
		names:  []string{`^bad_pull_\w+: metrics (after|at the end)$`},
		reason: "the socket keeps working, so every message is counted and none is pending",
		want:   expectation{metrics: gauges{"pull_socket_has_pending": 0}},
	},
	{
		names: []string{
			"bad_router: bad frame: invalid UTF-8 in a string",
			"bad_heartbeat: bad frame: invalid UTF-8 in a string",
		},
		reason: "answered with ErrorMsg",
		want:   expectation{reply: `{"type":"ErrorMsg","error":"<text>"}`},
	},
	{
		names:  []string{"bad_router: metrics", "bad_heartbeat: metrics"},
		reason: "the socket keeps working, so every message is counted and none is pending",
		want:   expectation{metrics: gauges{"reply_socket_has_pending": 0}},
	},
	{
		names:  []string{"old_worker: RegisterMsg of 0.3.9.post2"},
		reason: "registers the worker",
		want:   expectation{do: oldWorkerIsThere},
	},

	// Silence.
	{
		names:  []string{"reaping: register quiet", "reaping: register beating"},
		reason: asRecorded,
		want:   expectation{asRecorded: true},
	},
	{
		names:  []string{"reaping: keys"},
		reason: asRecorded,
		want:   expectation{consumed: true},
	},
	{
		names:  []string{"reaping: key stats after 6 s", "reaping: key stats then"},
		reason: "a worker that sends events does not expire",
		want: expectation{
			status: 200,
			body: `{"total_key_count":3,"total_instance_count":2,"total_worker_count":2,"instances":[` +
				`{"instance_id":"quiet","key_count":2,"worker_count":1},{"instance_id":"beating","key_count":1,` +
				`"worker_count":1}]}`,
		},
	},
	{
		names:  []string{"reaping: workers of quiet"},
		reason: "a worker that sends events does not expire",
		want: expectation{
			status: 200,
			body:   `{"workers":[` + worker("quiet", "127.0.0.1", 21400, "127.0.0.1:21900", "2") + `],"total_count":1}`,
		},
	},
	{
		names:  []string{"reaping: heartbeat of the reaped one"},
		reason: "the worker has not expired, so it needs no sync",
		want:   expectation{reply: `{"type":"HeartbeatRetMsg","commands":[]}`},
	},

	{
		names:  []string{"stuck: silent: no answer"},
		reason: "504 at the deadline",
		want: expectation{
			status: 504, code: "timeout", detail: []string{"silent-a", "8s"}, workers: 1,
			received: []string{"silent-a/0 ClearWorkerMsg"},
		},
	},
	{
		names:  []string{"stuck: silent: health"},
		reason: "504, with the error code of every rank",
		want: expectation{
			status: 504, code: "timeout", body: `{"detail":"<text>","code":"timeout","error_codes":{"0":-1004}}`,
			detail: []string{"silent-a"}, received: []string{"silent-a/0 HealthWorkerMsg"},
		},
	},
	{
		names:  []string{"stuck: silent: second command", "stuck: silent: pin", "stuck: silent: decompress"},
		reason: "504, and nothing is sent that could overtake the first command",
		want: expectation{
			status: 504, code: "unreachable", detail: []string{"silent-a"}, workers: 1, received: []string{},
			afterChecks: true,
		},
	},
	{
		names:  []string{"stuck: half: one rank silent"},
		reason: "one rank succeeds and the other is silent, so the result is partial, with both outcomes",
		want: expectation{
			status: 502, code: "partial", detail: []string{"half-b", "8s"}, workers: 2,
			received: []string{"half-b/0 ClearWorkerMsg", "half-b/1 ClearWorkerMsg"},
		},
	},
	{
		names:  []string{"stuck: half: again"},
		reason: "504, and no rank gets it while one is silent",
		want: expectation{
			status: 504, code: "unreachable", detail: []string{"half-b"}, workers: 2, received: []string{},
			afterChecks: true,
		},
	},
	{
		names: []string{
			"stuck: silent: worker restarted at the same address", "stuck: silent: after registering again",
		},
		reason: "a worker that is back gets its commands",
		want: expectation{
			status: 200, body: `{"event_id":"Clear<uuid>","num_tokens":9}`,
			received: []string{"silent-a/0 ClearWorkerMsg"}, afterChecks: true,
		},
	},
	{
		names:  []string{"stuck: late: client gives up"},
		reason: "the worker receives the command, although the client disconnects",
		want:   expectation{do: clientGivesUp},
	},
	{
		names:  []string{"stuck: late: second command meanwhile"},
		reason: "the second command waits for the first",
		want: expectation{
			status: 200, body: `{"event_id":"Clear<uuid>","num_tokens":5}`,
			received: []string{"late-c/0 ClearWorkerMsg"},
		},
	},
	{
		names:  []string{"stuck: late: two /clear at the same time"},
		reason: "both get their answer",
		want:   expectation{do: twoAtATime},
	},
	{
		names:  []string{"stuck: absent: nobody listens"},
		reason: "504, unreachable, nothing sent",
		want:   expectation{status: 504, code: "unreachable", detail: []string{"absent-d"}, workers: 1},
	},
	{
		names:  []string{"stuck: absent: what the worker receives when it appears later"},
		reason: "the worker receives none of the commands that have failed",
		want:   expectation{do: appearsLater},
	},
	{
		names:  []string{"stuck: absent: health"},
		reason: "504, unreachable",
		want: expectation{
			status: 504, body: `{"detail":"<text>","code":"unreachable","error_codes":{"0":-1005}}`,
			detail: []string{"absent-g"},
		},
	},
	{
		names:  []string{"stuck: silent: the request that was waiting"},
		reason: "504 that names the worker",
		want:   expectation{do: waitingRequestEnds},
	},
	{
		names:  []string{"stuck: PULL after the answer"},
		reason: "the response is as recorded, but without the delay",
		want:   expectation{asRecorded: true},
	},
}

func p2pHit(instance string, chunks, peer int) string {
	return fmt.Sprintf(`{"type":"BatchedP2PLookupRetMsg","layout_info":[[%q,"LocalCPUBackend",%d,"127.0.0.1:%d"]]}`,
		instance, chunks, peer)
}

// syncStats returns the response of /controller/key-stats in the scenario "full_sync", given inst-a's number of keys.
func syncStats(keys int) string {
	return fmt.Sprintf(`{"total_key_count":%d,"total_instance_count":2,"total_worker_count":2,"instances":[`+
		`{"instance_id":"inst-a","key_count":%d,"worker_count":1},{"instance_id":"inst-b","key_count":0,`+
		`"worker_count":1}]}`, keys, keys)
}

// taken sends the row's message. Later rows show its effect.
func taken(r *replay, row *row) []string {
	if *row.zmq.Socket == "PUSH/PULL" {
		return r.runPush(row)
	}
	return r.runDealer(row, &expectation{asRecorded: true})
}

func eventTaken(r *replay, row *row) []string { return r.observe(row) }

func syncAccepted(r *replay, row *row) []string {
	id := mustJSON(string(row.zmq.Request)).(object).text("sync_id")
	return r.runDealer(row,
		&expectation{reply: `{"type":"FullSyncStartRetMsg","sync_id":"` + id + `","accepted":true,"error_msg":null}`})
}

// copyStaysACopy expects the recorded result, except that the worker is told to copy.
func copyStaysACopy(r *replay, row *row) []string { return moveWithCopy(r, row, true) }

func moveWithCopy(r *replay, row *row, want bool) []string {
	marks := r.marks()
	a, err := r.rest(context.Background(), row)
	if err != nil {
		return []string{err.Error()}
	}
	faults := diffResponse(row.rest, row.rest.recorded(r.t), a, false)
	got := withoutDestinationChecks(r.received(marks))
	if b := summarize(got); !slices.Equal(b, []string{"tp1-a/0 MoveWorkerMsg"}) {
		return append(faults, fmt.Sprintf("want one MoveWorkerMsg at tp1-a, got %q", b))
	}
	sent, err := parseJSON(r.commandsOf(row))
	if err != nil {
		return []string{err.Error()}
	}
	recorded, _ := sent.([]any)[0].(object).get("message")
	message := recorded.(object)
	for i := range message {
		if message[i].key == "copy" {
			message[i].value = want
		}
	}
	return append(faults, differences(message, got[0].message, false)...)
}

// heartbeatTimes checks that the time of the last heartbeat is later than the registration,
// both for the single worker and in the list of all.
func heartbeatTimes(r *replay, _ *row) []string {
	var faults []string
	for _, path := range []string{"/controller/workers?instance_id=inst-a&worker_id=0", "/controller/workers"} {
		err := Poll(settleTimeout, func() error { return heartbeatLater(r, path) })
		if err != nil {
			faults = append(faults, path+": "+err.Error())
		}
	}
	return faults
}

func heartbeatLater(r *replay, path string) error {
	a, err := r.get(path)
	if err != nil {
		return err
	}
	o, _ := a.body.(object)
	if list, ok := o.get("workers"); ok {
		items, _ := list.([]any)
		if len(items) == 0 {
			return errors.New("nobody is listed")
		}
		o, _ = items[0].(object)
	}
	registered, ok1 := number(o, "registration_time")
	beat, ok2 := number(o, "last_heartbeat_time")
	if !ok1 || !ok2 || beat <= registered {
		return fmt.Errorf("the last heartbeat is not later than the registration: %s", show(o))
	}
	return nil
}

// strangerIsFound checks that the events of a row add an unregistered worker to the fleet. It
// then removes that worker, so that the later rows still match the recording.
func strangerIsFound(instance string, id int) func(r *replay, row *row) []string {
	return func(r *replay, row *row) []string {
		faults := r.runPush(row)
		a, err := r.get(fmt.Sprintf("/controller/workers?instance_id=%s&worker_id=%d", instance, id))
		if err != nil || !strings.Contains(string(a.raw), `"key_count":1,"unregistered":true`) {
			faults = append(faults, fmt.Sprintf("want an unregistered worker with a key, got %s %v", a.raw, err))
		}
		a, err = r.post("/admin/forget", fmt.Sprintf(`{"instance_id":%q,"worker_id":%d}`, instance, id))
		if err != nil || a.status != http.StatusOK {
			faults = append(faults, fmt.Sprintf("forget: %s %v", a.raw, err))
		}
		return faults
	}
}

// notCarriedOut checks that a message is read, but no command reaches its worker. A later
// command, which the worker receives first, proves that none was merely late.
func notCarriedOut(r *replay, row *row) []string {
	marks := r.marks()
	faults := r.runPush(row)
	instance := mustJSON(string(row.zmq.Request)).([]any)[0].(object).text("instance_id")
	a, err := r.post("/health", `{"instance_id":"`+instance+`"}`)
	if err != nil {
		return append(faults, err.Error())
	}
	if got := summarize(r.received(marks)); !slices.Equal(got, []string{instance + "/0 HealthWorkerMsg"}) {
		faults = append(faults, fmt.Sprintf("want only our /health at %s, got %q (answer %s)", instance, got, a.raw))
	}
	return faults
}

// pushedClearNowhere checks that no worker has received the clear that was sent to the PULL socket.
func pushedClearNowhere(r *replay, _ *row) []string {
	var faults []string
	for _, h := range r.received(nil) {
		if m, _ := h.message.(object); m.text("worker_event_id") == "Worker0PushedClear" {
			faults = append(faults, "the command on PULL was carried out: "+show(m))
		}
	}
	return faults
}

// oldWorkerIsThere checks the registration of a worker up to 0.3.9.post2, and its events.
func oldWorkerIsThere(r *replay, row *row) []string {
	if faults := r.runPush(row); faults != nil {
		return faults
	}
	want := r.relocate(mustJSON(`{"workers":[` + worker("old", "127.0.0.1", 1, "127.0.0.1:2", "0") +
		`],"total_count":1}`))
	return r.retryUntilSettled(true, func() []string {
		a, err := r.get("/controller/workers?instance_id=old")
		if err != nil {
			return []string{err.Error()}
		}
		return differences(want, a.body, false)
	})
}

// clientGivesUp lets the client disconnect when the worker has the command; the recorded
// client waited 0.8 s for an answer that takes 2 s.
func clientGivesUp(r *replay, row *row) []string {
	marks := r.marks()
	cancel := r.inBackground("late-c", r.ranks[lateWorkerOffset])
	cancel()
	got := <-r.background["late-c"]
	if !errors.Is(got.err, context.Canceled) {
		return []string{fmt.Sprintf("want no answer to a client that has gone, got %d %s, %v", got.response.status,
			got.response.raw, got.err)}
	}
	return diffReceived(r.commandsOf(row), r.received(marks))
}

// twoAtATime sends two clears at once. Both must succeed, and reach the worker one after the other.
func twoAtATime(r *replay, _ *row) []string {
	marks := r.marks()
	var wg sync.WaitGroup
	var faults [2]string
	for i := range faults {
		wg.Go(func() { // ends with the answer or requestTimeout
			a, err := r.post("/clear", `{"instance_id":"late-c","location":"LocalCPUBackend"}`)
			if err != nil {
				faults[i] = err.Error()
			} else if d := differences(mustJSON(`{"event_id":"Clear<uuid>","num_tokens":5}`), a.body,
				false); a.status != http.StatusOK || len(d) > 0 {
				faults[i] = fmt.Sprintf("want 200 and 5 tokens, got %d %s", a.status, a.raw)
			}
		})
	}
	wg.Wait()
	out := slices.DeleteFunc(faults[:], func(s string) bool { return s == "" })
	got := r.received(marks)
	if len(got) != 2 {
		return append(out, fmt.Sprintf("want two commands at late-c, got %q", summarize(got)))
	}
	if got[1].at.Before(got[0].replied) {
		out = append(out, "the second command was sent before the first was answered")
	}
	return out
}

// appearsLater lets the worker open its port after its command was given up. The next
// command must be the first that it receives.
func appearsLater(r *replay, _ *row) []string {
	r.ranks[absentWorkerOffset] = listen(r.t, "absent-d", 0, r.base+absentWorkerOffset, map[string]scriptedReply{
		"*": {frame: mustPack(`{"type":"ClearWorkerRetMsg","num_tokens":4}`)}})
	a, err := r.post("/health", `{"instance_id":"absent-d"}`)
	if err != nil {
		return []string{err.Error()}
	}
	got := summarize(r.ranks[absentWorkerOffset].since(0))
	if !slices.Equal(got, []string{"absent-d/0 HealthWorkerMsg"}) {
		return []string{fmt.Sprintf("want only our /health at absent-d, got %q (answer %s)", got, a.raw)}
	}
	return nil
}

// waitingRequestEnds checks that the request that an earlier row sent to a silent worker ends with a timeout.
func waitingRequestEnds(r *replay, _ *row) []string {
	select {
	case got := <-r.background["silent-h"]:
		if got.err != nil {
			return []string{"no answer: " + got.err.Error()}
		}
		if got.response.status != http.StatusGatewayTimeout {
			return []string{fmt.Sprintf("want 504, got %d %s", got.response.status, got.response.raw)}
		}
		return r.checkErrorBody(expectation{code: "timeout", detail: []string{"silent-h"}}, got.response)
	case <-time.After(requestTimeout):
		return []string{"no answer"}
	}
}

func number(o object, key string) (float64, bool) {
	v, _ := o.get(key)
	n, ok := v.(interface{ Float64() (float64, error) })
	if !ok {
		return 0, false
	}
	f, err := n.Float64()
	return f, err == nil
}
