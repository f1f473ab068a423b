package podmap

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"maps"
	"math/rand/v2"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	listWait   = time.Minute     // for a page
	watchFor   = 5 * time.Minute // then Kubernetes ends it, and the next watch begins there
	firstPause = time.Second
	maxPause   = 30 * time.Second
	pageSize   = 500
)

// podList is a copy of the pods that a selector finds. It is kept up to date by Kubernetes' list
// and watch.
//
// Concurrency: any goroutine, but follow runs once.
type podList struct {
	api      api
	selector string
	log      hclog.Logger

	mu    sync.Mutex
	pods  map[string]pod // nil until the first list
	fault error          // why the pods are not followed now
}

// all returns the pods in the order of their names, or nil until they are known.
func (l *podList) all() []pod {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.pods == nil {
		return nil
	}
	all := slices.AppendSeq([]pod{}, maps.Values(l.pods))
	slices.SortFunc(all, func(a, b pod) int { return cmp.Compare(a.name, b.name) })
	return all
}

// isEmpty reports whether the pods have been listed, and there are none.
func (l *podList) isEmpty() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.pods != nil && len(l.pods) == 0
}

// failing returns why the pods are not followed now.
func (l *podList) failing() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.fault
}

// follow keeps the copy up to date until ctx ends. What is known stays while Kubernetes cannot be
// asked.
func (l *podList) follow(ctx context.Context) {
	retry := backoff.Exponential{Initial: firstPause, Max: maxPause}
	for ctx.Err() == nil {
		began := time.Now()
		l.note(ctx, l.listAndWatch(ctx))
		if time.Since(began) > maxPause { // it worked for a while
			retry.Reset()
		}
		backoff.For(ctx, backoff.Jitter(retry.Next()))
	}
}

// listAndWatch returns when the pods have to be listed again: with an error, or without one when
// Kubernetes has forgotten the changes since the last watch.
func (l *podList) listAndWatch(ctx context.Context) error {
	at, err := l.list(ctx)
	for err == nil && at != "" && ctx.Err() == nil {
		began := time.Now()
		at, err = l.watch(ctx, at)
		if time.Since(began) < firstPause { // something between us ends all of them
			backoff.For(ctx, firstPause)
		}
	}
	return err
}

// note logs when following the pods fails for the first time, and when it works again.
func (l *podList) note(ctx context.Context, err error) {
	if ctx.Err() != nil {
		return // it fails because it ends
	}
	l.mu.Lock()
	was := l.fault
	l.fault = err
	l.mu.Unlock()
	switch {
	case err != nil && was == nil:
		l.log.Warn("cannot watch Kubernetes pods; keeping the last known pods and retrying",
			"selector", l.selector, "error", err)
	case err == nil && was != nil:
		l.log.Info("Kubernetes pod watch resumed", "selector", l.selector)
	}
}

