package disks

import (
	"cmp"
	"maps"
	"path"
	"slices"
	"strings"
	"time"
	"uuid"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2type"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	// Interval is the time between two calls of Tracker.Step.
	Interval = time.Second
	// Retention is how long the index of a disk is kept after its server has left.
	Retention = 7 * 24 * time.Hour

	// quietInterval is the time between two passes while the fleet does not change.
	quietInterval = 15 * time.Second
	// handoverWindow is how long a new server waits for a server that may be its crashed predecessor to expire.
	handoverWindow = 90 * time.Second
	// addressRetention is how long the address of a server with a chosen ID identifies its disk.
	addressRetention = time.Hour
	// minTermForDrop gives servers time to return after the whole cluster was down for longer than Retention.
	minTermForDrop = 10 * time.Minute
	// maxRequests limits the status requests of one step.
	maxRequests = 16
	// maxChanges keeps the changes of one step within one log entry.
	maxChanges = 80
)

// askBackoff spaces the requests to a server that does not respond. LMCache registers before it listens.
var askBackoff = backoff.Exponential{Initial: time.Second, Max: 5 * time.Minute}

// Tracker decides which server each disk belongs to, for one term of a leader. It is not safe for concurrent use.
type Tracker struct {
	directory *directory.Directory
	logger    hclog.Logger
	answers   map[uint64]*answer // by registration ID
	// unanswered lists the servers whose disks were unknown at the last pass. Those that may have a predecessor come
	// first, because their limits do not hold until they have its index.
	unanswered []directory.Server

	started, lastPass time.Time
	// members and changes describe the fleet at the last pass, and busy is true if the next pass has work to do.
	members *directory.Members
	changes directory.Changes
	busy    bool
}

// answer is what one registration has said about its disks.
type answer struct {
	paths    map[string][]string // locations by adapter type; nil until the server has responded
	at       time.Time           // of the response, or else of the next request
	failures int
}

// NewTracker returns the Tracker of a new leader.
func NewTracker(d *directory.Directory, logger hclog.Logger) *Tracker {
	return &Tracker{directory: d, logger: logger, answers: map[uint64]*answer{}}
}

// Answered passes in the result of a request that Step has asked for. paths must not be nil unless it has failed.
func (t *Tracker) Answered(now time.Time, server directory.Server, paths map[string][]string, err error) {
	a := t.answers[server.RegistrationID]
	switch {
	case a == nil:
	case err != nil:
		a.failures++
		a.at = now.Add(askBackoff.Delay(a.failures))
	default:
		a.paths = paths
		a.at = now
		t.busy = true
	}
}

// Step returns the log entries to commit, in order, and the servers to ask for the directories of their disks. now is
// the leader's monotonic time. Changes that were not committed are returned again.
func (t *Tracker) Step(now, clusterTime time.Time) (entries [][]byte, ask []directory.Server) {
	t.started = cmp.Or(t.started, now)
	members := t.directory.Members()
	counts := t.directory.Version().Changes
	if t.busy || members != t.members || counts != t.changes || now.Sub(t.lastPass) >= quietInterval {
		t.members = members
		t.changes = counts
		t.lastPass = now
		t.busy = false
		p := t.newPass(now, clusterTime)
		p.visitRegistered()
		p.visitDeparted()
		entries = p.entries()
		t.unanswered = slices.Concat(p.askFirst, p.ask)
		t.busy = t.busy || len(entries) > 0
	}
	return entries, t.nextRequests(now)
}

// nextRequests returns the servers to ask now. Those that have failed least often come first, so that servers that do
// not respond cannot starve the others.
func (t *Tracker) nextRequests(now time.Time) (ask []directory.Server) {
	for _, server := range t.unanswered {
		if !now.Before(t.answers[server.RegistrationID].at) {
			ask = append(ask, server)
		}
	}
	slices.SortStableFunc(ask, func(a, b directory.Server) int {
		return cmp.Compare(t.answers[a.RegistrationID].failures, t.answers[b.RegistrationID].failures)
	})
	return ask[:min(len(ask), maxRequests)]
}

// pass is one comparison of the disk records with the fleet.
type pass struct {
	*Tracker
	now         time.Time
	clusterTime registry.Micros
	keys        map[directory.Pool]int64
	disks       map[directory.Pool]directory.Disk
	byHost      map[host][]directory.Pool
	changed     map[directory.Pool]bool

	changes       []directory.DiskChange
	reports       []pools.Report
	askFirst, ask []directory.Server
}

