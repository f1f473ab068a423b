package e2e

import (
	"bytes"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/klauspost/compress/zstd"
)

// wantEncodedResponse sends a body with a Content-Encoding, and checks the status and a part of the response.
func wantEncodedResponse(t *testing.T, r *Replica, method, url, coding string, body []byte, status int, text string) {
	t.Helper()
	req, _ := http.NewRequest(method, url, bytes.NewReader(body)) // The URL is valid.
	req.Header.Set("Content-Type", "application/json")
	if coding != "" {
		req.Header.Set("Content-Encoding", coding)
	}
	resp, err := (&http.Client{Timeout: readyTimeout, Transport: r.client.Transport}).Do(req)
	if err != nil {
		t.Error(err)
		return
	}
	defer resp.Body.Close()
	if got, _ := io.ReadAll(resp.Body); resp.StatusCode != status || !strings.Contains(string(got), text) {
		t.Errorf("%s %s with %q: got %d %.300s, want %d with %q",
			method, url, coding, resp.StatusCode, got, status, text)
	}
}

func TestBadInput_CompressedBodies(t *testing.T) {
	t.Parallel()
	port := FreePorts(t, 1)
	r := Start(t, Options{Args: []string{"--coordinator-port", fmt.Sprint(port)}})
	coordinator := "http://" + addr(port)

	wantGzipRefused := func(method, url, validBody string) {
		wantEncodedResponse(t, r, method, url, "gzip", []byte(validBody), 415, `Content-Encoding \"gzip\"`)
		wantEncodedResponse(t, r, method, url, "", []byte("\x1f\x8b\x08\x00"), 400, "compressed with gzip")
	}
	for _, route := range mpBodies {
		wantGzipRefused(route.method, coordinator+route.path, route.body)
	}
	for _, url := range []string{coordinator + "/query", r.URL("/query"), r.URL("/lookup"), r.URL("/clear")} {
		wantGzipRefused(http.MethodPost, url, `{"tokens":[1]}`)
	}

	encoder, err := zstd.NewWriter(nil)
	if err != nil {
		t.Fatal(err)
	}
	post := func(body []byte, status int, text string) {
		wantEncodedResponse(t, r, http.MethodPost, coordinator+"/events", "zstd", body, status, text)
	}
	mebibyte := encoder.EncodeAll(bytes.Repeat([]byte(" "), 1<<20), nil)
	peak := peakUsage(t, r, func() {
		var senders sync.WaitGroup
		for range 3 {
			senders.Go(func() { post(bytes.Repeat(mebibyte, 4096), 413, "expands to more than") })
			senders.Go(func() { post(slices.Concat(bytes.Repeat(mebibyte, 250), mebibyte[:20]), 400, "zstd") })
		}
		senders.Wait()
	})
	if peak.memory > 256<<20 {
		t.Errorf("the replica used %d MiB, want less than the size limit of one body", peak.memory>>20)
	}
	post(encoder.EncodeAll([]byte(`{"batches":7}`), nil), 422, "batches")
	post(encoder.EncodeAll([]byte(`{"batches":[]}`), nil), 200, `"applied":0`)
}
