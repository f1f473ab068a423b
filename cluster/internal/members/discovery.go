package members

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
	"github.com/kvctrl/kvctrl/internal/syncutil/parallel"
)

// discovery is the result of querying all addresses of --join. Two addresses may belong to one replica.
type discovery struct {
	localOnly *advisedError            // describes the first replica for which isLocalOnly is true
	duplicate *advisedError            // describes the first two replicas that have the same node ID
	empty     map[string]Description   // node ID -> replica that is in no cluster
	members   map[string]peer.Identity // node ID -> replica that is in a cluster
	missing   []string                 // addresses without a usable response, each with the reason
	// needsToken is true if one of the missing replicas has rejected this one's credentials.
	needsToken bool
}

// discoverAll queries all addresses of --join concurrently. The result excludes this replica.
func (m *Membership) discoverAll(ctx context.Context) discovery {
	type answer struct {
		Description
		err error
	}
	d := discovery{empty: map[string]Description{}, members: map[string]peer.Identity{}}
	seen := map[string]peer.Identity{m.NodeID: m.Identity()}
	for i, a := range parallel.Map(m.JoinURLs, func(url string) answer {
		description, err := m.discover(ctx, url)
		return answer{description, err}
	}) {
		url := m.JoinURLs[i]
		// An empty replica that has responded on its Raft port is reachable, whatever its address.
		isKnownReachable := a.err == nil && a.ClusterID == ""
		isSuspect := a.NodeID != m.NodeID && !isKnownReachable
		if d.localOnly == nil && isSuspect && isLocalOnly(url, a.PeerAddr) {
			d.localOnly = new(localOnlyError(url, a.Identity))
		}
		if first, ok := seen[a.NodeID]; !ok {
			seen[a.NodeID] = a.Identity
		} else if d.duplicate == nil && areDifferentReplicas(first, a.Identity) {
			d.duplicate = new(duplicateError(first, a.Identity))
		}
		switch {
		case a.err != nil: // REST errors already begin with the URL
			d.needsToken = d.needsToken || errors.Is(a.err, ErrNeedsToken)
			d.missing = append(d.missing, fmt.Sprintf("%s (%s)", url, strings.TrimPrefix(a.err.Error(), url+": ")))
		case a.NodeID == m.NodeID:
		case a.ClusterID != "":
			d.members[a.NodeID] = a.Identity
		case !a.NoVote:
			d.empty[a.NodeID] = a.Description
		}
	}
	return d
}

// discover identifies the replica at a REST URL. If that replica is in no cluster, discover also requests its
// Description over the peer port. If only that request fails, the result still has the identity.
func (m *Membership) discover(ctx context.Context, url string) (Description, error) {
	asking, cancel := context.WithTimeout(ctx, describeTimeout)
	defer cancel()
	who, err := m.Discover(asking, url)
	switch {
	case err != nil:
		return Description{}, err
	case who.NodeID == "" || who.PeerAddr == "":
		return Description{}, errors.New(
			"the response has no node id and peer address: check that the server is a kvctrld of the same release")
	case who.NodeID == m.NodeID && who.PeerAddr != m.Identity().PeerAddr:
		return Description{Identity: who}, fmt.Errorf(
			"duplicate node id %q, at peer address %s: give one of the two replicas a different --node-id",
			who.NodeID, who.PeerAddr)
	case who.NodeID == m.NodeID || who.ClusterID != "":
		return Description{Identity: who}, nil
	}
	description, err := m.Describe(ctx, who.Target())
	if err != nil {
		return Description{Identity: who}, fmt.Errorf("node %q is unreachable on its peer port %s: %w",
			who.NodeID, who.PeerAddr, err)
	}
	return description, m.checkAuthenticates(description)
}

// severalClusters is used instead of a cluster id if there is more than one.
const severalClusters = "*"

// clusterID returns the ID of the discovered cluster, "" if there is none, or severalClusters.
func (d discovery) clusterID() string {
	id := ""
	for _, i := range d.members {
		if id != "" && id != i.ClusterID {
			return severalClusters
		}
		id = i.ClusterID
	}
	return id
}

func (d discovery) clusters() string {
	var out []string
	for _, i := range d.members {
		out = append(out, fmt.Sprintf("node %q at %s is in %q", i.NodeID, i.URL, i.ClusterID))
	}
	slices.Sort(out) // an unchanged text is not logged again
	return strings.Join(out, ", ")
}

// checkReady returns an error if the replicas in set do not all expect the same number of
// replicas, or do not all see each other.
func (d discovery) checkReady(set []peer.Identity, expect int) error {
	var errs []error
	for _, i := range set {
		r, other := d.empty[i.NodeID]
		if !other {
			continue // this replica
		}
		if r.Expect != expect {
			errs = append(errs, fmt.Errorf("node %q at %s was started with --bootstrap-expect=%d, this one with %d",
				r.NodeID, r.URL, r.Expect, expect))
		}
		for _, o := range set {
			if o.NodeID != r.NodeID && !slices.Contains(r.Sees, o.NodeID) {
				errs = append(errs, fmt.Errorf("node %q at %s does not see node %q yet", r.NodeID, r.URL, o.NodeID))
			}
		}
	}
	return errors.Join(errs...)
}

// summary formats the discovered and the missing replicas for a log message.
func (d discovery) summary(seen []peer.Identity) string {
	var out []string
	for _, i := range seen {
		out = append(out, fmt.Sprintf("%q at %s", i.NodeID, i.URL))
	}
	return fmt.Sprintf("seen: %s; %s", strings.Join(out, ", "), d.missingText())
}

func (d discovery) missingText() string {
	if len(d.missing) == 0 {
		return "none missing"
	}
	return "missing: " + strings.Join(d.missing, ", ")
}
