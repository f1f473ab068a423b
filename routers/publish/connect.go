package publish

import (
	"context"
	"math/rand/v2"
	"net"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/internal/pause"
)

// LeaderTask talks to the routers that wait for publishers. llm-d counts what it hears, so one replica has to do that.
func (p *Publisher) LeaderTask() cluster.LeaderTask {
	return cluster.LeaderTask{Name: "KV events for routers", Run: func(ctx context.Context, _ uint64) error {
		var connecting sync.WaitGroup
		for _, address := range p.opts.Connect {
			connecting.Go(func() { p.connect(ctx, address) })
		}
		<-ctx.Done()
		connecting.Wait()
		return nil
	}}
}

// connect keeps a session with each router that waits for publishers behind an endpoint: a name may have the addresses
// of many, which come and go.
func (p *Publisher) connect(ctx context.Context, endpoint string) {
	address, _ := hostPort(endpoint) // Validate has seen it
	host, port, _ := net.SplitHostPort(address)
	var sessions sync.WaitGroup
	defer sessions.Wait()
	var listed sync.Map // of those in the last answer
	running, ended, said := map[string]bool{}, make(chan string), false
	look := time.NewTicker(retry)
	defer look.Stop()
	for {
		hosts, err := p.routersBehind(ctx, host)
		if err == nil {
			listed.Clear()
		} else if !said {
			p.opts.Logger.Warn("cannot resolve router host name; keeping the known addresses", "router", endpoint,
				"error", err)
		}
		said = err != nil
		for _, h := range hosts {
			listed.Store(h, nil)
			if running[h] {
				continue
			}
			running[h] = true
			sessions.Go(func() {
				p.keep(ctx, endpoint, net.JoinHostPort(h, port), func() bool {
					_, there := listed.Load(h)
					return there
				})
				select {
				case ended <- h:
				case <-ctx.Done():
				}
			})
		}
		select {
		case h := <-ended:
			delete(running, h)
		case <-look.C:
		case <-ctx.Done():
			return
		}
	}
}

// routersBehind returns the addresses of a name. A machine may have one for each version of IP, and is to be dialled
// once: routers listen on IPv4, unless there is none. On this machine, dialling finds out.
func (p *Publisher) routersBehind(ctx context.Context, host string) ([]string, error) {
	if host == "localhost" || host == "" {
		return []string{host}, nil
	}
	ctx, cancel := context.WithTimeout(ctx, dialLimit)
	defer cancel()
	all, err := p.opts.lookup(ctx, host)
	hosts := map[bool][]string{}
	for _, a := range all {
		a = a.Unmap()
		hosts[a.Is4()] = append(hosts[a.Is4()], a.String())
	}
	if len(hosts[true]) > 0 {
		return hosts[true], nil
	}
	return hosts[false], err
}

// keep keeps a session with a router for as long as it is wanted, and until it ends.
func (p *Publisher) keep(ctx context.Context, endpoint, address string, wanted func() bool) {
	log := p.opts.Logger.With("router", endpoint)
	if "tcp://"+address != endpoint {
		log = log.With("address", address)
	}
	said := false
	for wanted() {
		dialling, cancel := context.WithTimeout(ctx, dialLimit)
		c, err := (&net.Dialer{}).DialContext(dialling, "tcp", address)
		cancel()
		if err == nil {
			log.Info("connected to router")
			said = false
			err = p.meet(ctx, c, nil)
		}
		if ctx.Err() != nil {
			return
		}
		if !said {
			said = true
			log.Warn("router unreachable; it receives no KV events until it is reconnected", "error", err)
		}
		if !pause.For(ctx, redial/2+rand.N(redial)) {
			return
		}
	}
}
