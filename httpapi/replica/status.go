package replica

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/google/uuid"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
)

// Status is the answer of /admin/status. The ports of both planes say the same, but for Plane.
type Status struct {
	cluster.Status
	Workers   int   `json:"workers"`
	Keys      int64 `json:"keys"`
	Servers   int   `json:"servers"`
	ChunkSize int64 `json:"chunk_size"` // of MP servers; 0 until the first engine has started
	Whoami
	Plane    Plane             `json:"plane"` // whose port has answered; "" if the replica is older
	Ports    Ports             `json:"ports"`
	Hash     *promptkeys.Stats `json:"hash,omitempty"` // how engines hash
	Problems []Problem         `json:"problems"`
	// PrefixStore is nil if the replica is of an earlier release.
	PrefixStore *PrefixStore `json:"prefix_store,omitempty"`
}

// PrefixStore describes the token IDs and parents that one replica has for the chunks of MP servers.
type PrefixStore struct {
	Condition string `json:"condition"`       // ok, budget_reached, disk_full, disk_error, disk_slow or damaged
	Error     string `json:"error,omitempty"` // of the last write, if it failed

	CachedChunks int64 `json:"cached_chunks"`
	WithTokenIDs int64 `json:"with_token_ids"` // of the cached chunks
	WithParent   int64 `json:"with_parent"`    // of those with token IDs

	StoredChunks int64 `json:"stored_chunks"`
	UsedBytes    int64 `json:"used_bytes"`
	BudgetBytes  int64 `json:"budget_bytes"`

	// These count chunks since the process started.
	Rejected  uint64 `json:"rejected_chunks"`
	Damaged   uint64 `json:"damaged_chunks"`
	Fetched   uint64 `json:"fetched_chunks"`
	Collected uint64 `json:"collected_chunks"`
}

// Whoami is this replica's identity in /admin/status, for replicas that look for a cluster
// to form or to join.
type Whoami struct {
	ClusterID string `json:"cluster_id"`
	PeerAddr  string `json:"peer_addr"`
	URL       string `json:"url"`
}

// Ports are the REST ports of a replica, 0 for a plane that it does not serve.
type Ports struct {
	Engines int `json:"engines"`
	Servers int `json:"mp_servers"`
}

// Plane is one of the two kinds of fleet that a replica serves.
type Plane string

// The planes.
const (
	Engines Plane = "engines"
	Servers Plane = "mp_servers"
)

// Planes are the REST servers of one process. Each says what is true of all of them.
type Planes struct{ all []described }

type described struct {
	plane    Plane
	port     func() int
	describe func(*Status, *Problems)
}

// Describe adds a plane to the status that all servers of this process show: how much there is, and what is wrong
// with it. Call it before any of them serves.
func (s *Server) Describe(plane Plane, describe func(*Status, *Problems)) {
	s.plane = plane
	s.opts.Planes.all = append(s.opts.Planes.all, described{plane, s.port, describe})
}

// port is where this server listens, or 0.
func (s *Server) port() int {
	_, port, _ := net.SplitHostPort(s.Addr())
	n, _ := strconv.Atoi(port)
	return n
}

// Status returns the cluster as seen by this replica, and who it is.
func (s *Server) Status() (cluster.Status, Whoami) {
	st := s.opts.Node.Status()
	if st.Nodes == nil {
		st.Nodes = []cluster.NodeStatus{}
	}
	me := s.opts.Node.Identity()
	return st, Whoami{me.ClusterID, me.PeerAddr, me.URL}
}

func (s *Server) adminStatus(w http.ResponseWriter, r *http.Request) error {
	seen, me := s.Status()
	st := Status{Status: seen, Whoami: me, Plane: s.plane}
	wrong := &Problems{}
	_, starting := s.opts.Node.Read(r.Context(), cluster.Read{})
	s.clusterProblems(&st, wrong)
	for _, p := range s.opts.Planes.all {
		to := wrong
		if starting != nil { // half a state looks as if much were wrong
			to = &Problems{}
		}
		p.describe(&st, to)
		if p.plane == Engines {
			st.Ports.Engines = p.port()
		} else {
			st.Ports.Servers = p.port()
		}
	}
	st.Problems = wrong.List()
	return s.WriteJSON(w, http.StatusOK, st)
}

// Problem is something that is wrong, and what to do about it. The page, kvctrld status and every port show the
// same ones.
type Problem struct {
	Reason
	Urgent bool `json:"urgent"` // false for a notice: a condition that clears by itself or was chosen
	// Node is the replica that alone knows of it; "" if all do.
	Node string `json:"node_id,omitempty"`
}

// Problems collects problems. The same one of several becomes one, with their number.
type Problems struct{ all []shared }

// shared is a problem that engines, servers or others have.
type shared struct {
	Problem
	kind    string
	names   []string
	differs bool // in its detail, such as how long it has lasted
}

