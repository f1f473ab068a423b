package loadgen

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// countKeys requests from a controller the number of keys held by the instances whose names start with prefix.
func countKeys(ctx context.Context, url, prefix string) (keys uint64, err error) {
	ctx, cancel := context.WithTimeout(ctx, 60*time.Second)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url+"/controller/key-stats", nil)
	if err != nil {
		return 0, err
	}
	if name, value, ok := strings.Cut(strings.TrimSpace(authorization()), ": "); ok {
		req.Header.Set(name, value)
	}
	resp, err := http.DefaultClient.Do(req)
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
		return 0, fmt.Errorf("get key counts from %s: status %s", url, resp.Status)
	}
	if err := json.NewDecoder(resp.Body).Decode(&stats); err != nil {
		return 0, fmt.Errorf("get key counts from %s: %w", url, err)
	}
	for _, i := range stats.Instances {
		if strings.HasPrefix(i.Instance, prefix) {
			keys += i.Keys
		}
	}
	return keys, nil
}

// awaitKeyCount waits until a controller reports want keys. It fails if the count stops making progress.
func awaitKeyCount(ctx context.Context, url, prefix string, want uint64) error {
	const patience = 30 * time.Second
	seen, since := uint64(0), time.Now()
	for {
		asked := time.Now()
		keys, err := countKeys(ctx, url, prefix)
		if err != nil {
			return err
		}
		if keys == want {
			return nil
		}
		if keys != seen {
			seen, since = keys, time.Now()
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
