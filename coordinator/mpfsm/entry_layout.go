package mpfsm

import (
	"iter"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// This file holds the entry and the snapshot blocks that record the layout of the L2 stores. They need format level 6,
// and level 7 for store IDs.

const (
	typeLayout    = fsm.TypePlane + 32
	blockLayout   = 18
	blockStoreIDs = 24
)

// EncodeLayout returns the log entry for an update of the layout.
func EncodeLayout(update topology.Update) []byte {
	needsLevel7 := func(c topology.Change) bool { return c.Action == topology.Inherit || c.HasStoreFields() }
	if slices.ContainsFunc(update.Changes, needsLevel7) {
		return encode(typeLayout, version7, &updateLayout{update})
	}
	return encode(typeLayout, version6, &updateLayout{update})
}

type updateLayout struct{ topology.Update }

func (e *updateLayout) fields(f *codec.Fields) {
	lastAction := topology.Detach
	if f.Version >= version7 {
		lastAction = topology.Inherit
	}
	f.Uint(&e.Revision)
	codec.List(f, "changes of the layout", 17, &e.Changes, func(c *topology.Change) {
		f.Byte((*uint8)(&c.Action))
		if f.In != nil && f.In.Err == nil && (c.Action < topology.Attach || c.Action > lastAction) {
			f.In.FailNewer("action %d on the layout, this build knows 1 to %d", c.Action, lastAction)
		}
		attachmentFields(f, &c.Attachment)
		f.Name("backend", &c.From)
		if f.Version >= version7 {
			f.Name("server", &c.FromServer)
			storeFields(f, &c.Attachment)
		}
		f.Require(c.Server != "" && c.Backend != "", "a change of the layout names no server or no backend")
	})
	f.Bool(&e.SetsPolicies)
	if e.SetsPolicies {
		policyFields(f, &e.Policies)
	}
}

func policyFields(f *codec.Fields, policies *[]topology.Policy) {
	codec.List(f, "policies", 2, policies, func(p *topology.Policy) {
		f.Name("replica", &p.Replica)
		f.String("policy", topology.MaxPolicyBytes, &p.Flags)
	})
}

func (e *updateLayout) apply(d *directory.Directory) fsm.PlaneResult {
	d.UpdateLayout(e.Update)
	return nil
}

func attachmentFields(f *codec.Fields, a *topology.Attachment) {
	f.Name("server", &a.Server)
	f.Name("type", &a.Type)
	f.Flags(&a.Shared, &a.Observed, &a.Confirmed, &a.Provisional, &a.Withheld)
	f.Name("backend", &a.Backend)
	f.Fixed(&a.Registration)
	f.Name("location", &a.Location)
	f.Count("adapters", &a.Count)
	f.Name("server", &a.SharesWith)
}

func storeFields(f *codec.Fields, a *topology.Attachment) {
	f.Name("store ID", &a.Store)
	f.Name("boot ID", &a.Boot)
	f.Name("server", &a.Lacks)
	f.Int(&a.ReplacedAt)
}

// storeIDSection has one block if any attachment has a field of level 7. It completes the attachments of layoutSection,
// in their order.
var storeIDSection = optionalSection{
	kind: blockStoreIDs,
	blocks: func(w *directory.FullState) iter.Seq[func(*codec.Fields)] {
		return func(yield func(func(*codec.Fields)) bool) {
			if all := w.Layout.Attachments(); slices.ContainsFunc(all, topology.Attachment.HasStoreFields) {
				yield(func(f *codec.Fields) { eachStoreFields(f, all) })
			}
		}
	},
	read: func(f *codec.Fields, w *directory.FullState) {
		all := w.Layout.Attachments()
		f.Require(len(all) > 0, "store IDs without attachments")
		if len(all) > 0 {
			eachStoreFields(f, all)
			w.Layout = topology.NewLayout(w.Layout.Revision(), all, w.Layout.Models()).WithPolicies(w.Layout.Policies())
		}
	},
}

func eachStoreFields(f *codec.Fields, attachments []topology.Attachment) {
	for i := range attachments {
		storeFields(f, &attachments[i])
	}
}

// layoutSection has one block from the first update of the layout on.
var layoutSection = optionalSection{
	kind: blockLayout,
	blocks: func(w *directory.FullState) iter.Seq[func(*codec.Fields)] {
		layout := w.Layout
		if layout == nil {
			return slices.Values([]func(*codec.Fields){})
		}
		return slices.Values([]func(*codec.Fields){func(f *codec.Fields) {
			revision := layout.Revision()
			attachments := layout.Attachments()
			models := layout.Models()
			layoutFields(f, &revision, &attachments, &models)
			policyFields(f, new(layout.Policies()))
		}})
	},
	read: func(f *codec.Fields, w *directory.FullState) {
		var revision uint64
		var attachments []topology.Attachment
		var models []string
		var policies []topology.Policy
		layoutFields(f, &revision, &attachments, &models)
		policyFields(f, &policies)
		w.Layout = topology.NewLayout(revision, attachments, models).WithPolicies(policies)
	},
}

func layoutFields(f *codec.Fields, revision *uint64, attachments *[]topology.Attachment, models *[]string) {
	f.Uint(revision)
	codec.List(f, "attachments", 15, attachments, func(a *topology.Attachment) { attachmentFields(f, a) })
	codec.List(f, "models", 1, models, func(model *string) { f.Name("model", model) })
}
