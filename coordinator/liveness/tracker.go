package liveness

import (
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"net/http"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/cluster/clustertime"
	"github.com/kvctrl/kvctrl/cluster/leaderrpc"
	"github.com/kvctrl/kvctrl/coordinator/departure"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/loopstats"
	"github.com/kvctrl/kvctrl/coordinator/p2p"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
)

// The requests on the peer port. All numbers in their bodies are little endian.
const (
	// PeerPath receives heartbeat reports. The request lists the IDs of the registrations that sent a heartbeat, and
	// the response lists the IDs of the suspect registrations.
	PeerPath = "/coordinator/heard"
	// heartbeatAgesPath responds with one record per registration: its ID and the ticks since its last heartbeat.
	heartbeatAgesPath = "/coordinator/silence"

	registrationIDBytes = 8
	ageRecordBytes      = registrationIDBytes + 4
)

// reportInterval is the time between two heartbeat reports, and the length of a tick.
const reportInterval = time.Second

// Options configure a Tracker. Log, Leader and Directory are required.
type Options struct {
	Log       cluster.Log
	Leader    leaderrpc.Leader
	Directory *directory.Directory
	// Clock is the cluster time (cluster.Node.Clock). Default: the system's clock.
	Clock *clustertime.Clock
	// Departures has the P2P servers that are shutting down. Optional.
	Departures *departure.Board
	// Timeout is the time without a heartbeat or cache event after which a server expires. The default is 30 s, as
	// for LMCache's --instance-timeout.
	Timeout time.Duration
	// CheckInterval is how often the leader checks for servers that have timed out. If it is not positive, servers
	// never expire.
	CheckInterval time.Duration
	// PortAccepts reports whether a server's P2P port accepts connections. The default dials it.
	PortAccepts func(ctx context.Context, address string) bool
	// Logger receives log messages. By default, they are discarded.
	Logger hclog.Logger
}

// Tracker reports one replica's heartbeats to the leader, and expires servers while the replica is the leader.
//
// Concurrency: any goroutine may call the methods.
type Tracker struct {
	// responds is the function of SetProbe, or nil.
	responds func(context.Context, directory.Server) bool
	// Checks counts the leader's checks for servers that have timed out.
	Checks loopstats.Loop

	opts      Options
	directory serverDirectory
	// unreported maps a server ID to the registration ID of the latest heartbeat that the leader has not received.
	unreported leaderrpc.Buffer[string, uint64]
	lastSeen   lastSeenTable
	peers      peerWatch
}

// New returns a Tracker, which is idle until Serve is called.
func New(o Options) *Tracker {
	o.Timeout = cmp.Or(o.Timeout, 30*time.Second)
	o.Departures = cmp.Or(o.Departures, new(departure.Board))
	o.Logger = cmp.Or(o.Logger, hclog.NewNullLogger())
	if o.PortAccepts == nil {
		o.PortAccepts = p2p.Accepts
	}
	t := &Tracker{opts: o, directory: o.Directory, Checks: loopstats.Loop{Interval: max(o.CheckInterval, 0)}}
	t.unreported.Merge = func(_, newer uint64) uint64 { return newer }
	t.lastSeen.reset()
	return t
}

// RecordHeartbeat records that a registered server is alive. The leader receives the heartbeat with the next report.
func (t *Tracker) RecordHeartbeat(serverID string, registrationID uint64) {
	t.unreported.Add(serverID, registrationID)
	t.peers.recordHeartbeat(registrationID)
}

// Serve reports heartbeats to the leader once per second, and withdraws dead and restarted servers from P2P, until
// ctx ends.
func (t *Tracker) Serve(ctx context.Context) error {
	var watching panics.Group
	ctx = watching.Attach(ctx)
	defer watching.Stop()
	reported := make(chan struct{}, 1)
	watching.Go(func() { t.watchPeers(ctx, reported) })
	for backoff.Sleep(ctx, reportInterval) {
		t.lastSeen.advanceClock()
		t.sendReport(ctx)
		select {
		case reported <- struct{}{}:
		default:
		}
	}
	return nil
}