// host groups the disks that could be the same.
type host struct{ ip, backend string }

func (t *Tracker) newPass(now, clusterTime time.Time) *pass {
	p := &pass{
		Tracker: t, now: now, clusterTime: registry.Micros(clusterTime.UnixMicro()), keys: keysByPool(t.directory),
		disks:  map[directory.Pool]directory.Disk{},
		byHost: map[host][]directory.Pool{}, changed: map[directory.Pool]bool{},
	}
	recorded, remembered := t.directory.Disks()
	remembered = slices.DeleteFunc(remembered, func(disk directory.Disk) bool { return p.keys[disk.Pool] == 0 })
	for _, disk := range slices.Concat(recorded, remembered) {
		p.disks[disk.Pool] = disk
		at := host{disk.IP, disk.Backend}
		p.byHost[at] = append(p.byHost[at], disk.Pool)
	}
	for pool := range p.keys { // Servers that left before this release, or that never registered, have no address.
		if _, known := p.disks[pool]; !known && !t.directory.IsActive(pool.Instance) {
			p.disks[pool] = directory.Disk{Pool: pool}
		}
	}
	return p
}

func (p *pass) add(action directory.DiskAction, disk directory.Disk) {
	p.changes = append(p.changes, directory.DiskChange{Action: action, Disk: disk})
	p.changed[disk.Pool] = true
}

// entries returns the changes of the disk records, and then those of the layout.
func (p *pass) entries() (entries [][]byte) {
	if len(p.changes) > 0 {
		entries = append(entries, mpfsm.EncodeDiskChanges(p.changes[:min(len(p.changes), maxChanges)]))
	}
	// The first update is needed even without changes, because it starts the record of served models.
	update := pools.Locate(p.directory, p.reports)
	isFirst := update.Revision == 0 && len(p.members.IDs) > 0
	if len(update.Changes) > 0 || isFirst {
		entries = append(entries, mpfsm.EncodeLayout(update))
	}
	return entries
}

// visitRegistered records the disks and stores of new registrations.
func (p *pass) visitRegistered() {
	answers := map[uint64]*answer{}
	for _, server := range p.directory.State().Servers {
		unrecorded := p.unrecordedDisks(server)
		needsStores := !server.Unverified() && !pools.IsLocated(p.directory, server)
		if len(unrecorded) == 0 && !needsStores {
			continue
		}
		a := cmp.Or(p.answers[server.RegistrationID], &answer{})
		answers[server.RegistrationID] = a
		mayHavePredecessor := func(pool directory.Pool) bool { return len(p.byHost[host{server.IP, pool.Backend}]) > 0 }
		switch {
		case a.paths != nil:
			for _, pool := range unrecorded {
				p.locate(server, pool, a)
			}
			p.reports = append(p.reports, pools.Report{Server: server, Locations: a.paths})
		case slices.ContainsFunc(unrecorded, mayHavePredecessor):
			p.askFirst = append(p.askFirst, server)
		default:
			p.ask = append(p.ask, server)
		}
	}
	p.answers = answers
}

// unrecordedDisks returns the private pools of a server that have no record from its current registration.
func (p *pass) unrecordedDisks(server directory.Server) (unrecorded []directory.Pool) {
	for _, backend := range p.directory.Adapters(server.ID) {
		pool := directory.Pool{Instance: server.ID, Backend: backend}
		known, found := p.disks[pool]
		isRecorded := found && known.RegistrationID == server.RegistrationID
		if _, mounts := p.directory.MountingServer(server.ID, pool); mounts && !isRecorded {
			unrecorded = append(unrecorded, pool)
		}
	}
	return unrecorded
}

// locate records the disk of a server that has responded. If the server is new, it first takes over the index of its
// predecessors. A server that returns under its own ID keeps its own index, wherever it runs now.
func (p *pass) locate(server directory.Server, pool directory.Pool, a *answer) {
	disk := directory.Disk{
		Pool: pool, RegistrationID: server.RegistrationID, IP: server.IP, HTTPPort: server.HTTPPort,
	}
	if l2type.Of(pool.Backend).Scannable {
		disk.Path = joinPaths(a.paths[pool.Backend])
	}
	if known, found := p.disks[pool]; !found || known.Successor != "" {
		departed, mayFollow := p.predecessors(disk)
		if mayFollow && p.now.Sub(a.at) < handoverWindow {
			p.busy = true
			return
		}
		for _, previous := range departed {
			p.move(previous, server.ID)
		}
	}
	p.add(directory.RecordDisk, disk)
}

