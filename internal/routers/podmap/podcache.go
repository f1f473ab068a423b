package podmap

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"maps"
	"math/rand/v2"
	"net/url"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	// listPageSize is the maximum number of pods in one page of a list response.
	listPageSize = 500
	// listPageTimeout limits the request for one page.
	listPageTimeout = time.Minute
	// minWatchDuration is the shortest timeout that a watch request asks for. Each watch adds up to the same duration
	// at random. When the API server ends a watch, the next watch resumes at the last resourceVersion.
	minWatchDuration = 5 * time.Minute
	// watchGracePeriod is how long the client waits beyond a watch's timeout before it closes the connection itself.
	watchGracePeriod = 30 * time.Second
	// minRetryDelay and maxRetryDelay bound the exponential backoff before the pods are listed again.
	minRetryDelay = time.Second
	maxRetryDelay = 30 * time.Second
)

// podCache is a local copy of the pods that match a label selector. Like a client-go informer, it lists the pods once
// and then applies the changes from a watch.
//
// Concurrency: all methods may be called from any goroutine. run must be called only once.
type podCache struct {
	client   apiClient
	selector string
	log      hclog.Logger

	mu      sync.Mutex
	pods    map[string]kubePod // by kubePod.name; nil until the first list has completed
	syncErr error              // the reason why the cache is stale, or nil
}

// snapshot returns the cached pods, sorted by name. The result is nil if and only if the pods have not been listed yet.
func (c *podCache) snapshot() []kubePod {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.pods == nil {
		return nil
	}
	pods := slices.AppendSeq([]kubePod{}, maps.Values(c.pods))
	slices.SortFunc(pods, func(a, b kubePod) int { return cmp.Compare(a.name, b.name) })
	return pods
}

// isEmpty reports whether the pods have been listed, and none matches the selector.
func (c *podCache) isEmpty() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.pods != nil && len(c.pods) == 0
}

// syncError returns the error of the last failed list or watch, or nil if the cache has recovered since.
func (c *podCache) syncError() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.syncErr
}

// run keeps the cache up to date until ctx ends. After an error, it keeps the cached pods and retries with backoff.
func (c *podCache) run(ctx context.Context) {
	retry := backoff.Exponential{Initial: minRetryDelay, Max: maxRetryDelay}
	for ctx.Err() == nil {
		start := time.Now()
		err := c.listAndWatch(ctx)
		c.setSyncError(ctx, err)
		wasStable := time.Since(start) > maxRetryDelay
		if wasStable {
			retry.Reset()
		}
		backoff.Sleep(ctx, backoff.Jitter(retry.Next()))
	}
}

// listAndWatch lists the pods, and then runs one watch after another. It returns when the pods must be listed again:
// with an error if a request fails, or with nil if the resourceVersion has expired.
func (c *podCache) listAndWatch(ctx context.Context) error {
	resourceVersion, err := c.list(ctx)
	for err == nil && resourceVersion != "" && ctx.Err() == nil {
		start := time.Now()
		resourceVersion, err = c.watch(ctx, resourceVersion)
		// Avoid a busy loop if a proxy closes every watch at once.
		if time.Since(start) < minRetryDelay {
			backoff.Sleep(ctx, minRetryDelay)
		}
	}
	return err
}

// setSyncError records the outcome of a list or watch, and logs the start and the end of an outage. It ignores the
// outcome if ctx has ended, because the error then comes from the shutdown.
func (c *podCache) setSyncError(ctx context.Context, err error) {
	if ctx.Err() != nil {
		return
	}
	c.mu.Lock()
	previous := c.syncErr
	c.syncErr = err
	c.mu.Unlock()
	switch {
	case err != nil && previous == nil:
		c.log.Warn("cannot watch Kubernetes pods; keeping the last known pods and retrying",
			"selector", c.selector, "error", err)
	case err == nil && previous != nil:
		c.log.Info("Kubernetes pod watch resumed", "selector", c.selector)
	}
}