// sendReport sends the unreported heartbeats to the leader, and passes the suspect servers in the response to the
// directory. After a failure, the heartbeats are part of the next report. A server can therefore expire late, but
// never early.
func (t *Tracker) sendReport(ctx context.Context) {
	heartbeats := t.unreported.Take()
	var registrationIDs []uint64
	for serverID, registrationID := range heartbeats {
		server, registered := t.directory.Server(serverID)
		if registered && server.RegistrationID == registrationID {
			registrationIDs = append(registrationIDs, registrationID)
		} else {
			delete(heartbeats, serverID)
		}
	}
	response, err := leaderrpc.Call(ctx, t.opts.Leader, PeerPath, encodeRegistrationIDs(registrationIDs), t.serveReport)
	if err != nil {
		if len(heartbeats) > 0 {
			t.opts.Logger.Debug("cannot send the liveness report to the leader; will retry",
				"servers", len(heartbeats), "error", err)
			t.unreported.Requeue(heartbeats)
		}
		return
	}
	suspects := map[uint64]bool{}
	for _, registrationID := range decodeRegistrationIDs(response) {
		suspects[registrationID] = true
	}
	t.directory.SetSuspects(suspects)
}

// serveReport handles a heartbeat report on the leader.
func (t *Tracker) serveReport(request []byte) (response []byte, err error) {
	if len(request)%registrationIDBytes != 0 {
		return nil, fmt.Errorf("invalid liveness report: %d bytes is not a multiple of %d",
			len(request), registrationIDBytes)
	}
	suspects := t.lastSeen.recordHeartbeats(decodeRegistrationIDs(request))
	return encodeRegistrationIDs(suspects), nil
}

// HeartbeatAges requests from the leader the time since the last heartbeat of each registration, by registration ID
// and in whole seconds. The result omits a registration that the leader has not checked or seen a heartbeat of yet.
func (t *Tracker) HeartbeatAges(ctx context.Context) (map[uint64]time.Duration, error) {
	response, err := leaderrpc.Call(ctx, t.opts.Leader, heartbeatAgesPath, nil, t.serveHeartbeatAges)
	if err != nil {
		return nil, err
	}
	if len(response)%ageRecordBytes != 0 {
		return nil, fmt.Errorf("invalid last-seen response from the leader: %d bytes", len(response))
	}
	ages := make(map[uint64]time.Duration, len(response)/ageRecordBytes)
	for ; len(response) > 0; response = response[ageRecordBytes:] {
		registrationID := binary.LittleEndian.Uint64(response)
		age := ticks(binary.LittleEndian.Uint32(response[registrationIDBytes:]))
		ages[registrationID] = age.duration()
	}
	return ages, nil
}

// serveHeartbeatAges handles the request of HeartbeatAges on the leader.
func (t *Tracker) serveHeartbeatAges([]byte) (response []byte, err error) {
	for registrationID, age := range t.lastSeen.heartbeatAges() {
		response = binary.LittleEndian.AppendUint64(response, registrationID)
		response = binary.LittleEndian.AppendUint32(response, uint32(age))
	}
	return response, nil
}

// PeerHandler serves the requests of other replicas' Trackers, below /coordinator/ on the peer port.
func (t *Tracker) PeerHandler() http.Handler {
	isLeader := t.opts.Leader.IsLeader
	mux := http.NewServeMux()
	mux.Handle(PeerPath, leaderrpc.Handler(isLeader, registrationIDBytes*directory.MaxServers, t.serveReport))
	mux.Handle(heartbeatAgesPath, leaderrpc.Handler(isLeader, 0, t.serveHeartbeatAges))
	mux.Handle(departure.PeerPath, t.opts.Departures)
	return mux
}

func encodeRegistrationIDs(ids []uint64) (encoded []byte) {
	for _, id := range ids {
		encoded = binary.LittleEndian.AppendUint64(encoded, id)
	}
	return encoded
}

// decodeRegistrationIDs reverses encodeRegistrationIDs. It ignores an incomplete ID at the end.
func decodeRegistrationIDs(encoded []byte) (ids []uint64) {
	for ; len(encoded) >= registrationIDBytes; encoded = encoded[registrationIDBytes:] {
		ids = append(ids, binary.LittleEndian.Uint64(encoded))
	}
	return ids
}