// predecessors returns the records of departed servers that describe the same disk as a new server's. mayFollow is
// true if a server that still seems to be running could turn out to be one.
//
// The same address identifies a disk, unless the paths differ. So does the same path on the same host, unless the host
// has several such servers, which may be containers with different volumes.
func (p *pass) predecessors(disk directory.Disk) (departed []directory.Disk, mayFollow bool) {
	var sameAddress, samePath []directory.Disk
	for _, pool := range p.byHost[host{disk.IP, disk.Backend}] {
		switch other := p.disks[pool]; {
		case pool == disk.Pool || other.Successor != "" || p.changed[pool] || p.addressIsStale(other):
		case other.HTTPPort == disk.HTTPPort && (other.Path == disk.Path || other.Path == ""):
			sameAddress = append(sameAddress, other)
		case other.Path == disk.Path && path.IsAbs(disk.Path):
			samePath = append(samePath, other)
		}
	}
	candidates := sameAddress
	if len(sameAddress) == 0 && len(samePath) == 1 {
		candidates = samePath
	}
	for _, other := range candidates {
		if _, registered := p.directory.Server(other.Instance); registered {
			mayFollow = true
		} else {
			departed = append(departed, other)
		}
	}
	return departed, mayFollow
}

// addressIsStale reports whether the address in a record is too old to identify the disk. A server with a chosen ID
// returns under that ID, so after a while a new ID at its address is more likely another machine.
func (p *pass) addressIsStale(disk directory.Disk) bool {
	if p.absentFor(disk) <= addressRetention {
		return false
	}
	_, err := uuid.Parse(strings.TrimPrefix(disk.Instance, "mp-"))
	hasChosenID := err != nil
	return hasChosenID
}

func (p *pass) absentFor(disk directory.Disk) time.Duration {
	if disk.AbsentSince == 0 {
		return 0
	}
	return time.Duration(p.clusterTime-disk.AbsentSince) * time.Microsecond
}

func (p *pass) move(disk directory.Disk, successor string) {
	disk.Successor = successor
	p.add(directory.MoveDisk, disk)
	if keys := p.keys[disk.Pool]; keys > 0 {
		p.logger.Info("a disk has returned under a new server ID; moving its index", "backend", disk.Backend,
			"path", disk.Path, "from", disk.Instance, "to", successor, "keys", keys)
	}
}

// visitDeparted notes when servers have left, forwards the keys of their delayed events, and drops their disks.
func (p *pass) visitDeparted() {
	for _, pool := range slices.SortedFunc(maps.Keys(p.disks), pools.Order) {
		disk := p.disks[pool]
		absentFor := p.absentFor(disk)
		_, hasSuccessor := p.directory.MountingServer(disk.Successor,
			directory.Pool{Instance: disk.Successor, Backend: disk.Backend})
		switch {
		case p.changed[pool]: // This pass has already handled the disk.
		case p.directory.IsActive(pool.Instance):
			if disk.AbsentSince != 0 {
				disk.AbsentSince = 0
				p.add(directory.RecordDisk, disk)
			}
		case p.keys[pool] > 0 && hasSuccessor:
			p.move(disk, disk.Successor)
		case !p.directory.HasStorage(pool.Instance):
			p.add(directory.DropDisk, disk)
		case disk.AbsentSince == 0:
			disk.AbsentSince = p.clusterTime
			p.add(directory.RecordDisk, disk)
		case absentFor >= Retention && p.now.Sub(p.started) >= minTermForDrop:
			p.logger.Warn("a disk has not returned; removing its chunks from the index", "instance", pool.Instance,
				"backend", pool.Backend, "keys", p.keys[pool], "absent_for", absentFor.Round(time.Hour))
			p.add(directory.DropDisk, disk)
		}
	}
}

// joinPaths returns the directories of the adapters of one backend as a Disk.Path.
func joinPaths(paths []string) string {
	var cleaned []string
	for _, name := range paths {
		if name != "" {
			cleaned = append(cleaned, path.Clean(name))
		}
	}
	joined := strings.Join(cleaned, ":")
	return joined[:min(len(joined), codec.MaxName)]
}
