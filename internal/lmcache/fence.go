package lmcache

import "reflect"

// Fence holds the fields that kvctrl adds to any request for a worker with the engine plugin. The plugin rejects a
// request that names another worker, or a lower term than that of a recent command.
type Fence struct {
	Instance string `wire:"kvctrl_instance,optional" omit:"zero"`
	Worker   int64  `wire:"kvctrl_worker,optional" omit:"zero"`
	// Term is that of the leader. It is 0 in the requests that any replica may send.
	Term int64 `wire:"kvctrl_term,optional" omit:"zero"`
}

var fenceFields = fieldsOf(reflect.TypeFor[Fence]())

// DecodeFence returns the fence of a request in MessagePack, or the zero value if it has none. Decode skips it.
func DecodeFence(frame []byte) (f Fence, _ error) {
	r := readerOf(frame)
	r.fields(r.mapLen(), reflect.ValueOf(&f).Elem(), fenceFields, "")
	if r.err != nil {
		return Fence{}, r.err
	}
	return f, nil
}
