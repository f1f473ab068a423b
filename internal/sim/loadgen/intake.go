package loadgen

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// countKeys asks a controller how many keys the workers hold.
func (e *Events) countKeys(ctx context.Context, client *http.Client, url string) (keys uint64, err error) {
	ctx, cancel := context.WithTimeout(ctx, 60*time.Second)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url+"/controller/key-stats", nil)
	if err != nil {
		return 0, err
	}
	if e.Token != "" {
		req.Header.Set("Authorization", "Bearer "+e.Token)
	}
	resp, err := client.Do(req)
	if err != nil {
		return 0, err
	}
	defer resp.Body.Close()
	var stats struct {
		Instances []struct {
			Instance string `json:"instance_id"`
			Keys     uint64 `json:"key_count"`
		} `json:"instances"`
	}
	if resp.StatusCode != http.StatusOK {
		body, _ := io.ReadAll(io.LimitReader(resp.Body, 200))
		return 0, fmt.Errorf("get key counts from %s: status %s: %s", url, resp.Status, bytes.TrimSpace(body))
	}
	if err := json.NewDecoder(resp.Body).Decode(&stats); err != nil {
		return 0, fmt.Errorf("get key counts from %s: %w", url, err)
	}
	for _, i := range stats.Instances {
		if strings.HasPrefix(i.Instance, e.Name) {
			keys += i.Keys
		}
	}
	return keys, nil
}

// awaitKeyCount waits until a controller reports want keys. It fails if the count stops making progress.
func (e *Events) awaitKeyCount(ctx context.Context, client *http.Client, url string, want uint64) error {
	const patience = 30 * time.Second
	var seen uint64
	since := time.Now()
	for {
		asked := time.Now()
		keys, err := e.countKeys(ctx, client, url)
		if err != nil {
			return err
		}
		if keys == want {
			return nil
		}
		if keys != seen {
			seen = keys
			since = time.Now()
		}
		if time.Since(since) > patience {
			return fmt.Errorf("%s has stayed at %d keys for %s, want %d: events were lost, or it counts differently",
				url, keys, patience, want)
		}
		// The request takes CPU time from the controller: use at most a tenth for it.
		if !backoff.Sleep(ctx, max(10*time.Millisecond, 9*time.Since(asked))) {
			return ctx.Err()
		}
	}
}