// Add adds a problem of the cluster.
func (p *Problems) Add(x Problem) { p.all = append(p.all, shared{Problem: x}) }

// Of adds a problem that one of a kind has, such as an engine. In its advice, NAME stands for the name.
func (p *Problems) Of(kind, name string, x Problem) {
	i := slices.IndexFunc(p.all,
		func(s shared) bool { return s.kind == kind && s.Code == x.Code && s.Advice == x.Advice })
	if i < 0 {
		p.all = append(p.all, shared{x, kind, []string{name}, false})
		return
	}
	same := &p.all[i]
	same.names, same.differs = append(same.names, name), same.differs || same.Detail != x.Detail
}

// List returns the problems, urgent ones first.
func (p *Problems) List() []Problem {
	urgent, others := []Problem{}, []Problem{}
	for _, s := range p.all {
		switch len(s.names) {
		case 0:
		case 1:
			s.Detail = fmt.Sprintf("%s %s: %s", s.kind, s.names[0], s.Detail)
			s.Advice = strings.ReplaceAll(s.Advice, "NAME", s.names[0])
		default:
			example := ""
			if s.differs {
				example = ", for example " + s.names[0]
			}
			s.Detail = fmt.Sprintf("%d %ss (%s)%s: %s", len(s.names), s.kind, List(s.names), example, s.Detail)
		}
		if s.Urgent {
			urgent = append(urgent, s.Problem)
		} else {
			others = append(others, s.Problem)
		}
	}
	return append(urgent, others...)
}

// Ago says how long something has lasted, in a word or two.
func Ago(d time.Duration) string {
	switch s := max(math.Round(d.Seconds()), 0); {
	case s < 120:
		return fmt.Sprintf("%.0f s", s)
	case s < 7200:
		return fmt.Sprintf("%.0f min", s/60)
	case s < 172800:
		return fmt.Sprintf("%.0f h", s/3600)
	default:
		return fmt.Sprintf("%.0f days", s/86400)
	}
}

// called is what people call a replica: its id, or its address if the id was generated.
func called(n cluster.NodeStatus) string {
	if u, err := url.Parse(n.URL); err == nil && u.Host != "" && uuid.Validate(n.NodeID) == nil {
		return u.Host
	}
	return n.NodeID
}

const (
	farBehind    = 20000              // entries, as in deploy/alerts.yml
	longUnheard  = 5 * time.Second    // since a follower heard of its leader
	soonExpired  = 7 * 24 * time.Hour // of certificates
	leastVoters  = 3                  // of which one may fail
	lostQuorum   = "docs/runbook.md#recovering-from-quorum-loss"
	RenewAdvice  = "replace the certificate files; no restart is needed"
	mib          = 1 << 20
	muchLessFree = 8 // times what a replica needs
)

