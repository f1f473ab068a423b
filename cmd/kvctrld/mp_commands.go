package main

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/api"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// newMPCommands returns the verbs that only the plane of MP servers has.
func newMPCommands() []*remote {
	return []*remote{newDelete(), newPrefetch(), newUnpin(), newPins(), newQuota(), newChunkSize(), newDrain(),
		newWarm()}
}

// aboutChunks adds the flags that name the chunks of a prompt.
func (r *remote) aboutChunks() *remote {
	r.takesModel()
	r.takesPrompt()
	must(r.MarkFlagRequired("tokens"))
	return r
}

// chunks returns a request about the prompt, as the coordinator wants it. more has its further fields.
func (r *remote) chunks(rule variantRule, more map[string]any) (map[string]any, error) {
	tokens, err := r.readPrompt()
	if err != nil {
		return nil, err
	}
	m, err := r.oneModel(rule)
	body := m.prompt(tokens)
	maps.Copy(body, more)
	return body, err
}

// orderChunks sends an order for one MP server, and fails if the prompt has no chunk.
func (r *remote) orderChunks(path string, more map[string]any) ([]byte, error) {
	body, err := r.chunks(exactVariant, more)
	if err != nil {
		return nil, err
	}
	body["event_id"] = r.newEventID()
	answer, err := r.order(replica.Servers, http.MethodPost, path, body)
	v, err := into[struct{ Requested, Chunks int }](answer, r.otherKind(err, replica.Servers, body["instance_id"]))
	if err == nil && v.Requested+v.Chunks == 0 {
		err = errNoChunk
	}
	return answer, err
}

// await asks how an order is doing until it has ended.
func (r *remote) await(path string) (answer []byte, err error) {
	err = r.until(100*time.Millisecond, func() (bool, error) {
		answer, err = r.get(replica.Servers, path)
		now, err := into[struct{ Status string }](answer, err)
		return now.Status != "pending", err
	})
	return answer, err
}

// until looks how something is until it has ended. Replicas that do not answer for a while, or do not know of it yet,
// change nothing.
func (r *remote) until(each time.Duration, look func() (ended bool, err error)) error {
	for answered := time.Now(); ; {
		ended, err := look()
		switch {
		case r.Context().Err() != nil:
			return r.Context().Err()
		case err == nil && ended:
			return nil
		case err == nil:
			answered = time.Now()
		case !mayChange(err) || time.Since(answered) > r.client.patience:
			return err
		}
		if !backoff.For(r.Context(), each) {
			return r.Context().Err()
		}
	}
}

// mayChange reports whether the answer to a question may soon be another one.
func mayChange(err error) bool {
	switch refused := refusal(err); refused.status {
	case 0, http.StatusServiceUnavailable, http.StatusGatewayTimeout, http.StatusInternalServerError:
		return true
	default:
		return refused.code == "unknown_event"
	}
}

var errNoChunk = errors.New("nothing was done: the prompt is shorter than a chunk (kvctrld chunk-size shows the size)")

func newDelete() *remote {
	var tier string
	var force bool
	r := verb("delete INSTANCE --tokens ...", "delete a prompt's chunks on an MP server",
		func(r *remote, args []string) ([]byte, error) {
			return r.orderChunks("/cache/delete",
				map[string]any{"instance_id": args[0], "tier": strings.ToLower(tier), "force": force})
		}, func(w io.Writer, v struct{ Requested, Affected, Skipped int }) {
			kept := ""
			if v.Skipped > 0 {
				kept = fmt.Sprintf("; skipped %d pinned or locked keys (--force deletes those too)", v.Skipped)
			}
			rowf(w, "deleted %s of the prompt's %s%s", count(v.Affected, "key"), count(v.Requested, "chunk"), kept)
		})
	r.Flags().StringVar(&tier, "tier", "all",
		"cache tier to delete from: l1 (memory), l2 (disk or remote storage) or all")
	r.Flags().BoolVar(&force, "force", false, "also delete pinned and locked keys, and remove their pins")
	return r.aboutChunks()
}

