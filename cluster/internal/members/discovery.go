package members

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
)

// discovery is the result of asking all addresses of --join. Two addresses may lead to one replica.
type discovery struct {
	empty   map[string]Description   // replicas in no cluster, by node id
	members map[string]peer.Identity // replicas in one, by node id
	missing []string                 // the other addresses, with the reason
}

// discoverAll asks all addresses of --join at the same time. The result does not include this
// replica.
func (m *Membership) discoverAll(ctx context.Context) discovery {
	type answer struct {
		Description
		err error
	}
	d := discovery{empty: map[string]Description{}, members: map[string]peer.Identity{}}
	for i, a := range AskAll(m.JoinURLs, func(url string) answer {
		there, err := m.discover(ctx, url)
		return answer{there, err}
	}) {
		switch url := m.JoinURLs[i]; {
		case a.err != nil: // REST errors already begin with the URL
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

// discover asks the replica at one address who it is, first by REST, then, if it is in no cluster, over
// the peer port.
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
		return Description{}, fmt.Errorf(
			"duplicate node id %q, at peer address %s: give one of the two replicas a different --node-id",
			who.NodeID, who.PeerAddr)
	case who.NodeID == m.NodeID || who.ClusterID != "":
		return Description{Identity: who}, nil
	}
	there, err := m.Describe(ctx, who.Target())
	if err != nil {
		return Description{}, fmt.Errorf("node %q is unreachable on its peer port %s: %w",
			who.NodeID, who.PeerAddr, err)
	}
	return there, nil
}

// severalClusters is used instead of a cluster id if there is more than one.
const severalClusters = "*"

// clusterID returns the cluster that was found, "" if there is none.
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

// ready returns an error if the replicas in set do not all expect the same number of
// replicas, or do not all see each other.
func (d discovery) ready(set []peer.Identity, expect int) error {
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

// text lists the replicas that were found and those that are missing.
func (d discovery) text(seen []peer.Identity) string {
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
