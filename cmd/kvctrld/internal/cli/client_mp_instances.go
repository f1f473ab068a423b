package cli

import (
	"cmp"
	"io"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/api"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/encoding/bytesize"
)

// This file has the part of the instances command that lists MP servers and vLLM engines.

const bytesPerGiB = 1 << 30

// serverList is the response of the coordinator's GET /instances.
type serverList struct{ Instances []api.Instance }

// coordinatorStatus has the fields of the coordinator's GET /status that the CLI uses.
type coordinatorStatus struct {
	Ingest struct {
		Streams map[string]struct{} // IDs of the MP servers that have sent cache events
	}
	Registry struct {
		RegisteredServers int `json:"servers_registered"`
		// SecondsSinceHeartbeat maps server IDs to the age of their last heartbeat. It is empty if the replica could
		// not get the ages from the leader.
		SecondsSinceHeartbeat map[string]float64 `json:"seconds_since_heartbeat"`
	}
	Repair struct {
		Incomplete []api.Incomplete // tiers and pools whose index may be missing keys
	} `json:"healing"`
	VLLMEngines []replica.VLLMEngine `json:"vllm_engines"`
}

// formatEventStatus returns the EVENTS column for an MP server.
func (s *coordinatorStatus) formatEventStatus(serverID string) string {
	state, tiers := s.eventState(serverID)
	if len(tiers) > 0 {
		return "some lost (" + strings.Join(tiers, ", ") + ")"
	}
	return state
}

// eventState returns "none" if an MP server has sent no cache events, "some_lost" with the affected tiers after an
// event gap, and otherwise "complete".
func (s *coordinatorStatus) eventState(serverID string) (state string, tiers []string) {
	tiers = []string{}
	if _, hasStream := s.Ingest.Streams[serverID]; !hasStream {
		return "none", tiers
	}
	for _, pool := range s.Repair.Incomplete {
		// An L2 pool is also incomplete, without any lost event, if its content at the server's start is unknown.
		lostEvents := pool.Tier == "l1" || pool.Batches+pool.Events > 0
		if pool.Instance != nil && *pool.Instance == serverID && lostEvents && !slices.Contains(tiers, pool.Tier) {
			tiers = append(tiers, pool.Tier)
		}
	}
	if len(tiers) > 0 {
		return "some_lost", tiers
	}
	return "complete", tiers
}

// formatLastHeartbeat returns the age of an MP server's last heartbeat, such as "1.5s ago", or "-" if it is unknown.
func (s *coordinatorStatus) formatLastHeartbeat(serverID string) string {
	seconds, known := s.Registry.SecondsSinceHeartbeat[serverID]
	if !known {
		return "-"
	}
	return time.Duration(seconds*float64(time.Second)).Round(100*time.Millisecond).String() + " ago"
}

// listServers prints a table of the vLLM engines, if any, and a table of the MP servers with their cache usage and
// health.
func (c *clientCommand) listServers(filter nameFilter) error {
	response, err := c.listInstances(replica.Servers, filter)
	fleet, err := decodeResponse[serverList](response, err)
	if err != nil {
		return err
	}
	status, err := decodeResponse[coordinatorStatus](c.get(replica.Servers, "/status"))
	if isForbidden(err) { // The role query can only list the servers.
		return printResponse(c, response, nil, printServerAddresses)
	}
	if err != nil {
		return err
	}
	status.VLLMEngines = slices.DeleteFunc(status.VLLMEngines, func(e replica.VLLMEngine) bool {
		return !filter.matches(e.Pod) && !filter.matches(e.Server)
	})
	if c.jsonOutput {
		return c.printServersAsJSON(response, status)
	}
	usages, err := decodeResponse[struct{ Instances []api.Usage }](c.get(replica.Servers, "/instances/usage"))
	if err != nil {
		return err
	}
	usageByID := map[string]api.Usage{}
	for _, usage := range usages.Instances {
		usageByID[usage.ID] = usage
	}
	footprintByID := c.fetchFootprints()
	poolsByID := c.fetchOwnPools()
	versions := c.fetchVersions()
	anyJob := slices.ContainsFunc(fleet.Instances, func(s api.Instance) bool { return formatJobState(s) != "" })

	return printTable(c.Command, func(w io.Writer) {
		if len(status.VLLMEngines) > 0 {
			printVLLMEngines(w, status.VLLMEngines)
			if len(fleet.Instances) == 0 {
				return
			}
			row(w)
		}
		header := []any{"MP SERVER", "ADDRESS", "HEARTBEAT", "L1 (GIB)", "L2 (GIB)", "UNIQUE", "EVENTS"}
		if len(versions) > 0 {
			header = append(header, "VERSION")
		}
		if anyJob {
			header = append(header, "STATE")
		}
		row(w, header...)
		for _, server := range fleet.Instances {
			cells := []any{
				server.ID,
				formatServerAddress(server),
				status.formatLastHeartbeat(server.ID),
				formatTierUsage(usageByID[server.ID], "l1", nil),
				formatTierUsage(usageByID[server.ID], "l2", poolsByID[server.ID]),
				cmp.Or(footprintByID[server.ID], "-"),
				status.formatEventStatus(server.ID),
			}
			if len(versions) > 0 {
				cells = append(cells, cmp.Or(versions[server.ID], "-"))
			}
			if anyJob {
				cells = append(cells, formatJobState(server))
			}
			row(w, cells...)
		}
	})
}

