package httpapi

import (
	"context"
	"fmt"
	"strings"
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
	for _, c := range []struct {
		body   string
		status int
		answer string
	}{
		{`{"instance_id":"a","worker_id":1}`, 200, `{"instance_id":"a","workers":[1]}`},
		{`{"instance_id":"a","worker_id":"1"}`, 404,
			`{"detail":"instance \"a\" has no worker 1","code":"unknown_worker"}`},
		{`{"instance_id":"a","worker_id":null}`, 200, `{"instance_id":"a","workers":[0]}`},
		{`{"instance_id":"a"}`, 404, `{"detail":"instance \"a\" is not registered: GET /instances lists the ` +
			`registered instances","code":"unknown_instance"}`},
		{`{"instance_id":"b/0"}`, 200, `{"instance_id":"b/0","workers":[0]}`},
		{`{"instance_id":"a","worker_id":99999999999999999999}`, 400, ""},
		{`{"instance_id":"a","worker_id":"first"}`, 422, ""},
		{`{"instance_id":"a","worker_id":[1]}`, 422, ""},
		{`{"worker_id":1}`, 422, ""},
		{``, 422, ""},
	} {
		t.Run(c.body, func(t *testing.T) { want(t, r.post("/admin/forget", c.body), c.status, c.answer) })
	}
	w := newRig(t).post("/admin/forget", `{"instance_id":"a"}`)
	if w.Code != 404 || !strings.Contains(fmt.Sprint(w.Body), "does not serve in-process engines") {
		t.Errorf("without worker ports: %d %s", w.Code, w.Body)
	}
}
