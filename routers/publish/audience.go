package publish

import (
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/routers"
	"github.com/kvctrl/kvctrl/routers/kvevents"
	"github.com/kvctrl/kvctrl/routers/podmap"
	"github.com/kvctrl/kvctrl/routers/publish/tree"
)

// audience are the pods of a server that are told the same. It never changes.
type audience struct {
	server string // the server's ID; for a multi-node engine, the IDs of all its servers, joined by NUL
	tiers  routers.Tiers
	best   bool              // only the best tier of each chunk
	models map[string]string // LMCache's name: the name in requests
	form   kvevents.Form
	view   *tree.View

	blockSize int
	// engineNames says that blocks have the names that engines give them. llm-d, which knows the
	// model of each pod, does not need that, and would take equal tokens of two models for one block.
	engineNames bool
}

// requested returns the name that requests have for a model, or "" for an adapter that the map does not name.
func (a *audience) requested(model string) string {
	if name, ok := a.models[model]; ok {
		return name
	}
	if _, adapter := routers.SplitAdapter(model); adapter != "" {
		return ""
	}
	return model
}

// pod is one that routers know.
type pod struct {
	podmap.Pod
	// Who is told of it: routers that we dial, and those that dial its port. llm-d keeps only ten
	// places for each block, so that it gets the best tier alone. Dynamo looks through one tier after
	// the other, and needs all. nil if there is nobody, or nothing to tell.
	dialled, dialling *audience
	stated            int // how often Restate was called
}

// formerly is a pod as it was before it left, moved to another server or port, or was told other
// things. Routers that are connected hear of that. The others hear it when they are back.
type formerly struct {
	*pod
	until time.Time
}

// arrange takes over the pods of a map, and lets the tree follow what routers are to know of them.
// The caller holds mu.
func (p *Publisher) arrange(m *podmap.Map) {
	before, pods := p.audiences, make(map[string]*pod, len(p.pods))
	p.audiences = make(map[string][]*audience, len(m.Servers))
	var fresh []*tree.View
	for id, s := range m.Servers {
		for _, entry := range s.Pods {
			servers := m.MultiNodeServers(entry.Address)
			if servers == nil {
				servers = []string{id}
			} else if servers[0] != id {
				continue // A multi-node engine gets one stream, which is set up at its first server.
			}
			server := strings.Join(servers, "\x00")
			now := &pod{Pod: entry}
			if old := p.pods[entry.Address]; old != nil {
				now.stated = old.stated
			}
			if p.restate[entry.Address] {
				now.stated++
			}
			pods[entry.Address] = now
			want := audience{server: server, tiers: p.tiersOf(s, entry.Address), models: s.Models,
				blockSize: m.BlockSize, engineNames: m.EngineHash != ""}
			if m.Arrays {
				want.form = kvevents.Arrays
			}
			join := func(best bool) *audience {
				want.best = best
				a := find(p.audiences[server], want)
				if a != nil {
					return a
				}
				if a = find(before[server], want); a == nil {
					a = new(want)
					a.view = tree.NewMultiNodeView(servers, want.tiers, best)
					fresh = append(fresh, a.view)
				}
				p.audiences[server] = append(p.audiences[server], a)
				return a
			}
			if want.tiers != 0 && len(p.opts.Connect) > 0 {
				now.dialled = join(true)
			}
			if want.tiers != 0 && entry.Events != "" {
				now.dialling = join(false)
			}
		}
	}
	for server, audiences := range before {
		for _, a := range audiences {
			if find(p.audiences[server], *a) == nil {
				p.tree.Close(a.view)
			}
		}
	}
	p.tree.Open(fresh...)
	for address, was := range p.pods {
		if is := pods[address]; is == nil || is.Pod != was.Pod || is.dialled != was.dialled ||
			is.dialling != was.dialling {
			p.left = append(p.left, &formerly{was, time.Now()})
		}
	}
	p.left = slices.Delete(p.left, 0, max(0, len(p.left)-len(pods)-maxFormer))
	p.pods = pods
	p.arranged++
	clear(p.restate)
	p.wake()
}

// tiersOf returns the tiers that a pod of a server is told of here.
func (p *Publisher) tiersOf(s podmap.Server, address string) routers.Tiers {
	tiers := routers.CPU | routers.Disk
	if s.Tiers != 0 {
		tiers &= s.Tiers
	}
	if p.opts.SpeaksFor != nil {
		tiers &^= p.opts.SpeaksFor(address)
	}
	return tiers
}

func find(list []*audience, want audience) *audience {
	for _, a := range list {
		if a.tiers == want.tiers && a.best == want.best && a.form == want.form && maps.Equal(a.models, want.models) {
			return a
		}
	}
	return nil
}
