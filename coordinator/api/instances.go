package api

import (
	"cmp"
	"encoding/hex"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"net"
	"net/http"
	"net/netip"
	"regexp"
	"strings"
	"time"

	"github.com/google/uuid"
	"github.com/gorilla/mux"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi/access"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
	"github.com/kvctrl/kvctrl/registry"
)

// The id of a server may contain anything, slashes and newlines included.
const (
	pathInstance  = "/instances/{instance_id:(?s:.+)}"
	pathHeartbeat = pathInstance + "/heartbeat"
	pathDrain     = pathInstance + "/drain"
	pathWarm      = pathInstance + "/warm"
)

// memberRoutes are the endpoints with which MP servers join, and those about them.
func (s *Server) memberRoutes() []replica.Route {
	return []replica.Route{
		{Method: "POST", Path: "/instances", Fleet: true, Fields: s.register, Body: bodyRegister, Answer: "Registered",
			Errors: sizeErrors, Summary: "Register an MP server, or replace its registration"},
		s.read("/instances", s.instances, "Instances",
			"List the registered MP servers, in order of their first registration"),
		{Method: "PUT", Path: pathHeartbeat, Fleet: true, Handle: s.heartbeat, Answer: "Heartbeat",
			Errors: []int{404, 503}, Summary: "Send an MP server's heartbeat"},
		{Method: "DELETE", Path: pathInstance, Fleet: true, Handle: s.deregister, Answer: "Object", Errors: []int{503},
			Summary: "Deregister an MP server"},
		{Method: "POST", Path: "/admin/forget", Role: access.Operate, Fields: s.forget, Body: bodyForget,
			Answer: "Forgotten", Params: replica.AdminParams, Errors: replica.AdminErrors,
			Summary: "Remove a stopped MP server; a running server registers again after its next heartbeat"},
	}
}

// heartbeatWait is how long a heartbeat waits for proof that its server is not registered.
// LMCache's client gives up after 10 s.
const heartbeatWait = 5 * time.Second

// register adds a server or replaces its registration.
func (s *Server) register(w http.ResponseWriter, r *http.Request, vs rest.Values) error {
	server, size := registrationOf(vs), vs["chunk_size"].Int()
	if server.ID == "" {
		id := uuid.New()
		server.ID = "mp-" + hex.EncodeToString(id[:])
	}
	if size != 0 {
		if err := s.checkMinChunkSize(r, server.ID, size); err != nil {
			return err
		}
		if bound := s.opts.Directory.ChunkSize(); bound != 0 {
			if err := s.reconcileChunkSize(w, r, server.ID, bound, size); err != nil {
				return err // servers ask again every 5 s
			}
		}
	}
	isNew := !s.opts.Directory.Remembers(server.ID)
	s.identify(r, &server)
	server.Lease = rand.Uint64()
	server.At = s.opts.Directory.After(server.ID, registry.Micros(s.opts.Now().UnixMicro()))
	got, err := propose(s, w, r, replica.DefaultHold, fmt.Sprintf("registration of %q", server.ID),
		coordinator.EncodeRegister(server, size), coordinator.DecodeRegistered)
	switch {
	case err != nil:
		return err
	case got.Bound != 0:
		return s.rejectChunkSize(r, server.ID, chunkSizeMismatch(got.Bound, size))
	case got.Full:
		return errRegistrationLimit(server.ID)
	case got.Late:
		return rest.Problemf(rest.CodeBusy,
			"a newer registration or deregistration of MP server %q superseded this request; retry", server.ID)
	}
	s.opts.Heard(server.ID, server.Lease)
	if isNew {
		s.takeOver(w, r, server)
	}
	s.Logger.Info("MP server registered", "server", server.ID, "ip", server.IP, "http_port", server.HTTPPort,
		"re_registered", got.Again)
	return s.WriteJSON(w, http.StatusOK, struct {
		ID    string `json:"instance_id"`
		Again bool   `json:"re_registered"`
	}{server.ID, got.Again})
}

