package simulation

import (
	"context"
	"errors"
	"iter"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
	"github.com/kvctrl/kvctrl/registry"
)

// This file has the ways in which a purge inspects a store: listings, and scans by sidecars.

// listPageKeys is the size of a page of a listing, as in S3.
const listPageKeys = 1000

func (s *session) startListAdapters(c *call, a *plan.ListAdapters) {
	s.send(c, request{
		to: s.w.server(a.Server.ID), timeout: requestTimeout,
		handle: func(p *process) func() {
			return func() { a.Types = p.adapters() }
		},
		fail: func(err *plan.Error) { a.Err = err },
	})
}

func (s *session) startList(c *call, a *plan.List) {
	const afterEmptyPage = "\x00"
	s.send(c, request{
		to: s.w.server(a.Server.ID), timeout: requestTimeout,
		handle: func(p *process) func() {
			if a.Adapter != "s3" {
				return func() { a.Err = &plan.Error{Failure: plan.Rejected, Message: "does not support listing"} }
			}
			objects := p.l2Files()
			names := slices.Sorted(maps.Keys(objects))
			token, wasEmpty := strings.CutPrefix(a.Token, afterEmptyPage)
			from, _ := slices.BinarySearch(names, token)
			return func() {
				if p.listsEmptyPages && !wasEmpty {
					a.Next = afterEmptyPage + token
					return
				}
				for _, name := range names[from:min(from+listPageKeys, len(names))] {
					key := keyOf(objects[name], p.ranks())
					if p.cleansNames && strings.HasPrefix(key.Model, "../") {
						continue
					}
					if p.cleansNames {
						key.Model = strings.TrimLeft(key.Model, "/")
					}
					a.Objects = append(a.Objects, plan.ListedObject{Key: key, Size: objectBytes})
				}
				if from+listPageKeys < len(names) {
					a.Next = names[from+listPageKeys]
				}
			}
		},
		fail: func(err *plan.Error) { a.Err = err },
	})
}

// l2Files returns the objects in a server's store by file name.
func (s *server) l2Files() map[string]mpmodel.Object {
	files := map[string]mpmodel.Object{}
	for o := range s.latest.cache.Objects(mpmodel.L2) {
		files[diskscan.FileName(keyOf(o, s.ranks()))] = o
	}
	return files
}

// leaveTemporaryFile adds a file that a crash has left half written.
func (s *server) leaveTemporaryFile(o mpmodel.Object) {
	oracle := s.w.oracle
	if oracle.temporaryFiles == nil {
		oracle.temporaryFiles = map[*server][]mpmodel.Object{}
	}
	oracle.temporaryFiles[s] = append(oracle.temporaryFiles[s], o)
}

// sidecar runs a diskscan.Sidecar as kvctrld scan --every 1h does. It is that sidecar's directory and its Purges.
type sidecar struct {
	*scanner
	location diskscan.Location
	// wrongMount is true if the sidecar sees an empty directory instead of the disk.
	wrongMount bool
	// listingTime is the time that a listing takes, in addition to a short random one.
	listingTime time.Duration
	names       map[string]bool
	// rescan ends the wait for the next scan, as an agent does when its server has registered.
	rescan, stop func()
}

// startSidecar starts a sidecar. configure may be nil.
func (s *server) startSidecar(configure func(*sidecar)) *sidecar {
	w := s.w
	sc := &sidecar{
		scanner:  &scanner{server: s, random: w.random(s.id + " sidecar"), reliable: true},
		location: diskscan.SamePath,
	}
	if configure != nil {
		configure(sc)
	}
	w.oracle.history(s).diskUnknowable = true
	sc.run(sc.scanner, sc, time.Hour)
	return sc
}