// clusterProblems finds what is wrong with this replica and its cluster.
func (s *Server) clusterProblems(st *Status, to *Problems) {
	add := func(urgent bool, code, advice, format string, args ...any) {
		to.Add(Problem{Reason: Reason{code, fmt.Sprintf(format, args...), advice}, Urgent: urgent})
	}
	me := "this replica"
	if i := slices.IndexFunc(st.Nodes, func(n cluster.NodeStatus) bool { return n.NodeID == st.NodeID }); i >= 0 {
		me = "replica " + called(st.Nodes[i])
	}
	s.ownProblems(st.NodeID, me, to)
	ready := s.opts.Node.Ready()
	if errors.Is(ready, cluster.ErrForming) {
		add(true, "forming", "start the missing replicas; each replica must list all of them in --join", "%v", ready)
		return
	}
	if len(st.Nodes) == 0 {
		if ready != nil {
			add(true, "starting", "wait for startup to finish, and use another replica in the meantime", "%v", ready)
		}
		return
	}
	voters, silent := 0, []string{}
	var left []map[string]string // those that a lost quorum leaves, as in peers.json
	for _, n := range st.Nodes {
		if !n.Voter {
			continue
		}
		if voters++; n.Reachable != nil && !*n.Reachable {
			silent = append(silent, called(n))
		} else {
			left = append(left, map[string]string{"id": n.NodeID, "address": n.PeerAddr})
		}
	}
	slices.Sort(silent)
	need := voters/2 + 1
	switch {
	case s.partitioned():
		add(true, "partitioned",
			"check the other replicas' status and the network between the replicas; if the other machines have "+
				"failed, the cluster has lost quorum ("+lostQuorum+")",
			"%s is partitioned from the rest of the cluster: its lookups are stale, and it sends its clients to "+
				"other replicas", me)
	case st.Leader.NodeID != "":
		for _, n := range st.Nodes {
			if n.Reachable != nil && !*n.Reachable {
				since, more := "", ""
				if n.LastContactMS != nil {
					since = " (no contact for " + Ago(time.Duration(*n.LastContactMS)*time.Millisecond) + ")"
				}
				if n.Voter && voters-len(silent) == need {
					more = "; one more failure will lose quorum and block writes"
				}
				add(true, "replica_silent",
					"start the replica, or restart it if it hangs; if its disk is lost, start it with an "+
						"empty data directory",
					"replica %s is unreachable%s%s", called(n), since, more)
			} else if n.Lag != nil && *n.Lag > farBehind {
				add(true, "replica_behind",
					"no action needed while the lag is shrinking; otherwise the replica's disk or network is too slow",
					"replica %s is %d entries behind", called(n), *n.Lag)
			}
		}
	case voters-len(silent) < need:
		peers, _ := json.Marshal(left)
		add(true, "no_quorum", fmt.Sprintf("start %s. Only if they are permanently lost: "+
			"stop the remaining replicas, write %s to peers.json in their data directories, and start them (%s)",
			strings.Join(silent, " or "), peers, lostQuorum),
			"quorum lost, so there is no leader (unreachable: %s; voters: %d): lookups still work, but "+
				"writes are blocked",
			List(silent), voters)
	default:
		add(true, "no_leader",
			"wait a few seconds; if no leader is elected, check that the replicas can reach each other's peer ports",
			"the cluster has no leader: commands and events wait until one is elected; lookups still work")
	}
	for _, f := range st.Foreign {
		add(true, "foreign", "keep the data of one cluster: on each replica of the other, stop it, move its data "+
			"directory away and start it again. If the clusters should stay separate, correct --join",
			"%s is listed in --join but belongs to another cluster, %s", cmp.Or(f.URL, f.PeerAddr), f.ClusterID)
	}
	if voters < leastVoters {
		add(false, "few_replicas", "run three replicas to tolerate the loss of one: docs/operating.md",
			"no fault tolerance: every write needs %d of %d replicas", need, voters)
	}
	var versions []string
	for _, n := range st.Nodes {
		if n.Version != "" && !slices.Contains(versions, n.Version) {
			versions = append(versions, n.Version)
		}
	}
	if len(versions) > 1 {
		add(false, "versions", "finish the upgrade: docs/upgrades.md",
			"replicas run different versions: %s", List(versions))
	}
}

// ownProblems finds what nobody else knows about this replica.
func (s *Server) ownProblems(id, me string, to *Problems) {
	add := func(code, advice, format string, args ...any) {
		to.Add(Problem{Reason{code, me + " " + fmt.Sprintf(format, args...), advice}, true, id})
	}
	c := s.opts.Node.Counters()
	for _, end := range slices.CompactFunc([]time.Time{c.PeerCertificateEnd, s.CertificateEnd()}, time.Time.Equal) {
		switch left := time.Until(end); {
		case end.IsZero() || left > soonExpired:
		case left > 0:
			add("certificate_expires", RenewAdvice, "has a certificate that expires in %s", Ago(left))
		default:
			add("certificate_expired", RenewAdvice, "has a certificate that expired %s ago, so connections to it fail",
				Ago(-left))
		}
	}
	if c.FreeBytes > 0 && c.FreeBytes < muchLessFree*c.MinFreeBytes {
		add("disk_fills", "free up space on the disk that holds its data directory",
			"has %d MiB of free disk space, and stops at %d MiB",
			c.FreeBytes/mib, c.MinFreeBytes/mib)
	}
	fresh, err := s.opts.Node.Read(s.Life, cluster.Read{})
	if _, led := s.opts.Node.Leader(); err == nil && led && !s.opts.Node.IsLeader() && fresh.Staleness > longUnheard &&
		fresh.Staleness != cluster.StalenessUnknown {
		add("stale", "check the network between this replica and the leader; other replicas have newer state",
			"has received no update from the leader for %s", Ago(fresh.Staleness))
	}
}

// Reason is one finding of a diagnosis: what was observed, and what to do about it.
type Reason struct {
	Code   string `json:"code"`
	Detail string `json:"detail"`
	Advice string `json:"advice"`
}

// Reasons are the findings of a diagnosis, the most certain first.
type Reasons []Reason

// Add adds a finding. The format is that of its detail.
func (r *Reasons) Add(code, advice, format string, args ...any) {
	*r = append(*r, Reason{Code: code, Detail: fmt.Sprintf(format, args...), Advice: advice})
}

// maxListed is how many names are listed one by one.
const maxListed = 3

// List joins names, and abbreviates a long list.
func List(names []string) string {
	if len(names) <= maxListed {
		return strings.Join(names, ", ")
	}
	return fmt.Sprintf("%s and %d more", strings.Join(names[:maxListed], ", "), len(names)-maxListed)
}
