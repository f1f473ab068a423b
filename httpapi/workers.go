package httpapi

import (
	"cmp"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"uuid"

	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/syncutil/share"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
	"github.com/kvctrl/kvctrl/registry"
)

// workerInfo is a worker in LMCache's format.
type workerInfo struct {
	Instance      string       `json:"instance_id"`
	Worker        int64        `json:"worker_id"`
	IP            string       `json:"ip"`
	Port          int64        `json:"port"`
	PeerInitURL   *string      `json:"peer_init_url"`
	Registered    rest.Seconds `json:"registration_time"`
	LastHeartbeat rest.Seconds `json:"last_heartbeat_time"`
}

func infoOf(w registry.WorkerInfo) workerInfo {
	return workerInfo{
		Instance: w.Instance, Worker: w.Worker, IP: w.IP, Port: w.Port, PeerInitURL: w.PeerInitURL,
		Registered: rest.Seconds(w.Registered), LastHeartbeat: rest.Seconds(w.LastHeartbeat),
	}
}

// countedWorker is a worker in /controller/workers.
type countedWorker struct {
	workerInfo
	Keys int64 `json:"key_count"`
	// Not in LMCache, and only present where something is wrong.
	Unregistered bool   `json:"unregistered,omitempty"`
	Rival        string `json:"rival,omitempty"`
	// Not in LMCache, and only present with the engine plugin.
	Plugin          bool `json:"plugin,omitempty"`
	ReleasesPins    bool `json:"releases_pins,omitempty"`
	SeparatesScopes bool `json:"separates_scopes,omitempty"`
	// Only present if the plugin's version is known.
	PluginProtocol int64 `json:"plugin_protocol,omitempty"`
	PluginOutdated bool  `json:"plugin_outdated,omitempty"`
}

func counted(w registry.WorkerInfo) countedWorker {
	return countedWorker{
		workerInfo:      infoOf(w),
		Keys:            w.Keys,
		Unregistered:    w.Unregistered,
		Rival:           w.Rival,
		Plugin:          w.Plugin,
		ReleasesPins:    w.ReleasesPins,
		SeparatesScopes: w.SeparatesScopes,
		PluginProtocol:  w.PluginProtocol,
		PluginOutdated:  pluginwire.IsOutdated(w.PluginProtocol),
	}
}

// Workers is the response of GET /controller/workers.
type Workers struct {
	Workers []countedWorker `json:"workers"`
	Total   int             `json:"total_count"`
}

// allInstances is the name that stands for all instances in /query_worker_info. An instance
// that has this name can only be queried through /controller/workers.
const allInstances = "all"

// queryWorkerInfo returns the workers of one instance by rank, or the requested ones in the
// order of the request. For all instances, it returns them in order of registration.
func (s *Server) queryWorkerInfo(w http.ResponseWriter, r *http.Request, vs rest.Values) error {
	if err := s.WaitForConsistency(w, r, rest.QueryOf(r)); err != nil {
		return err
	}
	if vs["worker_ids"].OverflowsInt64() {
		return &rest.UnparsableBodyError{Why: "the worker id does not fit in 64 bits"}
	}
	infos := workerInfos(s.opts.State.Registry(), vs["instance_id"].Str, vs["worker_ids"].Ints)
	return s.WriteJSON(w, http.StatusOK, struct {
		EventID string       `json:"event_id"`
		Workers []workerInfo `json:"worker_infos"`
	}{"QueryWorkerInfo" + uuid.New().String(), infos})
}

// workerInfos lists workers. Repeated ids are returned repeatedly, unknown ones are
// omitted, and no ids means all workers.
func workerInfos(reg *registry.Registry, instance string, ids []int64) []workerInfo {
	out := []workerInfo{}
	var instances [][]registry.WorkerInfo
	switch instance {
	case allInstances:
		for _, inst := range reg.Instances() {
			instances = append(instances, inst.Workers)
		}
	case "": // No instance has an empty name, but Registry.Workers would return all workers for it.
	default:
		workers := reg.Workers(instance)
		slices.SortFunc(workers, func(a, b registry.WorkerInfo) int { return cmp.Compare(a.Worker, b.Worker) })
		instances = append(instances, workers)
	}
	for _, workers := range instances {
		if len(ids) == 0 {
			for _, w := range workers {
				out = append(out, infoOf(w))
			}
			continue
		}
		byID := make(map[int64]registry.WorkerInfo, len(workers))
		for _, w := range workers {
			byID[w.Worker] = w
		}
		for _, id := range ids {
			if w, known := byID[id]; known {
				out = append(out, infoOf(w))
			}
		}
	}
	return out
}

