package httpapi

import (
	"context"
	"testing"
)

func TestForget(t *testing.T) {
	fleet := map[string][]int64{"a": {0, 1}, "b/0": {0}}
	r := newRig(t, func(o *Options) {
		o.Forget = func(_ context.Context, instance string, worker *int64) (gone []int64, err error) {
			var left []int64
			for _, w := range fleet[instance] {
				if worker == nil || w == *worker {
					gone = append(gone, w)
				} else {
					left = append(left, w)
				}
			}
			fleet[instance] = left
			return gone, nil
		}
	})
	for _, tt := range []struct {
		name       string
		body       string
		wantStatus int
		wantBody   string
	}{
		{"one worker", `{"instance_id":"a","worker_id":1}`, 200, `{"instance_id":"a","workers":[1]}`},
		{"the same worker again", `{"instance_id":"a","worker_id":"1"}`, 404,
			`{"detail":"instance \"a\" has no worker 1","code":"unknown_worker"}`},
		{"all remaining workers", `{"instance_id":"a","worker_id":null}`, 200, `{"instance_id":"a","workers":[0]}`},
		{"the same instance again", `{"instance_id":"a"}`, 404,
			`{"detail":"instance \"a\" is not registered: GET /instances lists the ` +
				`registered instances","code":"unknown_instance"}`},
		{"slash in the instance ID", `{"instance_id":"b/0"}`, 200, `{"instance_id":"b/0","workers":[0]}`},
		{"worker ID out of range", `{"instance_id":"a","worker_id":99999999999999999999}`, 400, ""},
		{"worker ID is text", `{"instance_id":"a","worker_id":"first"}`, 422, ""},
		{"worker ID is a list", `{"instance_id":"a","worker_id":[1]}`, 422, ""},
		{"no instance ID", `{"worker_id":1}`, 422, ""},
		{"empty body", ``, 422, ""},
	} {
		t.Run(tt.name, func(t *testing.T) { want(t, r.post("/admin/forget", tt.body), tt.wantStatus, tt.wantBody) })
	}
}

func TestForget_WithoutWorkerPorts(t *testing.T) {
	w := newRig(t).post("/admin/forget", `{"instance_id":"a"}`)
	wantResponse(t, w, 404, "does not serve in-process engines")
}