// heartbeat records that a server is alive. A 404 makes the server register again, and is the response
// for an unknown or unverified server. This replica may lag, so it catches up before it responds with 404.
//
// A partitioned replica responds with 503, so that a relay or a proxy retries at a replica that reaches the leader.
func (s *Server) heartbeat(w http.ResponseWriter, r *http.Request) error {
	if _, err := s.opts.Node.Read(r.Context(), cluster.Read{}); err != nil {
		return err // a part of the state may lack the server, or have one that has left
	}
	id := mux.Vars(r)["instance_id"]
	server, known := s.opts.Directory.Server(id)
	if err := s.CheckNotPartitioned(); err != nil {
		if known && !server.Unverified() {
			s.opts.Heard(id, server.Lease) // The leader receives this heartbeat if the partition ends in time.
		}
		return err
	}
	if !known || server.Unverified() {
		if err := s.UpToDate(r, heartbeatWait); err != nil {
			return err
		}
		server, known = s.opts.Directory.Server(id)
	}
	if !known || server.Unverified() {
		s.strangers.Add(1)
		return s.WriteJSON(w, http.StatusNotFound,
			map[string]string{"error": fmt.Sprintf("unknown instance %s; re-register", id)})
	}
	s.opts.Heard(id, server.Lease)
	return s.WriteJSON(w, http.StatusOK, map[string]string{"instance_id": id})
}

// leaseWait is how long a removal waits to learn which registration there is. After that it
// is one of any, while LMCache's client still waits for the answer.
const leaseWait = 2 * time.Second

// deregister removes a server. It does not matter whether there is one.
func (s *Server) deregister(w http.ResponseWriter, r *http.Request) error {
	id := mux.Vars(r)["instance_id"]
	lease, there := uint64(0), len(id) <= fsm.MaxName // nobody can have registered under a longer one
	if there && s.UpToDate(r, leaseWait) == nil {
		s.SetReplicaHeaders(w.Header())
		server, _ := s.opts.Directory.Server(id)
		lease, there = server.Lease, s.opts.Directory.Known(id)
	}
	if there {
		if err := s.remove(w, r, replica.DefaultHold, id, lease, false); err != nil {
			return err
		}
		s.Logger.Info("MP server deregistered", "server", id)
	}
	w.WriteHeader(http.StatusNoContent)
	return nil
}

// remove ends one registration of a server, or any with lease 0. All attempts name the same
// one: the server may register again between them. With storage, what it had on its own disks is forgotten, too.
func (s *Server) remove(w http.ResponseWriter, r *http.Request, wait time.Duration, id string, lease uint64,
	storage bool) error {
	at := s.opts.Directory.After(id, registry.Micros(s.opts.Now().UnixMicro()))
	entry := coordinator.EncodeDeregister(id, lease, at)
	if storage {
		entry = coordinator.EncodeForget(id, at)
	}
	_, err := propose(s, w, r, wait, fmt.Sprintf("removal of %q", id), entry, noResult)
	return err
}

var bodyForget = rest.Schema{
	{Name: "instance_id", Kind: rest.KindString, Required: true, Doc: "ID of the MP server to remove."},
	{Name: "worker_id", Kind: rest.KindInt, Nullable: true, Doc: "In-process engines only; MP servers have none."},
	{Name: "storage", Kind: rest.KindBool, Nullable: true,
		Doc: "Also remove the chunks on the server's local L2 storage from the directory."},
}

// forget removes a server that is gone, as deregister does, but says if there is none. The
// body and the answer are those of the other plane, whose instances have workers.
func (s *Server) forget(w http.ResponseWriter, r *http.Request, vs rest.Values) error {
	q := rest.QueryOf(r)
	wait := cmp.Or(q.Timeout(), replica.DefaultHold)
	if err := q.Err(); err != nil {
		return err
	}
	if err := s.UpToDate(r, wait); err != nil {
		return err
	}
	id, storage := vs["instance_id"].Str, vs["storage"].Boolean
	server, _ := s.opts.Directory.Server(id)
	known := s.opts.Directory.Known(id)
	stores := !known && s.opts.Directory.Chunks().Owns(id)
	switch {
	case vs["worker_id"].Present || !known && !stores:
		return rest.Problemf(codeUnknownServer, "no such MP server: %q", id)
	case stores && !storage:
		return rest.Problemf(codeUnknownServer, "MP server %q is already removed; to also remove the chunks on its "+
			"local disks from the directory, set storage (kvctrld forget --storage)", id)
	}
	if err := s.remove(w, r, wait, id, server.Lease, storage); err != nil {
		return err
	}
	s.Logger.Info("MP server removed by an operator", "server", id)
	return s.WriteJSON(w, http.StatusOK, struct {
		ID      string  `json:"instance_id"`
		Workers []int64 `json:"workers"`
	}{id, []int64{}})
}