// printServerAddresses prints the first two columns of the table of MP servers.
func printServerAddresses(w io.Writer, fleet serverList) {
	row(w, "MP SERVER", "ADDRESS")
	for _, server := range fleet.Instances {
		row(w, server.ID, formatServerAddress(server))
	}
}

func formatServerAddress(server api.Instance) string {
	return net.JoinHostPort(strings.Trim(server.IP, "[]"), strconv.FormatInt(server.HTTPPort, 10))
}

// printServersAsJSON prints the response of GET /instances, with the data behind the other columns of the table.
func (c *clientCommand) printServersAsJSON(response []byte, status coordinatorStatus) error {
	fetchByID := func(path string) (map[string]jsonObject, error) {
		list, err := decodeResponse[struct{ Instances []jsonObject }](c.get(replica.Servers, path))
		byID := map[string]jsonObject{}
		for _, item := range list.Instances {
			byID[fieldOf[string](item, "instance_id")] = item
		}
		return byID, err
	}
	usages, err := fetchByID("/instances/usage")
	if err != nil {
		return err
	}
	footprints, _ := fetchByID("/instances/worth") // An error only omits these fields.
	pools := c.fetchOwnPools()
	versions := c.fetchVersions()
	document, err := decodeResponse[jsonObject](response, nil)
	if err != nil {
		return err
	}
	servers := fieldOf[[]jsonObject](document, "instances")
	for i := range servers {
		server := &servers[i]
		id := fieldOf[string](*server, "instance_id")
		server.set("seconds_since_heartbeat", valueOrNull(status.Registry.SecondsSinceHeartbeat, id))
		server.set("usage", valueOrNull(usages, id))
		server.set("footprint", valueOrNull(footprints, id))
		server.set("pools", valueOrNull(pools, id))
		server.set("lmcache_version", valueOrNull(versions, id))
		state, tiers := status.eventState(id)
		server.set("events", state)
		server.set("tiers_with_lost_events", tiers)
	}
	document.set("instances", servers)
	if len(status.VLLMEngines) > 0 {
		document.set("vllm_engines", status.VLLMEngines)
	}
	return c.printJSONResponse(document.encode())
}

// valueOrNull returns the value of a key, or nil, which stands for an unknown value in JSON.
func valueOrNull[V any](m map[string]V, key string) any {
	if value, ok := m[key]; ok {
		return value
	}
	return nil
}

// fetchFootprints returns, by server ID, the formatted amount of data that only that MP server holds. After an
// error, the column is empty.
func (c *clientCommand) fetchFootprints() map[string]string {
	footprints, _ := decodeResponse[struct{ Instances []api.Footprint }](c.get(replica.Servers, "/instances/worth"))
	byID := map[string]string{}
	for _, footprint := range footprints.Instances {
		byID[footprint.ID] = "unknown"
		if footprint.Known() {
			byID[footprint.ID] = replica.GiB(float64(footprint.Only)/bytesPerGiB) + " GiB"
		}
	}
	return byID
}

