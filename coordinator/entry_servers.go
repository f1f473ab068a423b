package coordinator

import (
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// MaxMetadata is directory.MaxMetadata. A server in an entry and in a snapshot stays well below what these can hold.
const MaxMetadata = directory.MaxMetadata

// MaxExpired is how many leases fit into one entry, and MaxSilent how many speakers beside them.
const (
	MaxExpired = 10_000
	MaxSilent  = 256
)

type register struct {
	directory.Registration
	chunkSize int64
}

// EncodeRegister returns the entry that registers a server. chunkSize is 0 if it has none yet.
func EncodeRegister(r directory.Registration, chunkSize int64) []byte {
	return encode(TypeRegister, version, &register{r, chunkSize})
}

func (r *register) fields(f *codec.Fields) {
	registration(f, &r.Registration)
	f.Count("chunk size", &r.chunkSize)
}

func (r *register) apply(d *directory.Directory) fsm.PlaneResult {
	return result(d.Register(r.Registration, r.chunkSize), registered)
}

func registered(f *codec.Fields, r *directory.Registered) {
	f.Flags(&r.Again, &r.Full, &r.Late)
	f.Int(&r.Bound)
}

// DecodeRegistered reads the result of a registration (cluster.Applied).
func DecodeRegistered(result any) (directory.Registered, error) { return read(result, registered) }

func registration(f *codec.Fields, r *directory.Registration) {
	f.Name("server", &r.ID)
	f.Name("ip", &r.IP)
	f.Int(&r.HTTPPort)
	f.Name("p2p url", &r.P2PURL)
	f.Int(&r.MQPort)
	metadata(f, &r.Metadata)
	f.Fixed(&r.Lease)
	codec.Ints(f, &r.At)
}

func metadata(f *codec.Fields, of *map[string]string) {
	names, last, size := slices.Sorted(maps.Keys(*of)), "", 0
	codec.List(f, "metadata", 2, &names, func(name *string) {
		value := (*of)[*name]
		f.String("name of metadata", MaxMetadata, name)
		f.String("metadata", MaxMetadata, &value)
		if f.In == nil {
			return
		}
		size += len(*name) + len(value)
		f.Require(size <= MaxMetadata, "%d bytes of metadata, limit %d", size, MaxMetadata)
		f.Require(*of == nil || *name > last, "metadata %q after %q", *name, last)
		if *of == nil {
			*of = map[string]string{}
		}
		(*of)[*name], last = value, *name
	})
}

type deregister struct {
	id    string
	lease uint64
	at    registry.Micros
}

// EncodeDeregister returns the entry that removes a server, if its registration has this
// lease; 0 stands for any.
func EncodeDeregister(id string, lease uint64, at registry.Micros) []byte {
	return encode(TypeDeregister, version, &deregister{id, lease, at})
}

func (e *deregister) fields(f *codec.Fields) {
	f.Name("server", &e.id)
	f.Fixed(&e.lease)
	codec.Ints(f, &e.at)
}

func (e *deregister) apply(d *directory.Directory) fsm.PlaneResult {
	d.Deregister(e.id, e.lease, e.at)
	return nil
}

type expire struct {
	leases []uint64
	silent []directory.Speaker
	at     registry.Micros
}

// EncodeExpire returns the entry that removes the servers with these leases, at most
// MaxExpired, and tells that those servers are silent which report events without being
// registered, at most MaxSilent. It also forgets those who have been away for long.
func EncodeExpire(leases []uint64, silent []directory.Speaker, at registry.Micros) []byte {
	return encode(TypeExpire, version, &expire{leases, silent, at})
}

func (e *expire) fields(f *codec.Fields) {
	codec.List(f, "leases", 8, &e.leases, f.Fixed)
	codec.List(f, "speakers", 4, &e.silent, func(s *directory.Speaker) {
		f.Name("server", &s.Instance)
		f.Int(&s.Incarnation, &s.Next.Seq, &s.Next.Part)
	})
	codec.Ints(f, &e.at)
}

func (e *expire) apply(d *directory.Directory) fsm.PlaneResult {
	d.Expire(e.leases, e.silent, e.at)
	return nil
}

type forget struct {
	id string
	at registry.Micros
}

// EncodeForget returns the entry that removes a server that is gone together with its machine:
// directory.Directory.Forget.
func EncodeForget(id string, at registry.Micros) []byte {
	return encode(TypeForget, version, &forget{id, at})
}

func (e *forget) fields(f *codec.Fields) {
	f.Name("server", &e.id)
	codec.Ints(f, &e.at)
}

func (e *forget) apply(d *directory.Directory) fsm.PlaneResult {
	d.Forget(e.id, e.at)
	return nil
}

type copying struct {
	id    string
	lease uint64
	was   string
	directory.Copying
}

// EncodeCopying returns the entry that changes what is copied for a server: directory.Directory.SetCopying.
func EncodeCopying(id string, lease uint64, was string, x directory.Copying) []byte {
	return encode(TypeCopying, version2, &copying{id, lease, was, x})
}

func (e *copying) fields(f *codec.Fields) {
	f.Name("server", &e.id)
	f.Fixed(&e.lease)
	f.Name("event until now", &e.was)
	f.Flags(&e.Drain, &e.Ended, &e.Failed)
	f.Name("event", &e.Event)
	f.Count("bytes a second", &e.Bytes)
	f.Count("requests", &e.Requests)
	f.Count("window", &e.Window)
}

func (e *copying) apply(d *directory.Directory) fsm.PlaneResult {
	return result(d.SetCopying(e.id, e.lease, e.was, e.Copying), (*codec.Fields).Bool)
}

// DecodeCopying reads whether it is noted.
func DecodeCopying(result any) (noted bool, err error) { return read(result, (*codec.Fields).Bool) }
