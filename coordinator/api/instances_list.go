package api

import (
	"maps"
	"net/http"

	"github.com/kvctrl/kvctrl/coordinator/departure"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/jobs"
	"github.com/kvctrl/kvctrl/coordinator/p2p"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// Instance is a registered MP server in the response of GET /instances, in LMCache's format.
type Instance struct {
	ID         string            `json:"instance_id"`
	IP         string            `json:"ip"` // an IP address or a host name; see p2p.DropHost
	HTTPPort   int64             `json:"http_port"`
	Registered rest.Seconds      `json:"registration_time"` // Unix time of the registration
	Metadata   map[string]string `json:"metadata"`
	P2PURL     string            `json:"p2p_advertised_url"` // the address from which peers fetch chunks, or ""
	MQPort     int64             `json:"mq_port"`            // the port for P2P lookups; 0 or -1 if not offered

	// The remaining fields are kvctrl's additions. They are omitted unless they are set.

	// Draining is true from the start of a drain until the server returns to service, even after the drain has ended.
	Draining bool `json:"draining,omitempty"`
	// Drained is true if the server's drain has succeeded, and its result still holds.
	Drained bool `json:"drained,omitempty"`
	// NewUniqueBytes is the unique data that the server has gained since its drain succeeded.
	NewUniqueBytes int64 `json:"new_unique_bytes,omitempty"`
	// LostCopyBytes is the data whose copies have been lost since its drain succeeded.
	LostCopyBytes int64 `json:"lost_copy_bytes,omitempty"`
	// DrainFailed is true if the server's drain has failed.
	DrainFailed bool `json:"drain_failed,omitempty"`
	// Warming is true while a warm-up copies chunks to the server.
	Warming bool `json:"warming,omitempty"`
	// EventID is the operation ID of the server's drain or warm-up.
	EventID string `json:"event_id,omitempty"`
	// Unverified is true if the registration is from a backup and the server has not registered since.
	Unverified bool `json:"unverified,omitempty"`
}

// cachedInstanceList is an encoded response of GET /instances. With P2P, every MP server requests the list every 5 s,
// so encoding it for each request would be quadratic in the size of the fleet.
type cachedInstanceList struct {
	fleetVersion directory.Version // the body is valid while the directory has this version
	body         []byte
	// drained tells whether each drained server was withdrawn from P2P. A move changes that without a new version.
	drained map[string]bool
	// dropping and departures have the servers that are listed with the signal to drop them.
	dropping   *p2p.Set
	departures *departure.View
	// reviews changes with the contents of drained servers.
	reviews map[string]jobs.DrainReview
}

// current reports whether the list still describes the fleet.
func (c *cachedInstanceList) current(d *directory.Directory, version directory.Version) bool {
	if c == nil || c.fleetVersion != version {
		return false
	}
	for id, withdrawn := range c.drained {
		if d.WithdrawnFromP2P(id) != withdrawn {
			return false
		}
	}
	return true
}

// handleListInstances handles GET /instances. It lists the MP servers in the order of their first registration,
// followed by those that are waiting for the response to their deregistration.
func (s *Server) handleListInstances(w http.ResponseWriter, _ *http.Request) error {
	// Read the version before the servers, so that a concurrent change invalidates the cached response.
	version := s.opts.Directory.Version()
	reviews := s.reviews.get(s.Life)
	dropping := s.opts.Directory.P2P().Dropping()
	departures := s.opts.Departures.View()
	cached := s.instanceListCache.Load()
	if cached.current(s.opts.Directory, version) && cached.dropping == dropping &&
		cached.departures == departures && maps.Equal(cached.reviews, reviews) {
		s.Write(w, http.StatusOK, "application/json", cached.body)
		return nil
	}
	instances := []Instance{}
	drained := map[string]bool{}
	registered := s.opts.Directory.State().Servers
	zeroMQ, grpc := s.opts.Directory.Attached().Transports()
	for _, server := range append(registered, departures.Unregistered(registered)...) {
		mark := s.opts.Directory.CopyMark(server.ID)
		withdrawn := s.opts.Directory.WithdrawnFromP2P(server.ID)
		// The URL must stay in any case: a server that does not find its own URL in the list drops all of its peers.
		switch {
		case withdrawn && dropping.Has(server.RegistrationID),
			departures.Stage(server.RegistrationID) == departure.Held:
			server.MQPort = p2p.DropPort
			// Only gRPC peers need an invalid ip to drop the server. Other clients read the ip too, so it stays valid
			// in a fleet that is known to use only ZeroMQ.
			if onlyZeroMQ := zeroMQ > 0 && grpc == 0; !onlyZeroMQ {
				server.IP = p2p.DropHost(server.IP)
			}
		case withdrawn:
			server.MQPort = 0 // Peers ignore such an entry.
		}
		if mark.Ended {
			drained[server.ID] = withdrawn
		}
		var review jobs.DrainReview
		if !mark.Failed {
			review = reviews[server.ID]
		}
		instances = append(instances, Instance{
			ID:             server.ID,
			IP:             server.IP,
			HTTPPort:       server.HTTPPort,
			Registered:     rest.Seconds(server.At),
			Metadata:       server.ClientMetadata(),
			P2PURL:         server.P2PURL,
			MQPort:         server.MQPort,
			Draining:       mark.Drain,
			Drained:        mark.Ended && !mark.Failed && !review.Outdated,
			NewUniqueBytes: review.NewBytes,
			LostCopyBytes:  review.LostBytes,
			DrainFailed:    mark.Failed,
			Warming:        mark.Event != "" && !mark.Drain,
			EventID:        mark.Event,
			Unverified:     server.Unverified(),
		})
	}
	body, err := rest.PlainJSON(map[string][]Instance{"instances": instances})
	if err != nil {
		return err
	}
	cached = &cachedInstanceList{fleetVersion: version, body: body, drained: drained, dropping: dropping,
		departures: departures, reviews: reviews}
	s.instanceListCache.Store(cached)
	s.Write(w, http.StatusOK, "application/json", body)
	return nil
}