func newPrefetch() *remote {
	var wait bool
	type job struct {
		ID     string `json:"request_id"`
		Chunks int
		Status string
		Found  int `json:"found_keys"`
		Total  int `json:"total_keys"`
	}
	r := verb("prefetch INSTANCE --tokens ...", "load a prompt's chunks into an MP server's memory (L1)",
		func(r *remote, args []string) ([]byte, error) {
			answer, err := r.orderChunks("/cache/prefetches", map[string]any{"instance_id": args[0]})
			now, err := into[job](answer, err)
			if err != nil || !wait || now.ID == "" {
				return answer, err
			}
			answer, err = r.await("/cache/prefetches/" + url.PathEscape(args[0]) + "/" + url.PathEscape(now.ID))
			if now, err = into[job](answer, err); err == nil && now.Found == 0 && now.Total > 0 {
				err = fmt.Errorf("nothing was loaded: %s found none of the prompt's %d keys, or has no free memory "+
					"for them (kvctrld lookup shows where the prompt is cached)", args[0], now.Total)
			}
			return answer, err
		}, func(w io.Writer, v job) {
			if v.Total == 0 && v.Status == "" {
				rowf(w, "started the prefetch of %d chunks", v.Chunks)
				return
			}
			rowf(w, "%d of the prompt's %d keys are in L1", v.Found, v.Total)
		})
	r.Flags().BoolVar(&wait, "wait", true, "wait until the chunks are loaded")
	return r.aboutChunks()
}

// moveServers moves a prompt between MP servers.
func (r *remote) moveServers(from, to string, keep bool) error {
	wait, _ := r.Flags().GetBool("wait")
	id, _ := r.Flags().GetString("event-id")
	body, err := r.chunks(everyVariant, map[string]any{"source_instance_id": from, "target_instance_id": to,
		"keep_source": keep, "event_id": cmp.Or(id, r.newEventID())})
	if err != nil {
		return err
	}
	if deadline, _ := r.Flags().GetDuration("deadline"); deadline > 0 {
		body["timeout_seconds"] = int64(math.Ceil(deadline.Seconds()))
	}
	type move struct {
		ID                       string `json:"move_id"`
		Requested                int
		Status, Error            string
		Loaded, Deleted, Skipped int
		Unconfirmed              int
	}
	answer, err := r.order(replica.Servers, http.MethodPost, "/cache/moves", body)
	now, err := into[move](answer, err)
	if now.Status == "noop" {
		return errNoChunk
	}
	if wait && err == nil {
		id = now.ID
		if answer, err = r.await("/cache/moves/" + url.PathEscape(id)); err != nil {
			return stillGoingOn(id, err)
		}
		now, err = into[move](answer, nil)
	}
	if err == nil && now.Status == "failed" {
		err = fmt.Errorf("event %q: %s", now.ID, now.Error)
	}
	return show(r, answer, err, func(w io.Writer, v move) {
		switch {
		case !wait:
			rowf(w, "move of %d chunks started (event %s)", v.Requested, v.ID)
		case keep:
			rowf(w, "copied %d chunks: %s has them in L1", v.Requested, to)
			if v.Unconfirmed > 0 {
				rowf(w, "%d keys that %s already had may be temporary copies", v.Unconfirmed, to)
			}
		default:
			rowf(w, "moved %d chunks: %s has them in L1, and %s deleted %d keys", v.Requested, to, from, v.Deleted)
			if v.Skipped > 0 {
				rowf(w, "%s kept %d keys: they are locked by a read, or their copies on %s may be temporary",
					from, v.Skipped, to)
			}
		}
	})
}

// quotas are what tenants store, and may store.
type quotas struct {
	rows   []api.TenantQuota
	others *float64 // of each tenant without a quota of its own; nil: no limit
}

func (r *remote) quotas() (q quotas, answer []byte, err error) {
	answer, err = r.get(replica.Servers, "/quota")
	all, err := into[struct {
		Rows []api.TenantQuota `json:"by_cache_salt"`
	}](answer, err)
	if err != nil {
		return q, nil, err
	}
	config, err := into[struct {
		Limit *float64 `json:"default_limit_gb"`
	}](r.get(replica.Servers, "/quota/config"))
	return quotas{all.Rows, config.Limit}, answer, err
}

// tenantOf is how a tenant is called here.
func tenantOf(q api.TenantQuota) string { return cmp.Or(q.Salt, "_default") }

// excess is how many GiB are over a quota that a tenant is to get; nil for none of its own.
func (q quotas) excess(tenant string, limit *float64) (gib float64) {
	if limit == nil && tenant != "_others" {
		limit = q.others
	}
	for _, x := range q.rows {
		if limit != nil && (tenant == tenantOf(x) || tenant == "_others" && !x.Exists) {
			gib += max(float64(x.Usage)-*limit, 0)
		}
	}
	return gib
}

