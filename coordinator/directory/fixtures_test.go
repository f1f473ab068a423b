package directory

import (
	"fmt"
	"reflect"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	second registry.Micros = 1e6
	hour                   = 3600 * second
)

// Names for the zero arguments of Directory's methods.
const (
	noChunkSize     = 0 // Register: the server has no chunk size yet
	anyRegistration = 0 // Deregister: whichever registration the server has
	timeZero        = 0 // the time of an entry, in tests in which it does not matter
)

// expectEqual fails the test unless got and want are deeply equal. subject names the value in the failure message.
func expectEqual(t *testing.T, subject string, got, want any) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Errorf("%s: got %+v, want %+v", subject, got, want)
	}
}

// newRegistration returns a registration with a server ID and a registration ID.
func newRegistration(id string, registrationID uint64) Registration {
	return Registration{ID: id, IP: "10.0.0.7", HTTPPort: 8080, RegistrationID: registrationID, At: 1}
}

// registerAt registers the server "i1" at a time in Unix seconds, which also serves as the registration ID.
func registerAt(d *Directory, seconds int64) {
	r := newRegistration("i1", uint64(seconds))
	r.At = registry.Micros(seconds) * second
	d.Register(r, noChunkSize)
}

// batchOption modifies the batch that process.batch returns.
type batchOption func(*Batch)

// process is one run of an MP server, identified by its incarnation.
type process int64

// batch returns the process's batch number seq, in which the server "i1" stores one chunk in L1. The chunk's hash is
// the single byte seq.
func (p process) batch(seq int64, options ...batchOption) *Batch {
	b := &Batch{
		Instance: "i1", Incarnation: int64(p), Tier: chunks.L1, Backend: "dram",
		Seq:      seq,
		Type:     Store,
		Families: []chunks.Family{{Model: "m", Ranks: chunks.KVRank(1, 0), Width: 1}},
		Runs:     []chunks.Run{{Ranks: 1, Size: 10, Hashes: []byte{byte(seq)}}},
	}
	for _, option := range options {
		option(b)
	}
	return b
}

// inL2 moves the batch to the server's private L2 pool "fs".
func inL2(b *Batch) {
	b.Tier = chunks.L2
	b.Backend = "fs"
}

// fromServer sets the ID of the server that reports the batch.
func fromServer(id string) batchOption { return func(b *Batch) { b.Instance = id } }

// withBackend sets the backend of the batch's holder.
func withBackend(backend string) batchOption { return func(b *Batch) { b.Backend = backend } }

// withDropped sets the cumulative number of events that the server has lost.
func withDropped(events int64) batchOption { return func(b *Batch) { b.Dropped = events } }

// sentAt sets the batch's timestamp.
func sentAt(at registry.Micros) batchOption { return func(b *Batch) { b.Sent = at } }

// asPart makes the batch one part of a larger batch.
func asPart(index int64, more bool) batchOption {
	return func(b *Batch) {
		b.Part = index
		b.More = more
	}
}

// declaresCapacity turns the batch into a declaration of its holder's capacity.
func declaresCapacity(bytes, revision int64) batchOption {
	return func(b *Batch) {
		b.Type = Config
		b.Capacity = bytes
		b.Revision = revision
	}
}

// deletes turns the batch into a delete of the chunks with the given one-byte hashes.
func deletes(hashes ...byte) batchOption {
	return func(b *Batch) {
		b.Type = Delete
		b.Runs[0] = chunks.Run{Ranks: 1, Hashes: hashes}
	}
}

// accesses turns the batch into one read of each chunk with the given one-byte hashes.
func accesses(hashes ...byte) batchOption {
	return func(b *Batch) {
		b.Type = Access
		b.Runs[0].Hashes = hashes
		b.Runs[0].Times = 1
	}
}

// placements lists the visible placements as "hash tier server", separated by commas.
func placements(d *Directory) string {
	var described []string
	_, entries := d.Chunks().List(chunks.Filter{}, 0, 1000)
	for _, entry := range entries {
		for _, placement := range entry.Placements {
			described = append(described, fmt.Sprintf("%d %v %s", entry.Hash[0], placement.Tier, placement.Instance))
		}
	}
	return strings.Join(described, ", ")
}

// loadSnapshot replaces the state of target with a snapshot of source, except for the table of placements.
func loadSnapshot(t *testing.T, target, source *Directory) {
	t.Helper()
	view := source.Capture()
	defer view.Release()
	install, err := target.Load(view.FullState(), chunks.New(chunks.Options{}))
	if err != nil {
		t.Fatalf("cannot load the snapshot: %v", err)
	}
	install()
}
