package ingest

import (
	"context"
	"errors"
	"net"
	"strconv"
	"strings"
	"sync"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/leaderrpc"
	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// register answers once the registration is applied, so that the events that follow find
// their worker registered. A worker that gets no answer within 30 s sends nothing more
// until its engine restarts, so it always gets one: the record stays in the queue ahead of
// the worker's events, and if it is lost as well, the first heartbeat registers the worker.
func (s *Server) register(m *lmcache.RegisterMsg, from origin) answer {
	applied := s.await(s.opts.LogPatience)
	err := s.newProcess(registration(m, micros(s.opts.Now())), from, asRegistration, applied.tell)
	ret := &lmcache.RegisterRetMsg{}
	if port := s.ports.Heartbeat; port != 0 {
		url := heartbeatURL(s.opts.AdvertiseHost, s.opts.Host, s.ownIP, m.IP, port)
		ret.ExtraConfig = []lmcache.StringPair{{Key: "heartbeat_url", Value: url}}
	}
	if err != nil {
		s.notQueued(m, from, err)
		if errors.Is(err, errTooLarge) {
			return atOnce(&lmcache.ErrorMsg{Error: "RegisterMsg: instance_id, ip or peer_init_url is too long"})
		}
		return atOnce(ret)
	}
	return func(context.Context) lmcache.Message {
		if o, _ := applied.wait(); o.Result.Register.Refused != "" {
			// The worker logs a warning and continues without heartbeats.
			return &lmcache.ErrorMsg{Error: "RegisterMsg: " + o.Result.Register.Refused}
		}
		return ret
	}
}

// newProcess handles the registration of a process that begins.
func (s *Server) newProcess(reg registry.Registration, from origin, as claim, tell func(outcome)) error {
	s.heardFrom(reg.WorkerRef, reg.At, false)
	s.replace(reg, from.address)
	s.senders.change(reg.WorkerRef, func(x *sender) { x.address = from.address })
	return s.enter(reg, as, tell)
}

// enter puts a registration into the log, and logs what becomes of it.
func (s *Server) enter(reg registry.Registration, as claim, tell func(outcome)) error {
	return s.queue.add(as, 0, func(b *fsm.Batch) int { return b.Register(reg) }, func(o outcome) {
		log, at := s.about(reg.WorkerRef), []any{"ip", reg.IP, "port", reg.Port}
		switch r := o.Result.Register; {
		case o.Err != nil || o.Duplicate || r.Known && reg.ByHeartbeat:
		case r.Refused != "":
			s.complain(reg.Instance, "worker registration rejected", "instance", reg.Instance, "worker", reg.Worker,
				"error", r.Refused)
		case reg.ByHeartbeat:
			log.Info("Registered instance-worker by its heartbeat because the worker was not in the registry", at...)
		case r.Known:
			log.Info("Registered instance-worker again: the worker's previous cache keys are dropped from the index",
				at...)
		default:
			log.Info("Registered instance-worker", at...)
		}
		tell(o)
	})
}

// beat answers a heartbeat on a ROUTER socket.
func (s *Server) beat(m *lmcache.HeartbeatMsg, from origin) answer {
	registered, err := s.heartbeat(m, asRequest, from)
	if err != nil {
		s.notQueued(m, from, err)
		return atOnce(&lmcache.HeartbeatRetMsg{})
	}
	return func(ctx context.Context) lmcache.Message {
		ret := &lmcache.HeartbeatRetMsg{}
		if registered() {
			ret.Commands = s.command(ctx, worker(m.InstanceID, m.WorkerID))
		}
		return ret
	}
}

// heartbeat notes that a worker is alive. For a known worker that is all. An unknown worker
// is registered, and if a worker's address has changed, the new one goes into the log.
// registered reports whether the worker is known, and waits for its registration if necessary.
//
// While a registration is in progress, further heartbeats with the same address do not create
// another one. Otherwise every second without a log would add one. The last address wins.
func (s *Server) heartbeat(m *lmcache.HeartbeatMsg, as claim, from origin) (registered func() bool, err error) {
	reg := registration((*lmcache.RegisterMsg)(m), micros(s.opts.Now()))
	reg.ByHeartbeat = true
	s.heardFrom(reg.WorkerRef, reg.At, true)
	var pending *registry.Registration // read before the state is: it is there until the state has it
	s.senders.change(reg.WorkerRef, func(x *sender) { x.address, pending = from.address, x.registering })
	info, known := s.opts.State.Registry().Worker(reg.WorkerRef)
	if pending != nil {
		info.IP, info.Port, info.PeerInitURL = pending.IP, pending.Port, pending.PeerInitURL
	}
	if (known || pending != nil) && sameAddress(info, reg) {
		return func() bool { return known }, nil
	}
	applied := s.await(s.opts.LogPatience)
	s.senders.change(reg.WorkerRef, func(x *sender) { x.registering = &reg })
	err = s.enter(reg, as, func(o outcome) {
		s.senders.end(&reg)
		applied.tell(o)
	})
	if err != nil {
		s.senders.end(&reg)
		return nil, err
	}
	return func() bool {
		if known {
			return true
		}
		o, told := applied.wait()
		return told && o.Err == nil && o.Result.Register.Refused == ""
	}, nil
}

// sameAddress reports whether a heartbeat contains the known address. A heartbeat without a
// peer URL does not mean that there is none any more: it repeats the registration.
func sameAddress(w registry.WorkerInfo, r registry.Registration) bool {
	return w.IP == r.IP && w.Port == r.Port &&
		(r.PeerInitURL == nil || w.PeerInitURL != nil && *w.PeerInitURL == *r.PeerInitURL)
}

// senders are the workers that this replica has heard from, with what the registry does not know of them.
// Concurrency: any goroutine.
type senders struct {
	mu  sync.Mutex
	all map[registry.WorkerRef]sender
}

type sender struct {
	address     string                 // that its last registration or heartbeat came from
	registering *registry.Registration // by its last heartbeat, until it is applied
}

func (s *senders) of(w registry.WorkerRef) sender {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.all[w]
}

// end forgets a registration, unless there is a later one.
func (s *senders) end(r *registry.Registration) {
	s.change(r.WorkerRef, func(x *sender) {
		if x.registering == r {
			x.registering = nil
		}
	})
}

func (s *senders) change(w registry.WorkerRef, change func(*sender)) {
	if len(w.Instance) > fsm.MaxName {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.all == nil || len(s.all) >= leaderrpc.MaxKeys { // names are chosen by the senders
		s.all = make(map[registry.WorkerRef]sender)
	}
	x := s.all[w]
	change(&x)
	s.all[w] = x
}

// heartbeatURL is the address that a worker is told to send heartbeats to: host:port
// without a scheme, because LMCache's workers prepend "tcp://".
//
// LMCache's rule: if the controller is bound to all interfaces, this is the controller's
// own address, or 127.0.0.1 for a worker on the same machine. Any other bind host is used
// as configured. Our AdvertiseHost overrides all of this, and may have a port of its own,
// for a proxy that listens on another one.
func heartbeatURL(advertise, bind, own, worker string, port int) string {
	if _, _, err := net.SplitHostPort(advertise); err == nil {
		return advertise
	}
	host := bind
	switch {
	case advertise != "":
		host = advertise
	case anyHost(bind) && worker == own:
		host = "127.0.0.1"
	case anyHost(bind):
		host = own
	}
	return net.JoinHostPort(strings.Trim(host, "[]"), strconv.Itoa(port))
}

// anyHost reports whether a bind host means all interfaces.
func anyHost(host string) bool {
	switch host {
	case "", "*", "0.0.0.0", "::", "[::]":
		return true
	}
	return false
}

// ownIP is the local address that this machine would use to reach the internet, determined
// in the same way as LMCache's controller and workers do. Nothing is sent.
func ownIP() string {
	conn, err := net.Dial("udp4", "8.8.8.8:80")
	if err != nil {
		return "127.0.0.1"
	}
	defer conn.Close()
	if addr, ok := conn.LocalAddr().(*net.UDPAddr); ok {
		return addr.IP.String()
	}
	return "127.0.0.1"
}
