package client

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/attached"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/p2p"
)

// This file interprets the responses to probes. Not every response comes from the MP server: a proxy in front of it,
// such as a service mesh's sidecar, responds even if the server is down.

// proxyResponded begins the description of a proxy's response.
const proxyResponded = "a proxy responded with "

// portFailure returns the result of a health check without a response. Its PortError is a short cause for display, such
// as "connection refused".
func portFailure(ctx context.Context, err error) ProbeResult {
	if ctx.Err() != nil || strings.HasSuffix(err.Error(), "i/o timeout") {
		return ProbeResult{PortError: "timed out"}
	}
	text := strings.TrimSuffix(err.Error(), "; the server may have executed the request")
	if i := strings.LastIndex(text, ": "); i >= 0 {
		text = text[i+len(": "):]
	}
	return ProbeResult{PortError: text, BehindProxy: strings.HasPrefix(text, proxyResponded)}
}

// proxyFailure returns the result of a probe to which a proxy has responded instead of the server.
func proxyFailure(status int) ProbeResult {
	text := strings.TrimSpace(fmt.Sprint(proxyResponded, status, " ", http.StatusText(status)))
	return ProbeResult{PortError: text, BehindProxy: true}
}

// rejectsKey reports whether a response is LMCache's rejection of an API key. LMCache never responds with 403.
func (r response) rejectsKey() bool {
	var body struct{ Detail string }
	return r.status == http.StatusUnauthorized && json.Unmarshal(r.body, &body) == nil && body.Detail != ""
}

// parseHealthCheck returns what is wrong according to a response to GET /healthcheck, or the zero value.
func parseHealthCheck(resp response) ProbeResult {
	var body struct{ Status, Reason string }
	switch {
	case resp.status/100 == 2, resp.status == http.StatusNotFound, resp.rejectsKey():
		return ProbeResult{} // The status request will tell more.
	case json.Unmarshal(resp.body, &body) == nil && body.Status == "unhealthy":
		return ProbeResult{Unhealthy: fmt.Sprintf("%.100q", cmp.Or(body.Reason, body.Status))}
	}
	return proxyFailure(resp.status)
}

// parseProbeStatus returns the findings in a server's status, and its engines. These are nil unless the status
// describes all of them.
func parseProbeStatus(s *serverStatus) (ProbeResult, []attached.Engine) {
	switch {
	case s.rejectsKey():
		return ProbeResult{KeyRejected: true}, nil
	case s.status == http.StatusUnauthorized, s.status == http.StatusForbidden:
		return proxyFailure(s.status), nil
	}
	listsEngines := s.LMCacheDriven != nil || s.EngineDriven != nil
	result := ProbeResult{
		NoEngines:     listsEngines && len(s.LMCacheDriven)+len(s.EngineDriven) == 0,
		EngineDriven:  len(s.EngineDriven) > 0,
		LMCacheDriven: len(s.LMCacheDriven) > 0,
		HasL1Keys:     s.summary().ResidentKeys > 0,
		HashAlgorithm: s.HashAlgorithm,
		EvictsFromL2:  slices.ContainsFunc(s.l2Eviction.Adapters, evictionStatus.evicts),
	}
	if healthy, known := s.Healthy.(bool); known && !healthy {
		result.Unhealthy = cmp.Or(s.unhealthyParts(), "is_healthy is false")
	}
	if !listsEngines {
		return result, nil
	}
	return result, s.engines()
}

// engines returns one element for each connected worker, or nil if the status does not describe all of them.
func (s *serverStatus) engines() []attached.Engine {
	engines := []attached.Engine{}
	for _, workers := range []map[string]workerStatus{s.LMCacheDrivenMeta, s.EngineDrivenMeta} {
		for _, worker := range workers {
			if worker.Model == "" || worker.World < 1 {
				return nil
			}
			model, suffix := chunks.CutSuffix(worker.Model)
			engines = append(engines, attached.Engine{Model: model, Suffix: suffix, World: worker.World})
		}
	}
	if len(engines) < len(s.LMCacheDriven)+len(s.EngineDriven) {
		return nil
	}
	return engines
}

// unhealthyParts names the sections of the storage manager, such as l2_adapters, that contain an unhealthy component.
func (s *serverStatus) unhealthyParts() string {
	const maxParts = 5
	var parts []string
	for _, name := range slices.Sorted(maps.Keys(s.Storage)) {
		var section any
		if json.Unmarshal(s.Storage[name], &section) == nil && reportsUnhealthy(section) && len(parts) < maxParts {
			parts = append(parts, fmt.Sprintf("%.40q", name))
		}
	}
	if len(parts) == 0 {
		return ""
	}
	return "is_healthy is false in " + strings.Join(parts, ", ")
}

// reportsUnhealthy reports whether a decoded JSON value contains "is_healthy": false at any depth.
func reportsUnhealthy(value any) bool {
	switch value := value.(type) {
	case []any:
		return slices.ContainsFunc(value, reportsUnhealthy)
	case map[string]any:
		return value["is_healthy"] == false || reportsUnhealthy(slices.Collect(maps.Values(value)))
	}
	return false
}

// transport returns the transport with which the server looks up its P2P peers. It is unknown while there are none.
func (s *serverStatus) transport() p2p.Transport {
	for _, adapter := range s.adapters {
		if adapter.PeerURL != "" {
			return p2p.TransportOf(adapter.PeerURL)
		}
	}
	return p2p.UnknownTransport
}