// list replaces all pods, and returns the version from which to watch.
func (l *podList) list(ctx context.Context) (at string, err error) {
	all := map[string]pod{}
	for next := ""; ; {
		var page struct {
			Metadata struct{ ResourceVersion, Continue string }
			Items    []podObject
		}
		if err := l.page(ctx, next, &page); err != nil {
			return "", err
		}
		for _, o := range page.Items {
			p := o.pod()
			all[p.name] = p
		}
		if next = page.Metadata.Continue; next == "" {
			at = page.Metadata.ResourceVersion
			break
		}
	}
	if at == "" {
		return "", errors.New("the pod list has no resourceVersion: check that the URL is a Kubernetes API server")
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.pods = all
	return at, nil
}

func (l *podList) page(ctx context.Context, next string, into any) error {
	ctx, cancel := context.WithTimeout(ctx, listWait)
	defer cancel()
	query := url.Values{"labelSelector": {l.selector}, "limit": {strconv.Itoa(pageSize)}}
	if next != "" {
		query.Set("continue", next)
	}
	body, err := l.api.pods(ctx, query)
	if err != nil {
		return err
	}
	defer body.Close()
	return json.NewDecoder(body).Decode(into)
}

// watch applies changes from a version on, until Kubernetes or the network ends it. It returns
// the version that it has reached, or "" when the changes since then are no longer known.
func (l *podList) watch(ctx context.Context, at string) (string, error) {
	period := watchFor + rand.N(watchFor)
	ctx, cancel := context.WithTimeout(ctx, period+maxPause)
	defer cancel()
	body, err := l.api.pods(ctx,
		url.Values{"labelSelector": {l.selector}, "watch": {"true"}, "allowWatchBookmarks": {"true"},
			"resourceVersion": {at}, "timeoutSeconds": {strconv.Itoa(int(period.Seconds()))}})
	if refused, ok := errors.AsType[*refusal](err); ok && refused.code == http.StatusGone {
		return "", nil
	}
	if err != nil {
		return "", err
	}
	defer body.Close()
	l.note(ctx, nil)
	for events := json.NewDecoder(body); ; {
		var e struct {
			Type   string
			Object json.RawMessage
		}
		if events.Decode(&e) != nil {
			return at, nil
		}
		if e.Type == "ERROR" {
			refused := refusalOf(0, e.Object)
			if refused.code == http.StatusGone {
				return "", nil
			}
			return "", refused
		}
		var o podObject
		if err := json.Unmarshal(e.Object, &o); err != nil {
			return "", err
		}
		at = o.Metadata.ResourceVersion
		if e.Type != "BOOKMARK" {
			l.apply(o.pod(), e.Type == "DELETED")
		}
	}
}

func (l *podList) apply(p pod, deleted bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if deleted {
		delete(l.pods, p.name)
		return
	}
	l.pods[p.name] = p
}

// podObject is what this reads of a pod, as Kubernetes writes it.
type podObject struct {
	Metadata struct {
		Name, Namespace, ResourceVersion string
		DeletionTimestamp                string
		Labels                           map[string]string
	}
	Spec struct {
		NodeName    string
		HostNetwork bool
	}
	Status struct {
		Phase           string
		PodIP, HostIP   string
		PodIPs, HostIPs []struct{ IP string }
		Conditions      []struct{ Type, Status string }
	}
}

func (o *podObject) pod() pod {
	p := pod{name: o.Metadata.Namespace + "/" + o.Metadata.Name, node: o.Spec.NodeName, hostNetwork: o.Spec.HostNetwork}
	if o.Status.Phase != "Succeeded" && o.Status.Phase != "Failed" { // others may have their addresses now
		p.ips, p.hostIPs = addresses(o.Status.PodIP, o.Status.PodIPs), addresses(o.Status.HostIP, o.Status.HostIPs)
	}
	for _, c := range o.Status.Conditions {
		if c.Type == "Ready" && c.Status == "True" {
			p.ready = o.Metadata.DeletionTimestamp == "" && p.ips[0].IsValid()
		}
	}
	name := o.Metadata.Labels["statefulset.kubernetes.io/pod-name"]
	if i := strings.LastIndexByte(name, '-'); i > 0 {
		if n, err := strconv.ParseUint(name[i+1:], 10, 16); err == nil {
			p.set, p.number = o.Metadata.Namespace+"/"+name[:i], int(n)
		}
	}
	return p
}

// addresses returns the main address first, which older versions of Kubernetes give alone.
func addresses(main string, all []struct{ IP string }) (ips [2]netip.Addr) {
	ips[0], _ = netip.ParseAddr(main)
	for _, other := range all {
		if ip, err := netip.ParseAddr(other.IP); err == nil && ip != ips[0] {
			ips[1] = ip
		}
	}
	return ips
}

// refusal is an answer of Kubernetes that is not what was asked for.
type refusal struct {
	code    int
	message string
}

func (r *refusal) Error() string {
	return "Kubernetes returned " + strconv.Itoa(r.code) + ": " + r.message
}

// refusalOf reads a Status of Kubernetes.
func refusalOf(code int, body []byte) *refusal {
	status := struct {
		Code    int
		Message string
	}{code, http.StatusText(code)}
	_ = json.Unmarshal(body, &status) // a proxy may answer in its own words
	return &refusal{status.Code, status.Message}
}
