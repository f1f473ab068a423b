package replay

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"time"
)

const (
	// queryTimeout is longer than the 10 to 100 ms of real routers, which do not share a machine with the fleet.
	queryTimeout = time.Second
	// writeTimeout applies to requests that kvctrl must commit.
	writeTimeout     = 10 * time.Second
	maxResponseBytes = 1 << 20
)

// Client sends requests to kvctrl. It uses one replica until a request fails, and then the next.
//
// Concurrency: one goroutine at a time.
type Client struct {
	Addrs  []string // http(s)://host:port of the replicas
	APIKey string   // empty for none

	http         http.Client
	failovers    int
	queryBody    []byte // reused between queries
	slowestQuery time.Duration
}

// match is a server's entry in the response of POST /query.
type match struct {
	Tokens int `json:"longest_matched"`
}

// query returns the cached prefix of a prompt, by server ID.
func (c *Client) query(ctx context.Context, model string, prompt []int64) (map[string]match, error) {
	body := append(c.queryBody[:0], `{"model_name":`...)
	body = strconv.AppendQuote(body, model)
	body = append(body, `,"token_ids":[`...)
	for _, token := range prompt {
		body = append(strconv.AppendInt(body, token, 10), ',')
	}
	c.queryBody = append(body[:len(body)-1], "]}"...)

	var response struct{ Instances map[string]match }
	err := c.call(ctx, queryTimeout, http.MethodPost, "/query", c.queryBody, &response)
	return response.Instances, err
}

// removeServers removes a fleet's servers and their L2 chunks from kvctrl's index.
func (c *Client) removeServers(ctx context.Context, f *Fleet) error {
	for _, s := range f.servers {
		body := fmt.Appendf(nil, `{"instance_id":%q,"storage":true}`, s.ID())
		if err := c.call(ctx, writeTimeout, http.MethodPost, "/admin/forget", body, new(any)); err != nil {
			return err
		}
	}
	return nil
}

// call tries each replica at most once, and decodes the first successful response. A 404 leaves response unchanged.
func (c *Client) call(ctx context.Context, timeout time.Duration, method, path string, body []byte,
	response any) error {
	var errs []error
	for range c.Addrs {
		start := time.Now()
		err := c.send(ctx, timeout, method, c.Addrs[c.failovers%len(c.Addrs)]+path, body, response)
		if err == nil {
			if path == "/query" {
				c.slowestQuery = max(c.slowestQuery, time.Since(start))
			}
			return nil
		}
		c.failovers++
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

func (c *Client) send(ctx context.Context, timeout time.Duration, method, url string, body []byte,
	response any) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, method, url, bytes.NewReader(body))
	if err != nil {
		return err
	}
	req.Header.Set("Content-Type", "application/json")
	if c.APIKey != "" {
		req.Header.Set("Authorization", "Bearer "+c.APIKey)
	}
	resp, err := c.http.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	content, err := io.ReadAll(io.LimitReader(resp.Body, maxResponseBytes))
	switch {
	case err != nil:
		return err
	case resp.StatusCode == http.StatusNotFound:
		return nil
	case resp.StatusCode/100 != 2:
		return fmt.Errorf("%s: %s: %s", url, resp.Status, content)
	}
	return json.Unmarshal(content, response)
}
