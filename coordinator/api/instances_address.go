package api

import (
	"errors"
	"net"
	"net/http"
	"net/netip"
	"regexp"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
)

// This file validates the addresses of MP servers and detects conflicts between registrations. An MP server's instance
// ID is random by default, so a server that restarts after a crash registers its old address under a new ID.

// hostLabelPattern matches one label of a DNS name. Unlike LMCache's rule, it allows underscores, which occur in the
// container names of Docker Compose.
const hostLabelPattern = `[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?`

// hostNamePattern matches a DNS name with an optional trailing dot.
var hostNamePattern = regexp.MustCompile(`^` + hostLabelPattern + `(\.` + hostLabelPattern + `)*\.?$`)

// maxHostNameBytes is the maximum length of a DNS name.
const maxHostNameBytes = 253

// validateHost returns LMCache's error unless the value is an IP address or a DNS name. An IPv6 address may be
// enclosed in brackets.
func validateHost(value rest.Value) error {
	host := value.Str
	if strings.HasPrefix(host, "[") && strings.HasSuffix(host, "]") && strings.Contains(host, ":") {
		host = host[1 : len(host)-1]
	}
	if _, err := netip.ParseAddr(host); err == nil {
		return nil
	}
	if len(value.Str) <= maxHostNameBytes && hostNamePattern.MatchString(value.Str) {
		return nil
	}
	return errors.New("ip must be a bare IPv4 address, IPv6 address, or DNS hostname")
}

// maxOriginHops is the number of addresses that requestOrigin keeps. It keeps the last ones, which were added by
// proxies and cannot be forged by the client.
const maxOriginHops = 4

// requestOrigin returns a string that identifies the machine that sent a request: the non-loopback addresses of
// X-Forwarded-For and of the TCP peer, joined by commas. The proxies are included because containers on different
// machines can have the same address. The result is loopback.HostID() for any request from this machine, and "" if the
// peer's address is unknown.
func requestOrigin(r *http.Request) string {
	localHost := ""
	if localAddr, ok := r.Context().Value(http.LocalAddrContextKey).(net.Addr); ok {
		localHost, _, _ = net.SplitHostPort(localAddr.String())
	}
	peerHost, _, err := net.SplitHostPort(r.RemoteAddr)
	if err != nil {
		return ""
	}
	forwardedFor := strings.Split(strings.Join(r.Header.Values("X-Forwarded-For"), ","), ",")
	var hops []string
	isRemote := false
	for _, hop := range append(forwardedFor, peerHost) {
		addr, err := netip.ParseAddr(strings.TrimSpace(hop))
		if err != nil || loopback.Is(addr.String()) {
			continue
		}
		hops = append(hops, addr.Unmap().String())
		isRemote = isRemote || addr.String() != localHost
	}
	if !isRemote {
		return loopback.HostID()
	}
	return strings.Join(hops[max(0, len(hops)-maxOriginHops):], ",")
}

// annotationBytes is the space that annotateRegistration needs in a registration's metadata.
const annotationBytes = 256

// annotateRegistration stores the request's origin in the registration's metadata, unless the metadata is too full. If
// a live MP server has the same instance ID at another address, the function also stores that address and logs a
// warning. A suspect or drained server causes no warning, because its pod is expected to return at another address.
func (s *Server) annotateRegistration(r *http.Request, server *directory.Registration) {
	annotations := directory.Annotations{From: requestOrigin(r)}
	previous, known := s.opts.Directory.Server(server.ID)
	addressChanged := known && !previous.Unverified() && previous.Address() != server.Address()
	if addressChanged && !s.opts.Directory.SuspectOrDraining(server.ID) {
		annotations.Before = previous.Address()
		s.Logger.Warn("MP server registered with the ID of a live server at another address; "+
			"if both are running, give each a unique --instance-id",
			"server", server.ID, "address", server.Address(), "previous_address", annotations.Before)
	}

	metadataBytes := annotationBytes
	for name, value := range server.Metadata {
		metadataBytes += len(name) + len(value)
	}
	if metadataBytes > directory.MaxMetadata {
		return
	}
	server.Annotate(annotations)
	if loopback.IsRemote(annotations.From, server.IP) {
		s.Logger.Warn("remote MP server registered a loopback address and cannot receive requests; "+
			"start the server with --coordinator-advertise-ip",
			"server", server.ID, "address", server.Address(), "from", annotations.From)
	}
}

// deregisterPredecessors removes the other registrations that have the same address and origin as a newly registered
// MP server. Their processes have presumably crashed, and their chunks would otherwise count twice until they expire.
//
// Call it only for a new instance ID. A predecessor that is in fact alive then registers again without removing the
// new server, and both registrations stay.
func (s *Server) deregisterPredecessors(w http.ResponseWriter, r *http.Request, server directory.Registration) {
	origin := server.Annotations().From
	for _, predecessor := range s.opts.Directory.ServersAt(server.IP, server.HTTPPort) {
		if predecessor.ID == server.ID || origin == "" || predecessor.Annotations().From != origin {
			continue
		}
		err := s.commitRemoval(w, r, replica.DefaultHold, predecessor.ID, predecessor.RegistrationID, false)
		if err != nil {
			s.Logger.Warn("cannot deregister an MP server whose address was reused; the old registration remains "+
				"until it expires",
				"server", predecessor.ID, "error", err)
			continue
		}
		s.Logger.Info("MP server deregistered because a new server registered at its address",
			"server", predecessor.ID, "address", predecessor.Address(), "new_server", server.ID)
	}
}
