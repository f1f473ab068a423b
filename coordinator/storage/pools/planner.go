package pools

import (
	"cmp"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
)

// maxUpdateBytes keeps an update within one log entry. The changes that do not fit are planned again later.
const maxUpdateBytes = 400 << 10

// planner collects the changes of one update, and shows the layout as it will be after them.
type planner struct {
	directory *directory.Directory
	revision  uint64
	// base is the layout after the latest merge, and pending holds the records that have changed since.
	base    *topology.Layout
	pending map[topology.Adapter]topology.Attachment
	changes []topology.Change
	// applied is the number of changes that base includes.
	applied int
	// assigned holds the backends that unusedBackend has returned.
	assigned map[string]bool
}

func newPlanner(d *directory.Directory) *planner {
	layout := d.Layout()
	return &planner{
		directory: d, revision: layout.Revision(), base: layout,
		pending: map[topology.Adapter]topology.Attachment{}, assigned: map[string]bool{},
	}
}

func (p *planner) find(adapter topology.Adapter) topology.Attachment {
	if a, found := p.pending[adapter]; found {
		return a
	}
	a, _ := p.base.Find(adapter)
	return a
}

func (p *planner) add(change topology.Change) {
	p.changes = append(p.changes, change)
	p.pending[change.Adapter] = change.Attachment
}

// edit adds a change if modify alters the record of an adapter.
func (p *planner) edit(adapter topology.Adapter, modify func(*topology.Attachment)) {
	before := p.find(adapter)
	after := before
	modify(&after)
	if after != before {
		p.add(topology.Change{Action: topology.Attach, Attachment: after})
	}
}

// merge moves a whole shared pool into the pool of an attachment.
func (p *planner) merge(from string, into topology.Attachment) {
	p.changes = append(p.changes, topology.Change{Action: topology.Merge, Attachment: into, From: from})
	p.settle()
}

// takeOver moves the whole pool of a departed adapter into that of its heir.
func (p *planner) takeOver(departed, heir topology.Attachment) {
	if departed.Shared && heir.Shared && departed.Type == heir.Type {
		p.merge(departed.Backend, heir)
		return
	}
	p.changes = append(p.changes, topology.Change{
		Action: topology.Inherit, Attachment: heir, From: departed.Backend, FromServer: Of(departed).Instance,
	})
}

// attachments returns all records. It copies the layout.
func (p *planner) attachments() []topology.Attachment {
	p.settle()
	return p.base.Attachments()
}

// settle includes all changes in base.
func (p *planner) settle() {
	if p.applied < len(p.changes) {
		p.base, _ = p.base.Apply(p.changes[p.applied:])
		p.applied = len(p.changes)
		clear(p.pending)
	}
}

// unusedBackend returns the first numbered backend of a type that has no keys and no attachments.
func (p *planner) unusedBackend(adapterType string) string {
	used := sharedBackends(p.directory, adapterType)
	for _, a := range p.base.Attachments() {
		used[a.Backend] = true
	}
	for n := 2; ; n++ {
		if backend := topology.Backend(adapterType, n); !used[backend] && !p.assigned[backend] {
			p.assigned[backend] = true
			return backend
		}
	}
}

// update returns the changes, or their first part if they do not fit into an entry.
func (p *planner) update() topology.Update {
	update := topology.Update{Revision: p.revision, Changes: p.changes}
	for len(mpfsm.EncodeLayout(update)) > maxUpdateBytes {
		update.Changes = update.Changes[:len(update.Changes)/2]
	}
	return update
}

// compareBackends orders the backends of one type by their numbers.
func compareBackends(a, b string) int { return cmp.Or(len(a)-len(b), strings.Compare(a, b)) }
