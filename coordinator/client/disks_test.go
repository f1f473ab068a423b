package client

import (
	"reflect"
	"testing"
)

func TestDiskPaths_NormalizesEachKindOfLocation(t *testing.T) {
	m := newHTTPMock(t, "a", respondWith(200, `{"is_healthy":true,"storage_manager":{
		"l1_manager":{"total_object_count":0},"l2_adapters":[
		{"type":"FSL2Adapter","base_path":"/cache//a/"},
		{"type":"FSL2Adapter","base_path":"/cache/b"},
		{"type":"FSNativeL2Adapter"},
		{"type":"S3L2Adapter","endpoint":"https://user:secret@kv.s3.example/"},
		{"type":"valkey","startup_nodes":[{"host":"b","port":1},{"host":"a","port":2}],"key_prefix":"kv"},
		{"type":"MyPlugin","base_path":"/plugin"}]}}`))
	got, err := newClient(t, "").DiskPaths(t.Context(), m.Server)
	want := map[string][]string{"fs": {"/cache/a", "/cache/b"}, "s3": {"kv.s3.example"}, "valkey": {"a:2,b:1/kv"}}
	if err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("got %v, %v, want %v", got, err, want)
	}
}

func TestClient_RejectsMalformedDescriptionsOfL2(t *testing.T) {
	for _, body := range []string{`<html>`, `[1]`} {
		m, c := newHTTPMock(t, "a", respondWith(200, body)), newClient(t, "")
		if paths, err := c.DiskPaths(t.Context(), m.Server); err == nil {
			t.Errorf("%s: got the paths %v, want an error", body, paths)
		}
		if types, err := c.Adapters(t.Context(), m.Server); err == nil {
			t.Errorf("%s: got the adapters %v, want an error", body, types)
		}
	}
}

func TestList_RejectsAMalformedPage(t *testing.T) {
	for _, body := range []string{`<html>`, `[1]`, `{"adapter":"s3","entries":[{"key":{"chunk_hash_hex":"zz"}}]}`} {
		m := newHTTPMock(t, "a", respondWith(200, body))
		if page, err := newClient(t, "").List(t.Context(), m.Server, "s3", "", 1); err == nil {
			t.Errorf("%s: got the page %+v, want an error", body, page)
		}
	}
}

func TestAdapters_ReturnsTheTypesInOrder(t *testing.T) {
	m := newHTTPMock(t, "a", respondWith(200, `{"adapters":[{"type_name":"s3"},{"type_name":"fs"}]}`))
	got, err := newClient(t, "").Adapters(t.Context(), m.Server)
	if want := []string{"s3", "fs"}; err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("got %v, %v, want %v", got, err, want)
	}
}