// Instance is a server in LMCache's format.
type Instance struct {
	ID         string            `json:"instance_id"`
	IP         string            `json:"ip"`
	HTTPPort   int64             `json:"http_port"`
	Registered rest.Seconds      `json:"registration_time"`
	Metadata   map[string]string `json:"metadata"`
	P2PURL     string            `json:"p2p_advertised_url"`
	MQPort     int64             `json:"mq_port"`
	// What LMCache does not have is there only while something is copied for the server.
	Draining    bool   `json:"draining,omitempty"`
	Drained     bool   `json:"drained,omitempty"`
	DrainFailed bool   `json:"drain_failed,omitempty"`
	Warming     bool   `json:"warming,omitempty"`
	EventID     string `json:"event_id,omitempty"`
	// Unverified is true if the registration is from a backup and the server has not registered since.
	Unverified bool `json:"unverified,omitempty"`
}

// listing is an answer with all servers. With P2P, each of them asks for it every 5 s.
type listing struct {
	of   directory.Version
	body []byte
}

// instances lists the servers in order of their first registration.
func (s *Server) instances(w http.ResponseWriter, r *http.Request) error {
	now := s.opts.Directory.Version() // before the servers are read, which may change meanwhile
	if last := s.listing.Load(); last != nil && last.of == now {
		s.Write(w, http.StatusOK, "application/json", last.body)
		return nil
	}
	all := []Instance{}
	for _, m := range s.opts.Directory.State().Servers {
		x := s.opts.Directory.Mark(m.ID)
		all = append(all, Instance{
			ID: m.ID, IP: m.IP, HTTPPort: m.HTTPPort, Registered: rest.Seconds(m.At), Metadata: m.Told(),
			P2PURL: m.P2PURL, MQPort: m.MQPort,
			Draining: x.Drain, Drained: x.Ended && !x.Failed, DrainFailed: x.Failed,
			Warming: x.Event != "" && !x.Drain, EventID: x.Event, Unverified: m.Unverified(),
		})
	}
	body, err := rest.PlainJSON(map[string][]Instance{"instances": all})
	if err != nil {
		return err
	}
	s.listing.Store(&listing{now, body})
	s.Write(w, http.StatusOK, "application/json", body)
	return nil
}

// Who an MP server is: its id, at the address that it registered last. Ids are random unless
// somebody chooses them, so a server that crashes is back under a new one.

// bodyRegister is what a server says of itself. All of it has to fit into the log.
var bodyRegister = rest.Schema{
	{Name: "instance_id", Kind: rest.KindString, Trim: true, MaxBytes: fsm.MaxName,
		Doc: "The server's id. Default: generated."},
	{Name: "ip", Kind: rest.KindString, Trim: true, Required: true, MaxBytes: fsm.MaxName, Check: isHost,
		Doc: "Host of the server's HTTP port."},
	{Name: "http_port", Kind: rest.KindInt, Required: true, Least: 1, Most: math.MaxUint16,
		Doc: "The server's HTTP port."},
	{Name: "metadata", Kind: rest.KindTexts, MaxBytes: coordinator.MaxMetadata,
		Doc: "String key-value pairs, returned by GET /instances."},
	{Name: "chunk_size", Kind: rest.KindInt, Nullable: true, Least: 1, Most: directory.MaxChunkSize,
		Doc: "Tokens per chunk, once the server's first engine has started."},
	{Name: "p2p_advertised_url", Kind: rest.KindString, Trim: true, MaxBytes: fsm.MaxName,
		Doc: "Address from which peers fetch chunks (P2P). Default: none."},
	{Name: "mq_port", Kind: rest.KindInt, Most: math.MaxUint16,
		Doc: "Port of the server's message queue, used by peers. Default: none."},
}

// registrationOf may return one without an id.
func registrationOf(vs rest.Values) directory.Registration {
	return directory.Registration{
		ID: vs["instance_id"].Str, IP: vs["ip"].Str, HTTPPort: vs["http_port"].Int(),
		Metadata: vs["metadata"].Texts, P2PURL: vs["p2p_advertised_url"].Str, MQPort: vs["mq_port"].Int(),
	}
}