func newQuota() *remote {
	r := newRemote("quota [TENANT [GIB | none]]",
		"show or set a tenant's L2 storage quota on MP servers", func(r *remote, args []string) error {
			if len(args) < 2 {
				return r.showQuotas(args)
			}
			return r.setQuota(args[0], args[1])
		})
	r.Long = "Without arguments, lists each tenant's L2 usage and quota. With TENANT, shows that tenant. With a size " +
		"in GiB, sets its quota; none removes the quota.\n\n" +
		"A tenant is identified by its cache_salt. The name _default stands for requests without a salt, and _others " +
		"sets the default quota for tenants that have none.\n\n" +
		"When a tenant exceeds its quota, its least recently used chunks are evicted."
	return r.asks()
}

func (r *remote) setQuota(tenant, text string) error {
	gib, isNumber := number(text)
	if !isNumber && !strings.EqualFold(text, "none") || gib < 0 {
		return misuse("invalid quota %q: want a number of GiB, or none", text)
	}
	limit, done := &gib, fmt.Sprintf("the quota of %s is %s GiB", tenant, strconv.FormatFloat(gib, 'f', -1, 64))
	if !isNumber {
		limit, done = nil, tenant+" has no quota"
	}
	now, _, err := r.quotas()
	if err != nil {
		return err
	}
	if over := now.excess(tenant, limit); over > 0 {
		if err := r.confirm("the new quota will evict %s GiB stored by %s",
			replica.GiB(over), tenant); err != nil {
			return err
		}
	}
	method, path, body := http.MethodPut, "/quota/"+url.PathEscape(tenant), map[string]any{"limit_gb": gib}
	switch {
	case tenant == "_others":
		path, body = "/quota/config", map[string]any{"default_limit_gb": limit}
	case !isNumber:
		method, body = http.MethodDelete, nil
	}
	answer, err := r.order(replica.Servers, method, path, body)
	return show(r, answer, err, func(w io.Writer, _ any) { row(w, done) })
}

// showQuotas lists tenants: all, or one.
func (r *remote) showQuotas(tenant []string) error {
	all, answer, err := r.quotas()
	return show(r, answer, err, func(w io.Writer, _ any) {
		row(w, "TENANT", "IN L2 (GIB)", "QUOTA (GIB)")
		for _, x := range all.rows {
			quota := "-"
			if x.Exists {
				quota = replica.GiB(float64(x.Limit))
			}
			if len(tenant) == 0 || tenant[0] == tenantOf(x) {
				row(w, tenantOf(x), replica.GiB(float64(x.Usage)), quota)
			}
		}
		if len(tenant) == 0 || tenant[0] == "_others" {
			quota := "none"
			if all.others != nil {
				quota = replica.GiB(*all.others)
			}
			row(w, "_others", "", quota)
		}
	})
}

func newChunkSize() *remote {
	r := verb("chunk-size [TOKENS]", "show or change the MP servers' chunk size, in tokens",
		func(r *remote, args []string) ([]byte, error) {
			answer, err := r.get(replica.Servers, "/admin/chunk-size")
			if err != nil || len(args) == 0 {
				return answer, err
			}
			size, err := strconv.ParseInt(args[0], 10, 64)
			if err != nil || size < 1 {
				return nil, misuse("invalid chunk size %q: want a positive number of tokens", args[0])
			}
			now, err := into[chunkSize](answer, nil)
			if err == nil && now.Size != 0 && now.Size != size {
				err = r.confirm("all chunks of %d tokens will be removed from the index, and all pins and leases "+
					"will end", now.Size)
			}
			if err != nil {
				return nil, err
			}
			return r.order(replica.Servers, http.MethodPost, "/admin/chunk-size", map[string]any{"chunk_size": size})
		}, func(w io.Writer, v chunkSize) {
			if v.Size == 0 {
				row(w, "not set yet; the first engine to start sets the chunk size")
			} else {
				row(w, v.Size)
			}
			v.pinOutcome.print(w)
		})
	r.Long = "Shows or changes the chunk size of the MP servers. The first engine to start sets the chunk size, and " +
		"engines with a different size fail to start.\n\n" +
		"Changing the size removes all chunks from the index and releases all pins and leases. Quotas are kept. " +
		"Afterwards, restart the MP servers with the new --chunk-size."
	return r.asks()
}

type chunkSize struct {
	Size int64 `json:"chunk_size"`
	pinOutcome
}