// fetchVersions returns the known versions of LMCache by server ID. After an error, the column is empty.
func (c *clientCommand) fetchVersions() map[string]string {
	fleet, _ := decodeResponse[struct{ Servers []jsonObject }](c.get(replica.Servers, "/fleet/servers"))
	byID := map[string]string{}
	for _, server := range fleet.Servers {
		if version := fieldOf[string](server, "lmcache_version"); version != "" {
			byID[fieldOf[string](server, "instance_id")] = version
		}
	}
	return byID
}

// backendUsage is the usage of one of an MP server's storage backends. Limit and Capacity are 0 if it has none.
type backendUsage struct {
	Backend  string `json:"backend"`
	Used     int64  `json:"used_bytes"`
	Limit    int64  `json:"limit_bytes,omitempty"`
	Capacity int64  `json:"capacity_bytes,omitempty"`
}

// fetchOwnPools returns, by server ID, the L2 pools that are not shared. After an error, it returns none.
func (c *clientCommand) fetchOwnPools() map[string][]backendUsage {
	type pool struct {
		backendUsage
		Instance string `json:"instance_id"` // empty for a shared pool
	}
	storage, _ := decodeResponse[struct{ Pools []pool }](c.get(replica.Servers, "/storage"))
	byID := map[string][]backendUsage{}
	for _, p := range storage.Pools {
		byID[p.Instance] = append(byID[p.Instance], p.backendUsage)
	}
	return byID
}

// formatJobState returns the state of an MP server's drain or warm-up, or "" if the server is in normal service.
func formatJobState(server api.Instance) string {
	switch {
	case server.DrainFailed:
		return "could not be drained"
	case server.NewUniqueBytes > 0:
		return "no longer drained (" + bytesize.Format(server.NewUniqueBytes) + " new)"
	case server.Drained:
		return "drained"
	case server.LostCopyBytes > 0:
		return "no longer drained (" + bytesize.Format(server.LostCopyBytes) + " of copies lost)"
	case server.Draining:
		return "being drained"
	case server.Warming:
		return "being warmed"
	}
	return ""
}

// formatTierUsage formats a server's usage of a tier in GiB, against each backend's limit or else its capacity. Only
// pools have limits, so they replace usage if there are any. It names each backend, unless the tier is a single L1.
func formatTierUsage(usage api.Usage, tier string, pools []backendUsage) string {
	backends := pools
	for _, module := range usage.Modules {
		if module.Tier == tier && len(pools) == 0 {
			backends = append(backends,
				backendUsage{Backend: module.Backend, Used: module.Used, Capacity: module.Capacity})
		}
	}
	var amounts, labelled []string
	for _, b := range backends {
		// LMCache lists each P2P peer as an L2 adapter, although the adapter stores nothing.
		if b.Backend == "p2p" && b.Used == 0 {
			continue
		}
		amount := replica.GiB(float64(b.Used) / bytesPerGiB)
		if size := cmp.Or(b.Limit, b.Capacity); size > 0 {
			amount += " of " + replica.GiB(float64(size)/bytesPerGiB)
		}
		amounts = append(amounts, amount)
		labelled = append(labelled, amount+" ("+b.Backend+")")
	}
	if tier == "l1" && len(amounts) == 1 {
		return amounts[0]
	}
	return cmp.Or(strings.Join(labelled, ", "), "-")
}

// hasVLLMEngines reports whether the replica subscribes to the KV events of any vLLM engine.
func hasVLLMEngines(s replica.Status) bool { return s.Routing != nil && s.Routing.Engines != nil }

// printVLLMEngines lists the vLLM engines whose KV events the replica subscribes to.
func printVLLMEngines(w io.Writer, engines []replica.VLLMEngine) {
	row(w, "VLLM ENGINE", "MODEL", "MP SERVER", "KV EVENTS", "STATE")
	for _, e := range engines {
		state := "connecting"
		if e.Connected {
			state = "connected"
		}
		row(w, e.Pod, cmp.Or(e.Model, "-"), cmp.Or(e.Server, "-"), e.Endpoint, cmp.Or(e.Error, state))
	}
}
