package simserver

import (
	"bytes"
	"context"
	"encoding/json"
	"net/http"

	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

// peerList is a response of GET /instances, reduced to what peer discovery reads.
type peerList struct {
	body    []byte
	listed  map[string]bool // IDs of all servers
	offered map[string]bool // IDs of the servers with a P2P URL and an mq_port
	invalid []string        // IDs of the servers with an mq_port to which ZeroMQ cannot connect
}

func parsePeerList(body []byte) *peerList {
	var response struct {
		Instances []struct {
			ID     string `json:"instance_id"`
			P2PURL string `json:"p2p_advertised_url"`
			MQPort int    `json:"mq_port"`
		}
	}
	list := &peerList{body: body, listed: map[string]bool{}, offered: map[string]bool{}}
	if json.Unmarshal(body, &response) != nil {
		return list
	}
	for _, server := range response.Instances {
		list.listed[server.ID] = server.P2PURL != ""
		list.offered[server.ID] = server.P2PURL != "" && server.MQPort > 0
		if server.MQPort < 0 {
			list.invalid = append(list.invalid, server.ID)
		}
	}
	return list
}

// keepDiscovering polls the coordinator for peers until loop ends. A request in flight continues until requests ends.
func (s *Server) keepDiscovering(loop, requests context.Context) {
	for s.opts.Clock.For(loop, s.opts.PeerDiscovery) {
		// A failed poll counts as an empty list, as in LMCache.
		body, _ := s.coord.fetch(requests, http.MethodGet, "/instances", nil)
		// Parsing the same list on every server would make a large simulated fleet slower than its coordinator.
		list := s.group.peerList.Load()
		if list == nil || !bytes.Equal(list.body, body) {
			list = parsePeerList(body)
			s.group.peerList.Store(list)
		}
		var offered []*mpmodel.Server
		for _, peer := range s.opts.Peers() {
			if peer != s && list.offered[peer.ID()] {
				offered = append(offered, peer.cache)
			}
		}
		s.mu.Lock()
		s.cache.Discover(list.listed[s.ID()], offered)
		s.cache.DropPeers(list.invalid)
		s.mu.Unlock()
	}
}

// refreshInstantPeers attaches exactly the running P2P servers, if PeerDiscovery is negative. The caller holds mu.
func (s *Server) refreshInstantPeers() {
	if s.opts.Peers == nil || s.opts.PeerDiscovery >= 0 || !s.cache.Running() {
		return
	}
	var running []*mpmodel.Server
	for _, peer := range s.opts.Peers() {
		if peer != s && peer.opts.Peers != nil && peer.cache.Running() {
			running = append(running, peer.cache)
		}
	}
	s.cache.SetPeers(running)
}

// ServeInstances responds to GET /instances like a coordinator that lists the given servers as P2P peers. Tests use it
// where they have no real coordinator. A server for which withdrawn returns true is listed without an mq_port.
// withdrawn may be nil.
func ServeInstances(w http.ResponseWriter, ids []string, withdrawn func(id string) bool) {
	instances := []map[string]any{}
	for _, id := range ids {
		instance := map[string]any{"instance_id": id, "p2p_advertised_url": id + ":1", "mq_port": 1}
		if withdrawn != nil && withdrawn(id) {
			instance["mq_port"] = 0
		}
		instances = append(instances, instance)
	}
	respond(w, http.StatusOK, map[string]any{"instances": instances})
}