// queryInstance returns the first registered instance that has a worker at the given
// address.
func (s *Server) queryInstance(w http.ResponseWriter, r *http.Request, vs rest.Values) error {
	if err := s.WaitForConsistency(w, r, rest.QueryOf(r)); err != nil {
		return err
	}
	ip := vs["ip"].Str
	instance, known := s.opts.State.Registry().InstanceByIP(ip)
	if !known {
		return rest.Problemf(codeUnknownAddress, "no worker is registered at address %q", ip)
	}
	return s.WriteJSON(w, http.StatusOK, struct {
		EventID string `json:"event_id"`
		Res     string `json:"res"`
	}{"QueryInst" + uuid.New().String(), instance})
}

// workers lists workers in order of registration. As in LMCache, a worker id without an
// instance is ignored.
func (s *Server) workers(w http.ResponseWriter, r *http.Request) error {
	q := rest.QueryOf(r)
	instance, byInstance := q.Get("instance_id")
	worker, byWorker := q.Integer("worker_id")
	if err := s.WaitForConsistency(w, r, q); err != nil {
		return err
	}
	reg := s.opts.State.Registry()
	if byInstance && byWorker {
		info, known := reg.Worker(registry.WorkerRef{Instance: instance, Worker: worker})
		if !known {
			return &rest.Problem{Code: codeUnknownWorker, Plain: true,
				Detail: fmt.Sprintf("Worker (%s, %d) not found", instance, worker)}
		}
		return s.WriteJSON(w, http.StatusOK, counted(info))
	}
	list := []countedWorker{}
	namesEmptyInstance := byInstance && instance == "" // Registry.Workers would return all workers for it.
	if !namesEmptyInstance {
		for _, info := range reg.Workers(instance) {
			list = append(list, counted(info))
		}
	}
	if byInstance && len(list) == 0 {
		return &rest.Problem{Code: codeUnknown, Plain: true,
			Detail: fmt.Sprintf("No workers found for instance %s", instance)}
	}
	return s.WriteJSON(w, http.StatusOK, Workers{list, len(list)})
}

// keyStats counts keys; a chunk counts once per worker and location.
func (s *Server) keyStats(w http.ResponseWriter, r *http.Request) error {
	if err := s.WaitForConsistency(w, r, rest.QueryOf(r)); err != nil {
		return err
	}
	type row struct {
		Instance string `json:"instance_id"`
		Keys     int64  `json:"key_count"`
		Workers  int    `json:"worker_count"`
	}
	answer := struct {
		Keys      int64 `json:"total_key_count"`
		Instances int   `json:"total_instance_count"`
		Workers   int   `json:"total_worker_count"`
		Rows      []row `json:"instances"`
	}{Rows: []row{}}
	for _, inst := range s.opts.State.Registry().Instances() {
		answer.Keys += inst.Keys
		answer.Instances++
		answer.Workers += len(inst.Workers)
		answer.Rows = append(answer.Rows, row{inst.Instance, inst.Keys, len(inst.Workers)})
	}
	return s.WriteJSON(w, http.StatusOK, answer)
}

// Instances is the response of GET /instances.
type Instances struct {
	Instances []ListedInstance `json:"instances"`
}

// ListedInstance is an engine in GET /instances.
type ListedInstance struct {
	Instance string         `json:"instance_id"`
	Keys     int64          `json:"key_count"`
	Workers  []listedWorker `json:"workers"`
	// HitRate is nil if the engine does not report its tokens.
	HitRate *hitrate.EngineFigures `json:"hit_rate,omitempty"`
	// Disk is nil if the engine does not report one.
	Disk *ListedDisk `json:"disk,omitempty"`
}

type listedWorker struct {
	Worker          int64                   `json:"worker_id"`
	IP              string                  `json:"ip"`
	Port            int64                   `json:"port"`
	PeerInitURL     *string                 `json:"peer_init_url"`
	Liveness        registry.Liveness       `json:"liveness"`
	SyncState       string                  `json:"sync_state"`
	SyncFailures    int                     `json:"sync_failures"`
	Unregistered    bool                    `json:"unregistered,omitempty"`
	Rival           string                  `json:"rival,omitempty"`
	Plugin          bool                    `json:"plugin,omitempty"`
	ReleasesPins    bool                    `json:"releases_pins,omitempty"`
	SeparatesScopes bool                    `json:"separates_scopes,omitempty"`
	PluginProtocol  int64                   `json:"plugin_protocol,omitempty"`
	PluginOutdated  bool                    `json:"plugin_outdated,omitempty"`
	Registered      rest.Seconds            `json:"registration_time"`
	LastHeartbeat   rest.Seconds            `json:"last_heartbeat_time"`
	Keys            int64                   `json:"key_count"`
	Locations       []registry.LocationInfo `json:"locations"`
}

