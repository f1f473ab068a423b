package e2e

// exceptions are the rows that are not defects, but in which kvctrl deliberately differs
// from the recording. Each has its own expectation.
var exceptions = []rule{
	{
		names:  []string{"empty: /lookup content type: no content type"},
		reason: "a missing content type is taken as JSON, as FastAPI did for years",
		want:   expectation{status: 200, body: `{"event_id":"Lookup<uuid>","layout_info":{}}`},
	},
	{
		names:  []string{"fleet: lookup no content type"},
		reason: "a missing content type is taken as JSON, as FastAPI did for years",
		want: expectation{
			status: 200, body: `{"event_id":"Lookup<uuid>","layout_info":{"tp1-a":["LocalCPUBackend",1]}}`,
		},
	},
	{
		names: []string{
			"empty: /lookup content type: text/plain", "empty: /lookup content type: form",
			"empty: /lookup content type: octet stream",
		},
		reason: "a hint names the missing header",
		want:   wrongContentType("1,2,3"),
	},
	{
		names:  []string{"fleet: lookup text/plain"},
		reason: "a hint names the missing header",
		want:   wrongContentType("7"),
	},
	{
		names:  []string{"fleet: move other location"},
		reason: "the row tests a location, but moves two ranks to one, which is refused before anything is sent",
		want:   expectation{status: 409, code: "ranks", detail: []string{"tp2-b", "tp1-a"}, received: none},
	},
	{
		names:  []string{"fleet: move same instance"},
		reason: "recorded with a mock; a real engine without the plugin connects to its own P2P port, and hangs",
		want:   expectation{status: 409, code: "same_place", detail: []string{"tp1-a"}, received: none},
	},
	{
		names:  []string{"registry: one worker: heartbeat time moved only"},
		reason: "a heartbeat with another address updates it: the worker has moved",
		want:   expectation{status: 200, body: worker("inst-a", "localhost", 21401, "127.0.0.1:21999", "2")},
	},
	{
		names:  []string{"registry: batch for an unknown worker of a known instance"},
		reason: "LMCache drops the events, but an engine whose events arrive is alive, so its chunks are indexed",
		want:   expectation{do: strangerIsFound("inst-a", 5)},
	},
	{
		names:  []string{"registry: batch for an unknown instance"},
		reason: "an engine whose events arrive is alive, so its chunks are indexed",
		want:   expectation{do: strangerIsFound("nobody", 0)},
	},
	{
		names:  []string{"registry: key stats: inst-b only"},
		reason: "two KVAdmitMsg and one RegisterMsg, which older workers send on PULL, have been applied",
		want: expectation{
			status: 200,
			body: `{"total_key_count":4,"total_instance_count":2,"total_worker_count":2,"instances":[` +
				`{"instance_id":"inst-b","key_count":4,"worker_count":1},{"instance_id":"pushed","key_count":0,` +
				`"worker_count":1}]}`,
		},
	},
	{
		names:  []string{"registry: lookup: inst-b was there first"},
		reason: "all holders are listed; inst-b is last, because it registered by heartbeat and has not synced",
		want: expectation{
			status: 200,
			body: `{"event_id":"Lookup<uuid>","layout_info":{"inst-a":["LocalCPUBackend",1],` +
				`"inst-b":["LocalCPUBackend",1]}}`,
		},
	},
	{
		names:  []string{"registry: workers: after 31 s"},
		reason: "the list is always current, and includes the keys and the worker that arrived on PULL",
		want: expectation{
			status: 200,
			body: `{"workers":[` + instB("5") + `,` + worker("pushed", "127.0.0.1", 21409, "null", "0") + `,` +
				worker("inst-a", "localhost", 21401, "127.0.0.1:21999", "1") + `],"total_count":3}`,
		},
	},
	{
		names:  []string{"full_sync: start unknown worker"},
		reason: "the sync is also refused, but the message, which workers only log, names the worker",
		want: expectation{
			reply: `{"type":"FullSyncStartRetMsg","sync_id":"inst-a_0_00000001","accepted":false,"error_msg":"<text>"}`,
		},
	},
}

// wrongContentType expects LMCache's response to a lookup that is not declared as JSON, plus a hint.
func wrongContentType(tokens string) expectation {
	return expectation{status: 422, list: true, body: `{"detail":[{"type":"model_attributes_type","loc":["body"],` +
		`"msg":"Input should be a valid dictionary or object to extract fields from",` +
		`"input":"{\"tokens\":[` + tokens + `]}"}],"hint":"<text>"}`}
}
