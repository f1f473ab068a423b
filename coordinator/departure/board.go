// Package departure tells all replicas which P2P servers are shutting down.
//
// LMCache deregisters first, and closes its P2P ports only after the response. The deregistration is committed at once,
// but its response is held, and every replica goes on listing the server in a way that makes the peers drop it. They
// thus drop a server that still answers their lookups.
//
// Departures last for seconds, so they bypass the log. They work without a leader, and if a replica misses one, the
// peers that poll it merely take as long as with LMCache's coordinator.
package departure

import (
	"cmp"
	"context"
	"encoding/json"
	"maps"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/cluster/leaderrpc"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// PeerPath is the path of a Board on the peer port.
const PeerPath = "/coordinator/departure"

const (
	// MaxHold is how long a departing server is listed at most: LMCache's poll interval of 5 s, and a margin.
	MaxHold = 6700 * time.Millisecond
	// retention is how long a departure is remembered. If its deregistration could not be committed, the server stays
	// withdrawn for this long.
	retention = 2 * time.Minute
	// sendTimeout keeps a replica that is down from delaying a server's shutdown.
	sendTimeout = 300 * time.Millisecond

	maxNoticeBytes = 64 << 10
	maxDepartures  = 2 * directory.MaxServers
)

// Stage is the progress of a departure. It never decreases, so notices may arrive in any order.
type Stage uint8

const (
	// None is the stage of a server that is not known to depart.
	None Stage = iota
	// Held means that the server waits for the response to its deregistration.
	Held
	// Released means that it no longer waits, although some peers may still use it.
	Released
	// Dropped means that all peers have confirmed that they no longer use it.
	Dropped
)

// Departure is the shutdown of one registration.
type Departure struct {
	// Server lacks the client's metadata, which may be large.
	Server directory.Registration
	Stage  Stage
	// Since is when this replica learned of the departure.
	Since time.Time `json:"-"`
}

// View is an immutable snapshot of a Board.
type View struct {
	departures map[uint64]Departure // by registration ID
	// Held lists the departures in stage Held, oldest first.
	Held []Departure
	// Dropped lists the registration IDs in stage Dropped.
	Dropped []uint64
	// expires is when the view is outdated by the passing of time, or zero if it is empty.
	expires time.Time
}

// Stage returns the stage of a registration.
func (v *View) Stage(registrationID uint64) Stage { return v.departures[registrationID].Stage }

// Unregistered returns the held servers whose IDs are not among the registered ones.
func (v *View) Unregistered(registered []directory.Server) (servers []directory.Server) {
	if len(v.Held) == 0 {
		return nil
	}
	listed := make(map[string]bool, len(registered))
	for i := range registered {
		listed[registered[i].ID] = true
	}
	for _, d := range v.Held {
		if !listed[d.Server.ID] {
			listed[d.Server.ID] = true
			servers = append(servers, directory.Server{Registration: d.Server})
		}
	}
	return servers
}

// Board holds the departures that one replica knows of. The zero value tells no other replica.
//
// Concurrency: any goroutine may call the methods.
type Board struct {
	members leaderrpc.Members

	mu         sync.Mutex
	departures map[uint64]Departure // by registration ID
	view       *View                // nil after a change
}

// NewBoard returns a Board that shares its departures with the other members. Serve it at PeerPath.
func NewBoard(members leaderrpc.Members) *Board { return &Board{members: members} }

// Announce advances a server's departure on all replicas that respond in time, and returns its state on this one.
func (b *Board) Announce(ctx context.Context, server directory.Registration, stage Stage) Departure {
	annotations := server.Annotations()
	server.Metadata = nil
	server.Annotate(annotations)
	d := b.record(Departure{Server: server, Stage: stage})
	if b.members != nil {
		ctx, cancel := context.WithTimeout(ctx, sendTimeout)
		defer cancel()
		notice, _ := json.Marshal(d) // It has only strings and integers.
		leaderrpc.CallAll(ctx, b.members, b.members.OtherMembers(), PeerPath, notice)
	}
	return d
}

// ServeHTTP records the notice of another replica.
func (b *Board) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var d Departure
	err := json.NewDecoder(http.MaxBytesReader(w, r.Body, maxNoticeBytes)).Decode(&d)
	if err != nil || d.Stage == None || d.Stage > Dropped {
		http.Error(w, "invalid notice of a departure", http.StatusBadRequest)
		return
	}
	b.record(d)
}

// record merges a notice into the board, and returns the result. A full board ignores new departures.
func (b *Board) record(d Departure) Departure {
	b.mu.Lock()
	defer b.mu.Unlock()
	known, exists := b.departures[d.Server.RegistrationID]
	d.Stage = max(d.Stage, known.Stage)
	d.Since = cmp.Or(known.Since, time.Now())
	if b.departures == nil {
		b.departures = map[uint64]Departure{}
	}
	if d.Stage != known.Stage && (exists || len(b.departures) < maxDepartures) {
		b.departures[d.Server.RegistrationID] = d
		b.view = nil
	}
	return d
}

// Stage returns the stage of one registration. Unlike View, it takes constant time, and does not apply MaxHold.
func (b *Board) Stage(registrationID uint64) Stage {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.departures[registrationID].Stage
}

// View returns the current departures. It returns the same pointer until they change.
func (b *Board) View() *View {
	b.mu.Lock()
	defer b.mu.Unlock()
	now := time.Now()
	if v := b.view; v != nil && (v.expires.IsZero() || now.Before(v.expires)) {
		return v
	}
	v := &View{}
	for id, d := range b.departures {
		next := d.Since.Add(retention)
		switch holdEnd := d.Since.Add(MaxHold); {
		case !now.Before(next):
			delete(b.departures, id)
			continue
		case d.Stage == Held && now.Before(holdEnd):
			v.Held = append(v.Held, d)
			next = holdEnd
		case d.Stage == Held:
			d.Stage = Released
			b.departures[id] = d
		case d.Stage == Dropped:
			v.Dropped = append(v.Dropped, id)
		}
		if v.expires.IsZero() || next.Before(v.expires) {
			v.expires = next
		}
	}
	slices.SortFunc(v.Held, func(a, b Departure) int {
		return cmp.Or(a.Since.Compare(b.Since), cmp.Compare(a.Server.RegistrationID, b.Server.RegistrationID))
	})
	v.departures = maps.Clone(b.departures)
	b.view = v
	return v
}
