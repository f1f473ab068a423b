package simulation

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
)

// changeLayout makes one of the changes that operators make to a running fleet.
func (l *layout) changeLayout() {
	r := l.setup
	s := pick(r, l.fleet)
	if s.process == nil {
		return
	}
	l.faultInjected = true // Servers crash, or appear with a store that nothing has identified yet.
	switch r.IntN(7) {
	case 0:
		l.toggleSharing(s)
	case 1, 2:
		l.replaceServer(s)
	case 3:
		l.moveToOtherStore(s)
	case 4, 5:
		l.takeDown(s)
	default:
		l.addServerLike(s)
	}
}

// toggleSharing inverts the "shared" setting of a server, and gives the other servers of its store the same setting, in
// a rolling restart.
func (l *layout) toggleSharing(s *server) {
	l.count(`changes of "shared"`)
	shared := !s.config.SharedL2
	var delay time.Duration
	for _, member := range l.serversOf(s.mount.store) {
		l.changing++
		l.after(delay, func() {
			l.changing--
			l.recreate(member, func() *server {
				member.config.SharedL2 = shared
				return member
			})
		})
		delay += l.setup.between(0, 15*time.Second)
	}
}

// replaceServer replaces a server with one that has a new ID and the same store.
func (l *layout) replaceServer(s *server) {
	r := l.setup
	st := s.mount.store
	l.count("servers replaced under a new ID")
	l.recreate(s, func() *server {
		l.fleet = slices.DeleteFunc(l.fleet, func(other *server) bool { return other == s })
		successor := l.addMember(s.mount, s.config.Adapter, s.config.SharedL2)
		if r.oneIn(2) {
			successor.ip = cmp.Or(s.ip, s.id)
		} else if len(l.serversOf(st)) == 1 && st.isLocal() && r.oneIn(2) {
			l.count("disks that moved to another machine")
			st.reboot()
		}
		return successor
	})
}

// moveToOtherStore restarts a server with a new local disk, or with the shared store of another zone. It does nothing
// if neither suits the server.
func (l *layout) moveToOtherStore(s *server) {
	st := s.mount.store
	other := pick(l.setup, l.fleet)
	next := &mount{store: other.mount.store, path: other.mount.path}
	switch {
	case !s.config.SharedL2 && st.isLocal():
		next = &mount{store: l.addStore(s.config.Adapter, s.mount.path), path: s.mount.path}
		l.makeLocal(next.store)
	case !s.config.SharedL2, !other.config.SharedL2, next.store == st, other.config.Adapter != s.config.Adapter:
		return
	}
	l.count("servers that moved to another store")
	l.recreate(s, func() *server {
		l.recordReplacement(s, next)
		s.mount = next
		return s
	})
}

// addServerLike starts a server with the settings of another one, and with either the same store or a new one.
func (l *layout) addServerLike(s *server) {
	r := l.setup
	st := s.mount.store
	l.count("servers that joined")
	m := &mount{store: st, path: s.mount.path}
	switch {
	case r.oneIn(2): // It uses the same store.
	case st.isDirectory():
		m.store = l.addStore(st.adapter, m.path)
		l.makeLocal(m.store)
		if st.isLocal() && r.oneIn(2) {
			l.count("cloned disks")
			m.store.id.ID = st.id.ID
		}
	default:
		m.path = fmt.Sprint("/l2-", len(l.stores))
		m.store = l.addStore(st.adapter, m.path)
	}
	l.startMember(l.addMember(m, s.config.Adapter, s.config.SharedL2))
}

// cloneRunningDisk starts a server on another machine from a snapshot of a disk. The original often goes down next.
func (l *layout) cloneRunningDisk() {
	r := l.setup
	s := pick(r, l.fleet)
	original := s.mount.store
	if s.process == nil || !original.isLocal() {
		return
	}
	l.count("snapshots of running disks")
	l.faultInjected = true
	clone := l.newStore(original.adapter, original.path)
	l.makeLocal(clone)
	clone.id.ID = original.id.ID
	for _, p := range original.prompts {
		if original.files[original.fileName(p.Parts[0].Object)] != nil && !l.isBeingPurged(p.Parts[0].Object) {
			clone.outsider.Store(l.time(), p.Prompt)
		}
	}
	l.startMember(l.addMember(&mount{store: clone, path: s.mount.path}, s.config.Adapter, s.config.SharedL2))
	if !r.oneIn(4) {
		l.changing++
		l.after(r.between(0, 5*time.Second), func() {
			l.changing--
			if s.process != nil {
				l.takeDown(s)
			}
		})
	}
}

// takeDown stops the node of a server until endMaintenance.
func (l *layout) takeDown(s *server) {
	l.count("absent nodes")
	l.stopSidecar(s)
	s.stop(!l.setup.oneIn(4))
	l.absent = append(l.absent, s)
}

// endMaintenance starts the absent nodes again, and removes the servers that have been replaced, as the manual tells an
// operator to. It forgets a server's storage too if the disk has since been booted elsewhere, or if the server left
// before it had named its bucket, but not while an earlier store of that server remains.
func (l *layout) endMaintenance() {
	for _, s := range l.absent {
		if len(l.serversOf(s.mount.store)) == 1 {
			s.mount.store.reboot()
		}
		l.startMember(s)
	}
	l.absent = nil
	l.runFor(time.Minute) // The last faults end, and expiry gets a chance.
	for _, s := range l.servers {
		switch {
		case slices.Contains(l.fleet, s):
		case (s.mount.store.hasRebooted || l.hasLeftUnlocated(s)) && len(l.replaced[s.mount.store]) == 0:
			l.cluster.submit(func() []byte { return mpfsm.EncodeForget(s.id, l.cluster.stamp(0)) }, nil)
		case l.directory().HasVanished(s.id):
			l.cluster.submit(func() []byte { return mpfsm.EncodeDeregister(s.id, 0, l.cluster.stamp(0)) }, nil)
		}
	}
	l.runFor(time.Second)
}

// hasLeftUnlocated reports whether a server left before the leader had learned its bucket, which others still use.
func (l *layout) hasLeftUnlocated(s *server) bool {
	st := s.mount.store
	isUnlocated := func(adapter topology.Adapter) bool {
		a, _ := l.directory().Layout().Find(adapter)
		return a.Location == ""
	}
	return st.adapter == "s3" && s.mount.second == nil && len(l.serversOf(st)) > 0 &&
		slices.ContainsFunc(l.directory().ServerAdapters(s.id), isUnlocated)
}

// recreate stops the pod of a server, unless it is down. After a pause, it starts that of the server that next returns.
func (l *layout) recreate(s *server, next func() *server) {
	if s.process == nil {
		return
	}
	l.stopSidecar(s)
	s.stop(!l.setup.oneIn(3))
	l.changing++
	l.after(l.setup.between(time.Second, 10*time.Second), func() {
		l.changing--
		l.startMember(next())
	})
}