// podListPage is the subset of the Kubernetes v1.PodList schema that list decodes from JSON.
type podListPage struct {
	Metadata struct{ ResourceVersion, Continue string }
	Items    []podObject
}

// list fetches all matching pods page by page, and replaces the content of the cache. It returns the resourceVersion at
// which a watch must start. After an error, the cache is unchanged.
func (c *podCache) list(ctx context.Context) (resourceVersion string, err error) {
	pods := map[string]kubePod{}
	continueToken := ""
	for {
		page, err := c.fetchPage(ctx, continueToken)
		if err != nil {
			return "", err
		}
		for _, object := range page.Items {
			p := object.toKubePod()
			pods[p.name] = p
		}
		resourceVersion = page.Metadata.ResourceVersion
		continueToken = page.Metadata.Continue
		if continueToken == "" {
			break
		}
	}
	if resourceVersion == "" {
		return "", errors.New("the pod list has no resourceVersion: check that the URL is a Kubernetes API server")
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.pods = pods
	return resourceVersion, nil
}

// fetchPage requests one page of the pod list. continueToken is empty for the first page.
func (c *podCache) fetchPage(ctx context.Context, continueToken string) (podListPage, error) {
	ctx, cancel := context.WithTimeout(ctx, listPageTimeout)
	defer cancel()
	query := url.Values{"labelSelector": {c.selector}, "limit": {strconv.Itoa(listPageSize)}}
	if continueToken != "" {
		query.Set("continue", continueToken)
	}
	body, err := c.client.getPods(ctx, query)
	if err != nil {
		return podListPage{}, err
	}
	defer body.Close()
	var page podListPage
	err = json.NewDecoder(body).Decode(&page)
	return page, err
}

// watchEvent is one message in the response to a watch request.
type watchEvent struct {
	Type   string          // ADDED, MODIFIED, DELETED, BOOKMARK or ERROR
	Object json.RawMessage // a Status for ERROR, and otherwise a Pod
}

// watch applies the changes after resourceVersion to the cache, until the API server or the network ends the watch. It
// returns the resourceVersion at which the next watch must resume, or "" if the version has expired (410 Gone).
func (c *podCache) watch(ctx context.Context, resourceVersion string) (resumeAt string, err error) {
	duration := minWatchDuration + rand.N(minWatchDuration)
	ctx, cancel := context.WithTimeout(ctx, duration+watchGracePeriod)
	defer cancel()
	body, err := c.client.getPods(ctx, url.Values{
		"labelSelector":       {c.selector},
		"watch":               {"true"},
		"allowWatchBookmarks": {"true"},
		"resourceVersion":     {resourceVersion},
		"timeoutSeconds":      {strconv.Itoa(int(duration.Seconds()))},
	})
	if statusErr, ok := errors.AsType[*statusError](err); ok && statusErr.isExpired() {
		return "", nil
	}
	if err != nil {
		return "", err
	}
	defer body.Close()
	c.setSyncError(ctx, nil)

	decoder := json.NewDecoder(body)
	for {
		var event watchEvent
		if err := decoder.Decode(&event); err != nil {
			// The response has ended or was cut off, which is how every watch ends.
			return resourceVersion, nil
		}
		if event.Type == "ERROR" {
			statusErr := parseStatusError(0, event.Object)
			if statusErr.isExpired() {
				return "", nil
			}
			return "", statusErr
		}
		var object podObject
		if err := json.Unmarshal(event.Object, &object); err != nil {
			return "", err
		}
		resourceVersion = object.Metadata.ResourceVersion
		if event.Type != "BOOKMARK" {
			c.applyChange(object.toKubePod(), event.Type == "DELETED")
		}
	}
}

// applyChange adds or replaces a pod in the cache, or removes the pod if deleted is true.
func (c *podCache) applyChange(p kubePod, deleted bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if deleted {
		delete(c.pods, p.name)
		return
	}
	c.pods[p.name] = p
}
