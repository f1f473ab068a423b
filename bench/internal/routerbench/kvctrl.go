package main

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"net/http"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/internal/netutil/zmtp"
	"github.com/kvctrl/kvctrl/internal/routers/kvevents"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	// firstMarker is higher than every token of a workload.
	firstMarker     = 1 << 30
	maxMessageBytes = 64 << 20
)

// kvctrlFeed reports the MP servers' cache events to a real kvctrl replica, and forwards its KV events to the routers
// unchanged. Each report ends with a marker, which is a chunk that no prompt has. When the marker's KV event has
// passed, the routers have been sent everything before it.
type kvctrlFeed struct {
	env *environment
	// outbound is set if kvctrl connects to the router, as it does for llm-d.
	outbound bool

	url     string
	replica *process
	hasher  *tokens.Hasher
	servers []*reporter
	markers uint32 // the number of markers so far

	mu      sync.Mutex
	outlets map[string]*outlet // by topic
	passed  map[string]uint32  // by topic: the last marker that was forwarded
	changes chan struct{}      // signals a change of passed
}

// reporter is the connection of an MP server to kvctrl.
type reporter struct {
	engine     *engine
	eventsPort string // on which kvctrl publishes for the pod, unless the feed is outbound
	dirty      bool
	seq        int
	marker     []mpmodel.Part // the last one
}

func (f *kvctrlFeed) start(ctx context.Context, engines []*engine) (err error) {
	f.outlets = map[string]*outlet{}
	f.passed = map[string]uint32{}
	f.changes = make(chan struct{}, 1)
	if f.hasher, err = tokens.New(tokens.Blake3, chunkSize); err != nil {
		return err
	}
	ports, err := freePorts(1 + len(engines))
	if err != nil {
		return err
	}
	for i, e := range engines {
		f.servers = append(f.servers, &reporter{engine: e, eventsPort: ports[1+i]})
	}
	podMap, err := f.writePodMap()
	if err != nil {
		return err
	}
	flags := []string{
		"coordinator", "--host", "127.0.0.1", "--port", ports[0], "--peer-addr", "127.0.0.1:0",
		"--data-dir", filepath.Join(f.env.dir, "data"), "--chunk-size", strconv.Itoa(chunkSize),
		"--kv-events-map", podMap, "--instance-timeout", fmt.Sprint(runTimeout.Seconds()),
	}
	if f.outbound {
		listener, err := f.env.listen()
		if err != nil {
			return err
		}
		flags = append(flags, "--kv-events-connect", "tcp://"+listener.Addr().String())
		f.env.goroutines.Go(func() {
			if conn, err := listener.Accept(); err == nil {
				f.env.fail(f.forward(conn, ""))
			}
		})
	}
	if f.replica, err = f.env.launch(f.env.kvctrld, flags...); err != nil {
		return err
	}
	f.url = "http://127.0.0.1:" + ports[0]
	if err := retry(ctx, func() error { return f.env.call(ctx, http.MethodGet, f.url+"/readyz", nil) }); err != nil {
		return err
	}
	for _, r := range f.servers {
		if err := f.register(ctx, r); err != nil {
			return err
		}
		if !f.outbound {
			if err := f.subscribe(ctx, r); err != nil {
				return err
			}
		}
	}
	f.env.goroutines.Go(f.sendHeartbeats)
	return f.deliver(ctx)
}

func (f *kvctrlFeed) writePodMap() (string, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	clear(f.outlets)
	podMap := fmt.Appendf(nil, "block_size: %d\nservers:\n", chunkSize)
	for _, r := range f.servers {
		p := r.engine.pod
		f.outlets[topic(p)] = p.events
		podMap = fmt.Appendf(podMap, "  %s: {pods: [{address: %q", r.engine.cache.Config().ID, p.address)
		if !f.outbound {
			podMap = fmt.Appendf(podMap, ", events: \"tcp://127.0.0.1:%s\"", r.eventsPort)
		}
		podMap = append(podMap, "}]}\n"...)
	}
	return f.env.writeFile("map.yml", podMap)
}

// register registers an MP server that has just started.
func (f *kvctrlFeed) register(ctx context.Context, r *reporter) error {
	address, err := f.env.serve(http.NotFoundHandler())
	if err != nil {
		return err
	}
	_, port, _ := net.SplitHostPort(address)
	registration := fmt.Appendf(nil, `{"instance_id": %q, "ip": "127.0.0.1", "http_port": %s, "chunk_size": %d}`,
		r.engine.cache.Config().ID, port, chunkSize)
	r.dirty = true
	r.seq = 0
	r.marker = nil
	return f.env.call(ctx, http.MethodPost, f.url+"/instances", registration)
}

// subscribe forwards the KV events of a server's pod from its own port.
func (f *kvctrlFeed) subscribe(ctx context.Context, r *reporter) error {
	conn, err := dial(ctx, "127.0.0.1:"+r.eventsPort)
	if err == nil {
		name := topic(r.engine.pod)
		f.env.goroutines.Go(func() { f.env.fail(f.forward(conn, name)) })
	}
	return err
}

