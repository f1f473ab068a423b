package relay

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster/memberlist"
	"github.com/kvctrl/kvctrl/internal/osutil/atomicfile"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	// membersInterval is the average time between two requests for the cluster's members, and membersTimeout limits
	// each of them.
	membersInterval = 5 * time.Second
	membersTimeout  = 3 * time.Second
	// The addresses of an unchanged list are checked again after relocateInterval, or after locateRetry if a member was
	// out of reach.
	relocateInterval = 10 * time.Minute
	locateRetry      = 20 * time.Second
	// membersFile is the file in the data directory that holds savedMembers.
	membersFile = "replicas.json"
)

// savedMembers is what the relay has learned about the cluster. It is valid only for the same seeds, the URLs in
// --coordinator, because other seeds may belong to another cluster.
type savedMembers struct {
	Seeds     []string          `json:"seeds"`
	ClusterID string            `json:"cluster_id"`
	URLs      map[string]string `json:"replicas"` // by node ID
}

// memberWatcher adds the cluster's current members to the seeds of a replicaSet. It adds only addresses at which the
// expected replica has responded, and learns nothing through a proxy, which the operator has chosen as the way in.
type memberWatcher struct {
	replicas *replicaSet
	logger   hclog.Logger
	path     string

	known     savedMembers
	isUnsaved bool                // true if known differs from the file at path
	members   []memberlist.Member // the list for which the addresses were last checked
	locateAt  time.Time           // when to check them again, even if the list is unchanged
}

// newMemberWatcher returns a watcher that has added the replicas of the previous run.
func (r *Relay) newMemberWatcher() *memberWatcher {
	w := &memberWatcher{replicas: r.replicas, logger: r.Logger, path: filepath.Join(r.DataDir, membersFile)}
	w.known.Seeds = slices.Sorted(slices.Values(r.Replicas))
	var saved savedMembers
	text, _ := os.ReadFile(w.path) // Without a valid file, the relay starts with only the seeds.
	if json.Unmarshal(text, &saved) == nil && slices.Equal(saved.Seeds, w.known.Seeds) {
		w.known = saved
		w.replicas.setLearned(saved.URLs)
	}
	return w
}

// run follows the members until ctx ends. It logs a failure at the start, when a wrong address is the likely cause.
func (w *memberWatcher) run(ctx context.Context) {
	for isFirst := true; ctx.Err() == nil; isFirst = false {
		if err := w.refresh(ctx); isFirst && err != nil && !errors.Is(err, errNoMembers) && ctx.Err() == nil {
			w.logger.Warn("cannot reach the coordinator; still trying", "error", err)
		}
		backoff.Sleep(ctx, backoff.Jitter(membersInterval))
	}
}

// refresh asks the replicas in turn, until one lists the members.
func (w *memberWatcher) refresh(ctx context.Context) error {
	var errs []error
	list := w.replicas.list.Load()
	first := list.preferred.Load()
	for i := range int32(len(list.urls)) {
		replica := list.urls[list.indexAfter(first, i)]
		view, isDirect, err := w.fetch(ctx, replica)
		if err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", replica, err))
			continue
		}
		if !slices.Equal(view.Members, w.members) || time.Now().After(w.locateAt) {
			w.locateAll(ctx, view, replica.Scheme, isDirect)
		}
		if w.isUnsaved && w.save() == nil { // If the disk is full, the next refresh tries again.
			w.isUnsaved = false
		}
		return nil
	}
	return errors.Join(errs...)
}

// locateAll finds an address for each member. It prefers the seeds, so that no replica is listed under two names.
func (w *memberWatcher) locateAll(ctx context.Context, view memberlist.View, scheme string, isDirect bool) {
	seeds, someLeadElsewhere := w.identifySeeds(ctx, view.ClusterID)
	if len(seeds) == 0 && (someLeadElsewhere || !isDirect) {
		// The members' own addresses would bypass the operator's proxy, or belong to a former cluster.
		if w.members == nil || len(w.known.URLs) > 0 {
			w.logger.Info("using only --coordinator, which leads to a proxy, through NAT or to a new cluster")
			w.setKnown(nil)
		}
		w.members = view.Members
		w.locateAt = time.Now().Add(relocateInterval)
		return
	}
	urls := map[string]string{}
	delay := relocateInterval
	for _, member := range view.Members {
		address, ok := seeds[member.NodeID]
		if !ok {
			address, ok = w.locate(ctx, view, member, scheme)
		}
		if !ok {
			delay = locateRetry
			// The member may only be restarting, so keep its previous address.
			address, ok = w.known.URLs[member.NodeID]
			ok = ok && w.known.ClusterID == view.ClusterID
		}
		if ok {
			urls[member.NodeID] = address
		}
	}
	w.members = view.Members
	w.locateAt = time.Now().Add(delay)
	if !maps.Equal(urls, w.known.URLs) || w.known.ClusterID != view.ClusterID {
		w.known.ClusterID = view.ClusterID
		w.setKnown(urls)
		w.logger.Info("learned the cluster's replicas", "members", len(view.Members),
			"reachable", strings.Join(slices.Sorted(maps.Values(urls)), ","))
	}
}