func listedWorkerOf(w registry.WorkerInfo) listedWorker {
	return listedWorker{
		Worker:          w.Worker,
		IP:              w.IP,
		Port:            w.Port,
		PeerInitURL:     w.PeerInitURL,
		Liveness:        w.Liveness,
		SyncState:       w.SyncState,
		SyncFailures:    w.SyncFailures,
		Unregistered:    w.Unregistered,
		Rival:           w.Rival,
		Plugin:          w.Plugin,
		ReleasesPins:    w.ReleasesPins,
		SeparatesScopes: w.SeparatesScopes,
		PluginProtocol:  w.PluginProtocol,
		PluginOutdated:  pluginwire.IsOutdated(w.PluginProtocol),
		Registered:      rest.Seconds(w.Registered),
		LastHeartbeat:   rest.Seconds(w.LastHeartbeat),
		Keys:            w.Keys,
		Locations:       append([]registry.LocationInfo{}, w.Locations...), // [] in JSON, never null
	}
}

// instances returns kvctrl's own, more detailed view of the fleet.
func (s *Server) instances(w http.ResponseWriter, r *http.Request) error {
	if err := s.WaitForConsistency(w, r, rest.QueryOf(r)); err != nil {
		return err
	}
	all := Instances{Instances: []ListedInstance{}}
	for _, inst := range s.opts.State.Registry().Instances() {
		row := ListedInstance{Instance: inst.Instance, Keys: inst.Keys, Workers: []listedWorker{},
			HitRate: s.opts.Reports.Engine(inst.Instance), Disk: s.diskOf(inst)}
		for _, worker := range inst.Workers {
			row.Workers = append(row.Workers, listedWorkerOf(worker))
		}
		all.Instances = append(all.Instances, row)
	}
	return s.WriteJSON(w, http.StatusOK, all)
}

// health asks every worker of an instance to check itself. It changes nothing and needs no leader. If some workers do
// not respond, the response is a 504 that names them. LMCache has no error code for that case, because it hangs.
func (s *Server) health(w http.ResponseWriter, r *http.Request, vs rest.Values) error {
	q := rest.QueryOf(r)
	deadline := q.Timeout()
	if err := q.Err(); err != nil {
		return err
	}
	if err := s.WaitForConsistency(w, r, q); err != nil {
		return err
	}
	instance := vs["instance_id"].Str
	release, err := s.AdmitFor(share.Target{Member: instance})
	if err != nil {
		return err
	}
	defer release()
	all, err := s.opts.Executor.Health(r.Context(), instance, deadline)
	if err != nil {
		return err
	}
	if err := r.Context().Err(); err != nil {
		return err
	}
	slices.SortFunc(all, func(a, b executor.WorkerHealth) int { return cmp.Compare(a.Worker, b.Worker) })
	if p := unresponsiveProblem(instance, all); p != nil {
		return p
	}
	return s.WriteJSON(w, http.StatusOK, struct {
		EventID string     `json:"event_id"`
		Codes   errorCodes `json:"error_codes"`
	}{"health" + uuid.New().String(), all})
}

// unresponsiveProblem returns a problem that names the workers that did not respond, or nil if all responded.
func unresponsiveProblem(instance string, all []executor.WorkerHealth) *rest.Problem {
	var faults []string
	worst := codeUnreachable
	for _, h := range all {
		var what string
		switch h.Code {
		case executor.CodeNotAnswering:
			what = "did not respond in time"
			worst = rest.CodeTimeout
		case executor.CodeNotSent:
			what = "was busy with an earlier command"
			worst = rest.CodeTimeout
		case executor.CodeNotReached:
			what = "could not be reached at its registered address"
		default:
			continue
		}
		faults = append(faults, fmt.Sprintf("worker %q/%d %s", instance, h.Worker, what))
	}
	if len(faults) == 0 {
		return nil
	}
	return &rest.Problem{Code: worst, Detail: strings.Join(faults, "; "), Plain: true, More: failedHealth(all)}
}

// failedHealth adds the results of /health to the answer if some workers did not answer.
type failedHealth []executor.WorkerHealth

func (h failedHealth) MarshalJSON() ([]byte, error) {
	return rest.PlainJSON(map[string]any{"error_codes": errorCodes(h)})
}

// errorCodes are worker ids with their codes, in ascending order of worker id.
type errorCodes []executor.WorkerHealth

func (c errorCodes) MarshalJSON() ([]byte, error) {
	codes := make([]string, len(c))
	for i, h := range c {
		codes[i] = fmt.Sprintf(`"%d":%d`, h.Worker, h.Code)
	}
	return []byte("{" + strings.Join(codes, ",") + "}"), nil
}