// hostName is LMCache's rule for DNS names, which also takes underscores here: Docker Compose has them.
var hostName = regexp.MustCompile(`^` + hostLabel + `(\.` + hostLabel + `)*\.?$`)

const hostLabel = `[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?`

// isHost wants an address, with or without brackets, or a DNS name.
func isHost(v rest.Value) error {
	bare := v.Str
	if strings.HasPrefix(bare, "[") && strings.HasSuffix(bare, "]") && strings.Contains(bare, ":") {
		bare = bare[1 : len(bare)-1]
	}
	if _, err := netip.ParseAddr(bare); err == nil || len(v.Str) <= 253 && hostName.MatchString(v.Str) {
		return nil
	}
	return errors.New("ip must be a bare IPv4 address, IPv6 address, or DNS hostname")
}

// origin returns the addresses that a request comes from and through, or "" if they are unknown: containers on two
// machines can have the same one, and their proxies then tell them apart. For one of this machine, it is loopback.Here:
// whichever address it has used, it leads to nobody else.
func origin(r *http.Request) string {
	own := ""
	if at, ok := r.Context().Value(http.LocalAddrContextKey).(net.Addr); ok {
		own, _, _ = net.SplitHostPort(at.String())
	}
	last, _, err := net.SplitHostPort(r.RemoteAddr)
	if err != nil {
		return ""
	}
	var hops []string
	elsewhere := false
	for _, hop := range append(strings.Split(strings.Join(r.Header.Values("X-Forwarded-For"), ","), ","), last) {
		if a, err := netip.ParseAddr(strings.TrimSpace(hop)); err == nil && !loopback.Is(a.String()) {
			hops, elsewhere = append(hops, a.Unmap().String()), elsewhere || a.String() != own
		}
	}
	if !elsewhere {
		return loopback.Here()
	}
	return strings.Join(hops[max(0, len(hops)-maxHops):], ",")
}

// maxHops is how many addresses of an origin are kept: the last ones, which clients cannot make up.
const maxHops = 4

// identify notes where a registration comes from, and warns if its id or its address may be another
// server's. One that had missed its heartbeats, or was drained, is expected back: as a pod, at another address.
func (s *Server) identify(r *http.Request, server *directory.Registration) {
	notes := directory.Notes{From: origin(r)}
	old, known := s.opts.Directory.Server(server.ID)
	if known && !old.Unverified() && old.Address() != server.Address() && !s.opts.Directory.Quiet(server.ID) {
		notes.Before = old.Address()
		s.Logger.Warn("MP server registered with the ID of a live server at another address; "+
			"if both are running, give each a unique --instance-id",
			"server", server.ID, "address", server.Address(), "previous_address", notes.Before)
	}
	size := 256 // of the names and addresses
	for name, value := range server.Metadata {
		size += len(name) + len(value)
	}
	if size > coordinator.MaxMetadata {
		return
	}
	if server.Note(notes); loopback.Astray(notes.From, server.IP) {
		s.Logger.Warn("remote MP server registered a loopback address and cannot receive requests; "+
			"start the server with --coordinator-advertise-ip",
			"server", server.ID, "address", server.Address(), "from", notes.From)
	}
}

// takeOver ends the registrations that a server's address had before: their processes have ended, and
// what they held would count twice. Only a server that is new does so. One that was ended though it
// lives registers again, and then both stay: their address is that of their containers, on two machines.
func (s *Server) takeOver(w http.ResponseWriter, r *http.Request, server directory.Registration) {
	from := server.Notes().From
	for _, old := range s.opts.Directory.At(server.IP, server.HTTPPort) {
		if old.ID == server.ID || from == "" || old.Notes().From != from {
			continue
		}
		if err := s.remove(w, r, replica.DefaultHold, old.ID, old.Lease, false); err != nil {
			s.Logger.Warn("cannot deregister an MP server whose address was reused; the old registration remains "+
				"until it expires",
				"server", old.ID, "error", err)
			continue
		}
		s.Logger.Info("MP server deregistered because a new server registered at its address",
			"server", old.ID, "address", old.Address(), "new_server", server.ID)
	}
}
