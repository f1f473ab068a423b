package client

import (
	"context"
	"encoding/json"
	"net/http"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// Poll asks a server whether a prefetch has ended. An error counts as not ended.
func Poll(ctx context.Context, c *Client, server directory.Server, id string) (result plan.PrefetchResult, ended bool) {
	status, body, err := c.Prefetched(ctx, server, id)
	if err != nil {
		return result, false
	}
	return decodePrefetchStatus(status, body)
}

// decodePrefetchStatus interprets the response to a poll.
func decodePrefetchStatus(status int, body []byte) (result plan.PrefetchResult, ended bool) {
	if status == http.StatusNotFound {
		return plan.PrefetchResult{Forgotten: true}, true
	}
	var response struct {
		Status    string `json:"status"`
		FoundKeys int64  `json:"found_keys"`
		TotalKeys int64  `json:"total_keys"`
	}
	if json.Unmarshal(body, &response) != nil || response.Status != "completed" {
		return result, false
	}
	return plan.PrefetchResult{FoundKeys: response.FoundKeys, TotalKeys: response.TotalKeys}, true
}
