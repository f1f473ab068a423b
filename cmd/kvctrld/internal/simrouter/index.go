package simrouter

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"
)

const (
	requestTimeout   = time.Second
	maxResponseBytes = 16 << 20
)

// Replicas sends each request to the next replica, and skips those that fail.
//
// Concurrency: one goroutine.
type Replicas struct {
	URLs   []string
	Client *http.Client
	Token  string // API token, or ""

	next int
}

// call sends body, if it is not nil, and decodes the response into result.
func (r *Replicas) call(ctx context.Context, method, path string, body, result any) error {
	var encoded []byte
	if body != nil {
		var err error
		if encoded, err = json.Marshal(body); err != nil {
			return err
		}
	}
	var errs []error
	for range r.URLs {
		r.next = (r.next + 1) % len(r.URLs)
		err := r.send(ctx, method, r.URLs[r.next]+path, encoded, result)
		if err == nil {
			return nil
		}
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

func (r *Replicas) send(ctx context.Context, method, url string, body []byte, result any) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, method, url, bytes.NewReader(body))
	if err != nil {
		return err
	}
	req.Header.Set("Content-Type", "application/json")
	if r.Token != "" {
		req.Header.Set("Authorization", "Bearer "+r.Token)
	}
	resp, err := r.Client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	response, err := io.ReadAll(io.LimitReader(resp.Body, maxResponseBytes))
	switch {
	case err != nil:
		return err
	case resp.StatusCode != http.StatusOK:
		return fmt.Errorf("%s %s: %s: %.200s", method, url, resp.Status, response)
	}
	return json.Unmarshal(response, result)
}

// ServerIndex is the Index of MP servers.
type ServerIndex struct {
	*Replicas
	Model, Salt string
}

// Find is part of Index.
func (x ServerIndex) Find(ctx context.Context, prompt []int64) (map[string]int, error) {
	var response struct {
		Instances []struct {
			ID     string `json:"instance_id"`
			Tokens int    `json:"tokens"`
		}
	}
	request := map[string]any{"token_ids": prompt, "model_name": x.Model, "cache_salt": x.Salt}
	err := x.call(ctx, http.MethodPost, "/directory/match", request, &response)
	cached := map[string]int{}
	for _, instance := range response.Instances {
		cached[instance.ID] = instance.Tokens
	}
	return cached, err
}

// Draining is part of Index.
func (x ServerIndex) Draining(ctx context.Context) (map[string]bool, error) {
	var response struct {
		Instances []struct {
			ID       string `json:"instance_id"`
			Draining bool   `json:"draining"`
		}
	}
	err := x.call(ctx, http.MethodGet, "/instances", nil, &response)
	draining := map[string]bool{}
	for _, instance := range response.Instances {
		if instance.Draining {
			draining[instance.ID] = true
		}
	}
	return draining, err
}

// EngineIndex is the Index of in-process engines.
type EngineIndex struct{ *Replicas }

// Find is part of Index.
func (x EngineIndex) Find(ctx context.Context, prompt []int64) (map[string]int, error) {
	var response struct {
		Layout map[string][2]any `json:"layout_info"` // the location and the number of tokens
	}
	err := x.call(ctx, http.MethodPost, "/lookup", map[string]any{"tokens": prompt}, &response)
	cached := map[string]int{}
	for instance, hit := range response.Layout {
		tokens, _ := hit[1].(float64)
		cached[instance] = int(tokens)
	}
	return cached, err
}

// Draining is part of Index. In-process engines cannot be drained.
func (EngineIndex) Draining(context.Context) (map[string]bool, error) { return nil, nil }
