package e2e

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"testing"
)

// client sends requests to a replica's REST interface in the few ways that the cluster and
// bad-input tests need. It is safe for concurrent use.
type client struct {
	r    *Replica
	http *http.Client
}

func newClient(t testing.TB, r *Replica) *client {
	t.Helper()
	transport := &http.Transport{MaxIdleConnsPerHost: 16, IdleConnTimeout: idleConnTimeout}
	t.Cleanup(transport.CloseIdleConnections)
	return &client{r: r, http: &http.Client{Timeout: readyTimeout, Transport: transport}}
}

// do is like exchange, but does not return the header.
func (c *client) do(method, path string, body []byte) (status int, respBody []byte, err error) {
	status, _, respBody, err = c.exchange(method, path, body)
	return status, respBody, err
}

// exchange sends a request and reads the whole response.
func (c *client) exchange(method, path string, body []byte) (status int, header http.Header, respBody []byte,
	err error) {
	req, err := http.NewRequest(method, c.r.URL(path), bytes.NewReader(body))
	if err != nil {
		return 0, nil, nil, err
	}
	if body != nil {
		req.Header.Set("Content-Type", "application/json")
	}
	resp, err := c.http.Do(req)
	if err != nil {
		return 0, nil, nil, err
	}
	defer resp.Body.Close()
	respBody, err = io.ReadAll(resp.Body)
	return resp.StatusCode, resp.Header, respBody, err
}

// post sends v as JSON.
func (c *client) post(path string, v any) (status int, respBody []byte, err error) {
	body, err := json.Marshal(v)
	if err != nil {
		return 0, nil, err
	}
	return c.do(http.MethodPost, path, body)
}

// getJSON requests path and decodes the body of a 200 response into v.
func (c *client) getJSON(path string, v any) error {
	status, respBody, err := c.do(http.MethodGet, path, nil)
	if err != nil {
		return err
	}
	if status != http.StatusOK {
		return fmt.Errorf("GET %s: status %d: %s", path, status, respBody)
	}
	return json.Unmarshal(respBody, v)
}

// lookup returns how many tokens of a prompt each instance holds.
func (c *client) lookup(tokens []int64) (map[string]int, error) {
	status, respBody, err := c.post("/lookup", map[string]any{"tokens": tokens})
	if err != nil {
		return nil, err
	}
	if status != http.StatusOK {
		return nil, fmt.Errorf("POST /lookup: status %d: %s", status, respBody)
	}
	return parseHits(respBody)
}

// parseHits parses a lookup response.
func parseHits(respBody []byte) (map[string]int, error) {
	var found struct {
		Layout map[string][2]any `json:"layout_info"`
	}
	if err := json.Unmarshal(respBody, &found); err != nil {
		return nil, err
	}
	hits := make(map[string]int, len(found.Layout))
	for instance, at := range found.Layout {
		n, ok := at[1].(float64)
		if !ok {
			return nil, fmt.Errorf("POST /lookup: unexpected response %s", respBody)
		}
		hits[instance] = int(n)
	}
	return hits, nil
}

func (c *client) digest() (d Digest, err error) {
	err = c.getJSON("/admin/digest", &d)
	if err == nil && (d.Index == 0 || len(d.Digest) != 32) {
		err = fmt.Errorf("/admin/digest returned index %d and digest %q", d.Index, d.Digest)
	}
	return d, err
}

// mustDigest retries until the replica returns a digest.
func (c *client) mustDigest(t *testing.T) (d Digest) {
	t.Helper()
	Eventually(t, readyTimeout, "a digest", func() (err error) { d, err = c.digest(); return err })
	return d
}

// workerView is a worker as /instances shows it.
type workerView struct {
	Worker    int64  `json:"worker_id"`
	IP        string `json:"ip"`
	Port      int    `json:"port"`
	Liveness  string `json:"liveness"`
	SyncState string `json:"sync_state"`
	Failures  int    `json:"sync_failures"`
	Keys      int    `json:"key_count"`
	Locations []struct {
		Location string `json:"location"`
		Keys     int    `json:"key_count"`
		Gaps     int    `json:"gaps"`
		Lossy    bool   `json:"lossy"`
	} `json:"locations"`
}

// at returns the statistics of one location, or zero values if it is unknown.
func (w workerView) at(location string) (keys, gaps int, lossy bool) {
	for _, l := range w.Locations {
		if l.Location == location {
			return l.Keys, l.Gaps, l.Lossy
		}
	}
	return 0, 0, false
}

// workers returns all workers by "instance/rank".
func (c *client) workers() (map[string]workerView, error) {
	var view struct {
		Instances []struct {
			Instance string       `json:"instance_id"`
			Workers  []workerView `json:"workers"`
		} `json:"instances"`
	}
	if err := c.getJSON("/instances", &view); err != nil {
		return nil, err
	}
	out := map[string]workerView{}
	for _, inst := range view.Instances {
		for _, w := range inst.Workers {
			out[inst.Instance+"/"+strconv.FormatInt(w.Worker, 10)] = w
		}
	}
	return out, nil
}

// eventView is a command as /events/{id} shows it.
type eventView struct {
	Status    string `json:"status"`
	NumTokens int64  `json:"num_tokens"`
	Created   int64  `json:"created_us"`
	Finished  int64  `json:"finished_us"`
}

// event requests a command; known is false for 404.
func (c *client) event(id string) (e eventView, known bool, err error) {
	var status int
	var respBody []byte
	_ = Poll(formTimeout, func() error { // On a busy machine, the replica can fall behind for a while.
		status, respBody, err = c.do(http.MethodGet, "/events/"+url.PathEscape(id), nil)
		if status == http.StatusServiceUnavailable {
			return fmt.Errorf("status %d", status)
		}
		return nil
	})
	switch {
	case err != nil:
		return e, false, err
	case status == http.StatusNotFound:
		return e, false, nil
	case status != http.StatusOK:
		return e, false, fmt.Errorf("/events/%s: status %d: %s", id, status, respBody)
	}
	return e, true, json.Unmarshal(respBody, &e)
}

// metric returns one sample of /metrics by its name with labels as printed.
func (c *client) metric(name string) (float64, error) {
	all, err := c.samples()
	if err != nil {
		return 0, err
	}
	v, ok := all[name]
	if !ok {
		return 0, fmt.Errorf("/metrics has no %s", name)
	}
	return v, nil
}

// samples returns all of /metrics.
func (c *client) samples() (map[string]float64, error) {
	status, respBody, err := c.do(http.MethodGet, "/metrics", nil)
	if err != nil {
		return nil, err
	}
	if status != http.StatusOK {
		return nil, fmt.Errorf("/metrics: status %d: %s", status, respBody)
	}
	out := map[string]float64{}
	for line := range strings.Lines(string(respBody)) {
		name, value, ok := cutLastSpace(strings.TrimSpace(line))
		if !ok || strings.HasPrefix(line, "#") {
			continue
		}
		v, err := strconv.ParseFloat(value, 64)
		if err != nil {
			return nil, fmt.Errorf("/metrics: invalid line %q", line)
		}
		out[name] = v
	}
	return out, nil
}

func cutLastSpace(s string) (before, after string, ok bool) {
	i := strings.LastIndexByte(s, ' ')
	if i < 0 {
		return s, "", false
	}
	return s[:i], s[i+1:], true
}