// identifySeeds returns the URLs of the seeds that lead directly to a replica of the cluster, by node ID. It also
// reports whether any seed has responded through a proxy or for another cluster.
func (w *memberWatcher) identifySeeds(
	ctx context.Context, clusterID string,
) (urls map[string]string, someLeadElsewhere bool) {
	urls = map[string]string{}
	for _, seed := range w.replicas.seeds {
		view, isDirect, err := w.fetch(ctx, seed)
		if err != nil {
			continue
		}
		if isDirect && view.ClusterID == clusterID {
			urls[view.NodeID] = seed.String()
		} else {
			someLeadElsewhere = true
		}
	}
	return urls, someLeadElsewhere
}

// setKnown replaces the learned URLs, which are keyed by node ID.
func (w *memberWatcher) setKnown(urls map[string]string) {
	w.known.URLs = urls
	w.isUnsaved = true
	w.replicas.setLearned(urls)
}

// locate returns the URL of a member's port for MP servers, and whether the member has responded there. The URL that a
// member advertises may have its other REST port, which a firewall may block. locate therefore first tries the ports
// that the responding replica and the first seed use, and only then asks the member at its advertised URL.
func (w *memberWatcher) locate(
	ctx context.Context, view memberlist.View, member memberlist.Member, scheme string,
) (string, bool) {
	advertised, err := url.Parse(member.URL)
	if err != nil || advertised.Host == "" {
		return "", false
	}
	try := func(port int) (string, bool) {
		u := &url.URL{Scheme: scheme, Host: net.JoinHostPort(advertised.Hostname(), strconv.Itoa(port))}
		got, _, err := w.fetch(ctx, u)
		isMember := err == nil && got.ClusterID == view.ClusterID && got.NodeID == member.NodeID
		return u.String(), isMember && got.CoordinatorPort == port
	}
	seedPort, _ := strconv.Atoi(w.replicas.seeds[0].Port())
	for _, port := range slices.Compact([]int{view.CoordinatorPort, seedPort}) {
		if address, ok := try(port); ok {
			return address, true
		}
	}
	own, _, err := w.fetch(ctx, &url.URL{Scheme: scheme, Host: advertised.Host})
	if err != nil || own.CoordinatorPort == 0 {
		return "", false
	}
	return try(own.CoordinatorPort)
}

// errNoMembers means that a replica has responded without a list. It may be starting, or want a key that the relay has
// yet to see.
var errNoMembers = errors.New("no list of members")

// fetch returns a replica's view of the cluster. isDirect is false if the request went through a proxy.
func (w *memberWatcher) fetch(ctx context.Context, replica *url.URL) (view memberlist.View, isDirect bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, membersTimeout)
	defer cancel()
	dialed := replica.Host
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		GotConn: func(info httptrace.GotConnInfo) { dialed = info.Conn.RemoteAddr().String() },
	})
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, memberlist.Path, http.NoBody)
	if err != nil {
		return view, false, err
	}
	c, _ := w.replicas.keys.own()
	c.addTo(req.Header)
	resp, err := w.replicas.send(replica, req)
	if err != nil {
		return view, false, err
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(io.LimitReader(resp.Body, maxResponseBytes))
	if err != nil || resp.StatusCode != http.StatusOK || json.Unmarshal(text, &view) != nil || len(view.Members) == 0 {
		return view, false, errNoMembers
	}
	return view, view.LocalAddr == dialed, nil
}

// save replaces the file atomically.
func (w *memberWatcher) save() error {
	text, err := json.Marshal(w.known)
	if err != nil {
		return err
	}
	return atomicfile.Write(w.path, text)
}
