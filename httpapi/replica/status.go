package replica

import (
	"context"
	"net"
	"net/http"
	"slices"
	"strconv"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/httpapi/internal/admission"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

// Status is the response of GET /admin/status. Both planes' ports return the same response, except for Plane.
type Status struct {
	cluster.Status
	Workers   int   `json:"workers"`
	Keys      int64 `json:"keys"`
	Servers   int   `json:"servers"`
	ChunkSize int64 `json:"chunk_size"` // chunk size of the MP servers; 0 until an engine reports it
	Whoami
	Plane    Plane             `json:"plane"` // plane of the responding port
	Ports    Ports             `json:"ports"`
	Hash     *promptkeys.Stats `json:"hash,omitempty"` // detected hash profiles of in-process engines
	Problems []problem.Problem `json:"problems"`
	// EnginePortsClosed is true if the replica runs with in-process=false.
	EnginePortsClosed bool         `json:"engine_ports_closed,omitempty"`
	PrefixStore       *PrefixStore `json:"prefix_store,omitempty"`
	// Routing is nil without --kv-events-map and --vllm-events.
	Routing *Routing `json:"routing,omitempty"`
	// HitRate is nil until the leader has scraped the MP servers.
	HitRate *hitrate.Report `json:"hit_rate,omitempty"`
	// EngineHitRate is nil without in-process engines.
	EngineHitRate *hitrate.EngineReport `json:"engine_hit_rate,omitempty"`
	// DefaultHost is Planes.DefaultHost.
	DefaultHost string `json:"default_host,omitempty"`
}

// PrefixStore describes the token IDs and parents that one replica has for the chunks of MP servers.
type PrefixStore struct {
	Condition string `json:"condition"`       // ok, budget_reached, disk_full, disk_error, disk_slow or damaged
	Error     string `json:"error,omitempty"` // error of the last write, if it failed

	CachedChunks int64 `json:"cached_chunks"`
	WithTokenIDs int64 `json:"with_token_ids"` // cached chunks whose token IDs are known
	WithParent   int64 `json:"with_parent"`    // cached chunks whose token IDs and parent are known
	Traceable    int64 `json:"traceable"`      // cached chunks whose whole prefix is known

	StoredChunks int64 `json:"stored_chunks"`
	UsedBytes    int64 `json:"used_bytes"`
	BudgetBytes  int64 `json:"budget_bytes"`

	// These count chunks since the process started.
	Rejected  uint64 `json:"rejected_chunks"`
	Damaged   uint64 `json:"damaged_chunks"`
	Fetched   uint64 `json:"fetched_chunks"`
	Learned   uint64 `json:"learned_chunks"`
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

// Engines is the controller plane, for in-process engines. Servers is the coordinator plane, for MP servers.
const (
	Engines Plane = "engines"
	Servers Plane = "mp_servers"
)

// Planes connects the servers of one process, so that the status of each server covers all planes.
type Planes struct {
	// DefaultHost is the only address that the replica listens on, if that results from the default of --host.
	DefaultHost string

	reporters    []planeReporter
	checks       []func() []problem.Finding
	leaderChecks []func() []problem.Finding
	watch        problemWatch
	decoders     *admission.Decoders // The planes share the cores, too.
}

// AddCheck adds a source of problems that only this replica can observe. The detail of each must continue a sentence
// that begins with the replica's name. check must not block. Call AddCheck before any server starts serving.
func (p *Planes) AddCheck(check func() []problem.Finding) { p.checks = append(p.checks, check) }

// planeReporter contributes one plane's port, counts and problems to the status.
type planeReporter struct {
	plane    Plane
	port     func() int
	describe func(*Status, *Problems)
	history  *activityHistory
}

// Describe registers this server's plane. For each status request to any server of the process, describe fills in
// the plane's fields of the Status and adds its problems. Call Describe before any server starts serving.
func (s *Server) Describe(plane Plane, describe func(*Status, *Problems)) {
	s.plane = plane
	reporter := planeReporter{plane: plane, port: s.port, describe: describe, history: &s.history}
	s.opts.Planes.reporters = append(s.opts.Planes.reporters, reporter)
	s.opts.Planes.AddCheck(s.portProblems)
	s.opts.Planes.AddCheck(s.overloadProblems)
}

// port returns the port that the server listens on, or 0 before Open.
func (s *Server) port() int {
	_, port, _ := net.SplitHostPort(s.Addr())
	n, _ := strconv.Atoi(port)
	return n
}

// Status returns this replica's view of the cluster and its own identity.
func (s *Server) Status() (cluster.Status, Whoami) {
	st := s.opts.Node.Status()
	if st.Nodes == nil {
		st.Nodes = []cluster.NodeStatus{}
	}
	me := s.opts.Node.Identity()
	return st, Whoami{ClusterID: me.ClusterID, PeerAddr: me.PeerAddr, URL: me.URL}
}

// The values of the problems parameter.
const (
	problemsSummary  = "summary"
	problemsDetailed = "detailed"
)

// adminStatus handles GET /admin/status.
func (s *Server) adminStatus(w http.ResponseWriter, r *http.Request) error {
	q := rest.QueryOf(r)
	inDetail := q.Choice("problems", []string{problemsSummary, problemsDetailed}) == problemsDetailed
	if err := q.Err(); err != nil {
		return err
	}
	if !inDetail {
		return s.WriteJSON(w, http.StatusOK, s.FullStatus(r.Context()))
	}
	st, problems := s.statusAndProblems(r.Context())
	return s.WriteJSON(w, http.StatusOK, struct {
		Status
		Problems []detailedProblem `json:"problems"`
	}{st, s.clusterProblems(r.Context(), problems, st.Nodes)})
}

// FullStatus returns the status of the cluster and of all planes, with the problems and notices.
func (s *Server) FullStatus(ctx context.Context) Status {
	st, _ := s.StatusAndFindings(ctx)
	return st
}

// StatusAndFindings is like FullStatus, and also returns the problems and notices with one entry for each subject. The
// caller must not change them.
func (s *Server) StatusAndFindings(ctx context.Context) (Status, []problem.Finding) {
	st, problems := s.statusAndProblems(ctx)
	st.Problems = problems.List()
	return st, problems.findings
}

// statusAndProblems returns the status without its list of problems, and the problems separately.
func (s *Server) statusAndProblems(ctx context.Context) (Status, *Problems) {
	st, ofCluster := s.checkCluster()
	ofFleet := s.checkFleet(ctx, &st)
	findings := slices.Concat(ofCluster, ofFleet)
	s.opts.Planes.addHostAdvice(findings)
	return st, &Problems{findings: findings}
}

// checkCluster returns the status of the cluster without the planes, and its problems.
func (s *Server) checkCluster() (Status, []problem.Finding) {
	clusterStatus, me := s.Status()
	st := Status{Status: clusterStatus, Whoami: me, Plane: s.plane, DefaultHost: s.opts.Planes.DefaultHost}
	var problems Problems
	s.addClusterProblems(&st, &problems)
	return st, s.opts.Planes.watch.cluster.Lasting(problems.findings, time.Now())
}

// checkFleet adds all planes to a status, and returns their problems.
func (s *Server) checkFleet(ctx context.Context, st *Status) []problem.Finding {
	var problems Problems
	_, startingErr := s.opts.Node.Read(ctx, cluster.Read{})
	for _, p := range s.opts.Planes.reporters {
		p.describe(st, &problems)
		if p.plane == Engines {
			st.Ports.Engines = p.port()
		} else {
			st.Ports.Servers = p.port()
		}
	}
	s.addLeaderProblems(&problems)
	if startingErr != nil { // A partly restored state would produce false problems, so discard them.
		return nil
	}
	watch := &s.opts.Planes.watch
	now := time.Now()
	findings := watch.fleet.Lasting(problems.findings, now)
	watch.latest.Store(&fleetCheck{findings: findings, at: now, size: st.Servers + st.Workers})
	return findings
}
