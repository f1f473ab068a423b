package mpfsm

import (
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// Limits of one entry from EncodeExpire.
const (
	MaxExpired = 256 // unregistered servers that stopped sending events
)

// register is the entry that adds an MP server or replaces its registration.
type register struct {
	directory.Registration
	chunkSize int64
}

// EncodeRegister returns the entry that registers a server. chunkSize is the server's chunk size in tokens, or 0
// if the server has none yet.
func EncodeRegister(r directory.Registration, chunkSize int64) []byte {
	return encode(TypeRegister, version1, &register{Registration: r, chunkSize: chunkSize})
}

func (r *register) fields(f *codec.Fields) {
	registrationFields(f, &r.Registration)
	f.Count("chunk size", &r.chunkSize)
}

func (r *register) apply(d *directory.Directory) fsm.PlaneResult {
	return encodeResult(d.Register(r.Registration, r.chunkSize), registeredFields)
}

// registeredFields encodes or decodes the result of a register entry.
func registeredFields(f *codec.Fields, r *directory.RegisterResult) {
	f.Flags(&r.Again, &r.Full, &r.Late)
	f.Int(&r.Bound)
}

// DecodeRegistered decodes the result of an entry from EncodeRegister. result is cluster.Applied.Result.
func DecodeRegistered(result any) (directory.RegisterResult, error) {
	return decodeResult(result, registeredFields)
}

// registrationFields encodes or decodes the addresses, metadata, ID and time of a server's registration.
func registrationFields(f *codec.Fields, r *directory.Registration) {
	f.Name("server", &r.ID)
	f.Name("ip", &r.IP)
	f.Int(&r.HTTPPort)
	f.Name("p2p url", &r.P2PURL)
	f.Int(&r.MQPort)
	metadataFields(f, &r.Metadata)
	f.Fixed(&r.RegistrationID)
	codec.Ints(f, &r.At)
}

// metadataFields encodes or decodes a server's metadata as a list of pairs, sorted by name.
func metadataFields(f *codec.Fields, values *map[string]string) {
	names := slices.Sorted(maps.Keys(*values))
	previousName := ""
	totalBytes := 0
	codec.List(f, "metadata", 2, &names, func(name *string) {
		value := (*values)[*name]
		f.String("name of metadata", directory.MaxMetadata, name)
		f.String("metadata", directory.MaxMetadata, &value)
		if f.In == nil {
			return
		}
		totalBytes += len(*name) + len(value)
		f.Require(totalBytes <= directory.MaxMetadata, "%d bytes of metadata, limit %d", totalBytes,
			directory.MaxMetadata)
		f.Require(*values == nil || *name > previousName, "metadata %q after %q", *name, previousName)
		if *values == nil {
			*values = map[string]string{}
		}
		(*values)[*name] = value
		previousName = *name
	})
}

// deregister is the entry that removes the registration of one server.
type deregister struct {
	id             string
	registrationID uint64
	at             registry.Micros
}

// EncodeDeregister returns the entry that deregisters the server id if its current registration has the ID
// registrationID. A registrationID of 0 matches any registration.
func EncodeDeregister(id string, registrationID uint64, at registry.Micros) []byte {
	return encode(TypeDeregister, version1, &deregister{id: id, registrationID: registrationID, at: at})
}

func (e *deregister) fields(f *codec.Fields) {
	f.Name("server", &e.id)
	f.Fixed(&e.registrationID)
	codec.Ints(f, &e.at)
}

func (e *deregister) apply(d *directory.Directory) fsm.PlaneResult {
	d.Deregister(e.id, e.registrationID, e.at)
	return nil
}

// expire is the entry with which the leader removes servers that have timed out.
type expire struct {
	registrationIDs []uint64
	expired         []directory.Reporter
	at              registry.Micros
}

// EncodeExpire returns the entry that expires up to MaxExpired registrations, and marks up to MaxExpired
// unregistered servers as silent because they stopped sending events. The entry also ends pin leases and removes
// absent servers whose time has run out by the time at.
func EncodeExpire(registrationIDs []uint64, silent []directory.Reporter, at registry.Micros) []byte {
	return encode(TypeExpire, version1, &expire{registrationIDs: registrationIDs, expired: silent, at: at})
}

func (e *expire) fields(f *codec.Fields) {
	codec.List(f, "leases", 8, &e.registrationIDs, f.Fixed)
	codec.List(f, "speakers", 4, &e.expired, func(s *directory.Reporter) {
		f.Name("server", &s.Instance)
		f.Int(&s.Incarnation, &s.Next.Seq, &s.Next.Part)
	})
	codec.Ints(f, &e.at)
}

func (e *expire) apply(d *directory.Directory) fsm.PlaneResult {
	d.Expire(e.registrationIDs, e.expired, e.at)
	return nil
}

// forget is the entry that removes a server and the placements in its L1 and its private L2.
type forget struct {
	id string
	at registry.Micros
}

// EncodeForget returns the entry that removes a server whose machine is permanently gone, including the placements
// on its local disks. The entry has no effect if the server has registered after the time at.
func EncodeForget(id string, at registry.Micros) []byte {
	return encode(TypeForget, version1, &forget{id: id, at: at})
}

func (e *forget) fields(f *codec.Fields) {
	f.Name("server", &e.id)
	codec.Ints(f, &e.at)
}

func (e *forget) apply(d *directory.Directory) fsm.PlaneResult {
	d.Forget(e.id, e.at)
	return nil
}

// setCopyMark is the entry that sets or clears the mark of a drain or warm-up on a server. From format level 4 on, job
// entries replace it.
type setCopyMark struct {
	id             string
	registrationID uint64
	expectedEvent  string // operation ID of the mark to replace; empty if the server must have no mark
	directory.CopyMark
}

// EncodeCopyMark returns the entry that replaces a server's drain or warm-up mark. It is a compare-and-set: the
// server must have the given registration ID, and its current mark must have the operation ID expectedEvent.
func EncodeCopyMark(id string, registrationID uint64, expectedEvent string, mark directory.CopyMark) []byte {
	e := &setCopyMark{id: id, registrationID: registrationID, expectedEvent: expectedEvent, CopyMark: mark}
	return encode(TypeCopying, version2, e)
}

func (e *setCopyMark) fields(f *codec.Fields) {
	f.Name("server", &e.id)
	f.Fixed(&e.registrationID)
	f.Name("event until now", &e.expectedEvent)
	f.Flags(&e.Drain, &e.Ended, &e.Failed)
	f.Name("event", &e.Event)
	f.Count("bytes a second", &e.Bytes)
	f.Count("requests", &e.Requests)
	f.Count("window", &e.Window)
}

func (e *setCopyMark) apply(d *directory.Directory) fsm.PlaneResult {
	return encodeResult(d.SetCopyMark(e.id, e.registrationID, e.expectedEvent, e.CopyMark), (*codec.Fields).Bool)
}

// DecodeCopyMark decodes the result of an entry from EncodeCopyMark: whether the server now has the requested mark.
func DecodeCopyMark(result any) (isSet bool, err error) {
	return decodeResult(result, (*codec.Fields).Bool)
}