func (f *kvctrlFeed) sendHeartbeats() {
	for backoff.Sleep(f.env.ctx, 5*time.Second) {
		for i := range f.servers {
			url := fmt.Sprintf("%s/instances/mp-%d/heartbeat", f.url, i)
			if err := f.env.call(f.env.ctx, http.MethodPut, url, nil); err != nil {
				f.env.fail(err)
			}
		}
	}
}

func (f *kvctrlFeed) outlet(topic string) *outlet {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.outlets[topic]
}

// forward passes the KV events of a connection on, until it fails. name is the topic of the connection's pod, or "" if
// each message has its own.
func (f *kvctrlFeed) forward(conn net.Conn, name string) error {
	f.env.closeAtEnd(func() { conn.Close() })
	link, err := zmtp.Connect(f.env.ctx, conn, zmtp.Sub, maxMessageBytes)
	if err == nil {
		err = link.Subscribe("")
	}
	var batch kvevents.Batch
	for err == nil {
		var frames [][]byte
		if frames, err = link.Receive(); err == nil {
			err = f.forwardMessage(cmp.Or(name, string(frames[0])), frames, &batch)
		}
	}
	return fmt.Errorf("KV events of kvctrl: %w", err)
}

func (f *kvctrlFeed) forwardMessage(name string, frames [][]byte, batch *kvevents.Batch) error {
	out := f.outlet(name)
	if out == nil { // The routers have forgotten this pod.
		return nil
	}
	if err := out.send(frames); err != nil {
		return err
	}
	if err := batch.Read(frames[len(frames)-1]); err != nil {
		return err
	}
	for _, event := range batch.Events {
		if len(event.Tokens) > 0 && event.Tokens[0] >= firstMarker {
			f.mu.Lock()
			f.passed[name] = max(f.passed[name], event.Tokens[0])
			f.mu.Unlock()
			select {
			case f.changes <- struct{}{}:
			default:
			}
		}
	}
	return nil
}

func (f *kvctrlFeed) changed(e *engine, _ mpmodel.Change) { f.servers[e.index].dirty = true }

func (f *kvctrlFeed) served(*engine, mpmodel.Prompt) {}

func (f *kvctrlFeed) deliver(ctx context.Context) error {
	var reports errgroup.Group
	awaited := map[string]uint32{}
	for _, r := range f.servers {
		if !r.dirty {
			continue
		}
		f.markers++
		marker := firstMarker + f.markers
		awaited[topic(r.engine.pod)] = marker
		chunk := slices.Repeat([]int64{int64(marker)}, chunkSize)
		body := r.takeReport(mpmodel.NewPrompt(f.hasher, modelEngine, "", chunk))
		reports.Go(func() error { return f.env.call(ctx, http.MethodPost, f.url+"/events", body) })
	}
	if err := reports.Wait(); err != nil {
		return err
	}
	for name, marker := range awaited {
		for !f.hasPassed(name, marker) {
			select {
			case <-f.changes:
			case <-ctx.Done():
				return fmt.Errorf("waiting for the KV events of %s: %w", name, ctx.Err())
			}
		}
	}
	return f.replica.settle(ctx)
}

func (f *kvctrlFeed) hasPassed(topic string, marker uint32) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.passed[topic] >= marker
}

// takeReport returns the body of POST /events. It omits access events, which are most of the traffic and cause no KV
// events.
func (r *reporter) takeReport(marker mpmodel.Prompt) []byte {
	r.engine.cache.DeclareCapacities() // ensures that there is a report
	report := r.engine.cache.TakeReport(time.Time{})
	report.Batches = slices.DeleteFunc(report.Batches, func(b mpmodel.Batch) bool {
		return b.Type == mpmodel.AccessEvent || b.Type == mpmodel.ConfigEvent && r.seq > 0
	})
	inL1 := func(kind mpmodel.EventType, parts []mpmodel.Part) mpmodel.Batch {
		return mpmodel.Batch{Type: kind, Tier: mpmodel.L1, Backend: "dram", Parts: parts}
	}
	if r.marker != nil {
		report.Batches = append(report.Batches, inL1(mpmodel.DeleteEvent, r.marker))
	}
	report.Batches = append(report.Batches, inL1(mpmodel.StoreEvent, marker.Parts))
	r.dirty = false
	r.marker = []mpmodel.Part{{Object: marker.Parts[0].Object}}
	for i := range report.Batches {
		r.seq++
		report.Batches[i].Seq = r.seq
	}
	return report.AppendJSON(nil, time.Now())
}

// replaced puts a new pod in the pod map, as the Kubernetes watch would, and registers the new MP server.
func (f *kvctrlFeed) replaced(ctx context.Context, e *engine) error {
	if f.outlet(topic(e.pod)) == nil {
		if _, err := f.writePodMap(); err != nil {
			return err
		}
	}
	r := f.servers[e.index]
	if err := f.register(ctx, r); err != nil {
		return err
	}
	if err := f.deliver(ctx); err != nil {
		return err
	}
	// kvctrl retracts the old L1 in the background, so the first marker can overtake those events.
	r.dirty = true
	return f.deliver(ctx)
}

// topic returns the topic of a pod's events on an outbound connection.
func topic(p *pod) string { return "kv@" + p.address + "@" + model }