// run scans a directory at an interval, until stop is called.
func (sc *sidecar) run(cluster diskscan.Cluster, dir diskscan.Directory, interval time.Duration) {
	s := sc.server
	w := sc.w
	ctx, cancel := context.WithCancel(context.Background())
	process := diskscan.Sidecar{
		Scan: diskscan.Scan{
			Cluster: cluster, Instance: s.id, Now: w.time, Sleep: func(d time.Duration) { _ = sc.sleep(d) },
			Locate: func(diskscan.Target) diskscan.Location { return sc.location },
		},
		Open: func() (diskscan.Directory, error) { return dir, nil }, Purges: sc,
	}
	next, stop := iter.Pull(func(yield func(struct{}) bool) {
		sc.suspend = func() bool { return yield(struct{}{}) }
		for failures := 0; ctx.Err() == nil; {
			waitCtx, rescan := context.WithCancel(ctx)
			sc.rescan = func() {
				failures = 0
				rescan()
			}
			result, err := process.Run(ctx)
			w.tracef("the sidecar of %s has scanned: %+v, error %v", s.id, result, err)
			delay := interval
			failures++
			if process.Settled() {
				failures = 0
			} else {
				delay = min(time.Second<<min(failures, 8), interval)
			}
			process.Wait(waitCtx, delay)
			rescan()
		}
	})
	sc.resume = func() { next() }
	sc.stop = func() {
		cancel()
		stop()
	}
	sc.resume()
}

// startSidecars gives most disks a sidecar, some of them a wrong mount or a temporary file. The result stops them.
func (s *scenario) startSidecars(victim *prompt) (stop func()) {
	random := s.random("sidecars")
	var sidecars []*sidecar
	enabled := !random.oneIn(4)
	for _, server := range s.servers {
		if !enabled || !strings.HasPrefix(server.config.Adapter, "fs") {
			continue
		}
		if random.oneIn(10) {
			server.leaveTemporaryFile(pick(random, []*prompt{victim, pick(random, s.prompts)}).Parts[0].Object)
		}
		sidecars = append(sidecars, server.startSidecar(func(sc *sidecar) {
			sc.reliable = random.oneIn(2)
			sc.wrongMount = random.oneIn(15)
			sc.location = pick(random, []diskscan.Location{diskscan.SamePath, diskscan.UnknownLocation})
		}))
	}
	return func() {
		for _, sc := range sidecars {
			sc.stop()
		}
	}
}

func (sc *sidecar) read() map[string]bool {
	if sc.wrongMount || sc.names != nil && sc.listedAt == sc.w.now {
		return sc.names
	}
	sc.w.advanceCaches()
	sc.names = map[string]bool{}
	sc.listedAt = sc.w.now
	for name := range sc.l2Files() {
		sc.names[name] = true
	}
	for _, o := range sc.w.oracle.temporaryFiles[sc.server] {
		sc.names[strings.TrimSuffix(diskscan.FileName(keyOf(o, sc.ranks())), ".data")+".tmp"] = true
	}
	return sc.names
}

func (sc *sidecar) List(visit func(name string, isFile bool) error) error {
	names := slices.Sorted(maps.Keys(sc.read()))
	for _, name := range names {
		if err := visit(name, true); err != nil {
			return err
		}
		if sc.listingTime > 0 {
			_ = sc.sleep(sc.listingTime / time.Duration(len(names)))
		}
	}
	return sc.sleep(sc.random.between(time.Millisecond, time.Second))
}

func (sc *sidecar) Stat(name string) (size int64, age time.Duration, found bool, err error) {
	return objectBytes, 0, sc.read()[name], nil
}

var errSidecarCutOff = errors.New("the sidecar cannot reach the leader")

func (sc *sidecar) Running() (bool, error) {
	isPurge := func(job directory.Job) bool { return job.Kind == registry.CommandPurge }
	return slices.ContainsFunc(sc.w.directory().ActiveJobs(), isPurge), nil
}

func (sc *sidecar) CheckIn(checkIn diskscan.CheckIn) ([]diskscan.Search, error) {
	err := sc.sleep(sc.random.between(time.Millisecond, 30*time.Millisecond))
	leader := sc.w.cluster.leader
	if err != nil || sc.partitioned || leader == nil || leader.inspector == nil {
		return nil, errSidecarCutOff
	}
	open := leader.inspector.CheckIn(checkIn)
	if !sc.reliable && sc.random.oneIn(10) {
		return nil, errSidecarCutOff
	}
	return open, nil
}
