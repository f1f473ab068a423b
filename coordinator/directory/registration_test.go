package directory

import (
	"fmt"
	"testing"
)

// serverIDs returns the IDs of the registered servers, in order of first registration.
func serverIDs(d *Directory) (ids []string) {
	for _, server := range d.State().Servers {
		ids = append(ids, server.ID)
	}
	return ids
}

func TestRegistrationID_IdentifiesDuplicatesAndOutdatedRemovals(t *testing.T) {
	d := &Directory{}
	replaced := RegisterResult{Again: true}
	expectEqual(t, "first registration of a", d.Register(newRegistration("a", 1), noChunkSize), RegisterResult{})
	expectEqual(t, "first registration of b", d.Register(newRegistration("b", 2), noChunkSize), RegisterResult{})
	expectEqual(t, "duplicate of the first registration",
		d.Register(newRegistration("a", 1), noChunkSize), RegisterResult{})
	expectEqual(t, "second registration of a", d.Register(newRegistration("a", 3), noChunkSize), replaced)
	expectEqual(t, "duplicate of the second registration", d.Register(newRegistration("a", 3), noChunkSize), replaced)
	expectEqual(t, "registered servers", serverIDs(d), []string{"a", "b"})

	d.Expire([]uint64{1, 99}, nil, 0)
	expectEqual(t, "servers after expiring a replaced registration", serverIDs(d), []string{"a", "b"})
	d.Expire([]uint64{3}, nil, 0)
	expectEqual(t, "servers after expiring the current registration", serverIDs(d), []string{"b"})

	expectEqual(t, "Deregister with another registration ID", d.Deregister("b", 1, timeZero), false)
	expectEqual(t, "Deregister with the current registration ID", d.Deregister("b", 2, timeZero), true)
	expectEqual(t, "duplicate of Deregister", d.Deregister("b", 2, timeZero), false)
	expectEqual(t, "registration after Deregister", d.Register(newRegistration("b", 4), noChunkSize), RegisterResult{})
	expectEqual(t, "Deregister with registration ID 0", d.Deregister("b", anyRegistration, timeZero), true)
	expectEqual(t, "counters", d.State().Changes, Changes{Registered: 3, Again: 1, Deregistered: 2, Expired: 1})
}

func TestChunkSize_IsBoundOnce(t *testing.T) {
	for name, bindTo300 := range map[string]func(t *testing.T, d *Directory){
		"by BindChunkSize": func(t *testing.T, d *Directory) {
			expectEqual(t, "first binding", d.BindChunkSize(300), int64(300))
		},
		"by a registration": func(t *testing.T, d *Directory) {
			expectEqual(t, "first registration", d.Register(newRegistration("a", 1), 300), RegisterResult{})
		},
	} {
		t.Run(name, func(t *testing.T) {
			d := &Directory{}
			bindTo300(t, d)
			expectEqual(t, "binding the same size", d.BindChunkSize(300), int64(300))
			expectEqual(t, "binding another size", d.BindChunkSize(256), int64(300))
			expectEqual(t, "server with another size", d.Register(newRegistration("b", 2), 256),
				RegisterResult{Bound: 300})
			expectEqual(t, "server with the same size", d.Register(newRegistration("c", 3), 300), RegisterResult{})
			expectEqual(t, "server without a size", d.Register(newRegistration("d", 4), noChunkSize), RegisterResult{})
			_, registered := d.Server("b")
			expectEqual(t, "rejected server is registered", registered, false)
		})
	}
}

func TestRegister_RejectsOnlyNewServersAtMaxServers(t *testing.T) {
	d := &Directory{}
	for i := range MaxServers {
		d.Register(newRegistration(fmt.Sprint(i), uint64(i)), 0)
	}
	expectEqual(t, "new server", d.Register(newRegistration("x", MaxServers), 64), RegisterResult{Full: true})
	expectEqual(t, "chunk size after the rejection", d.ChunkSize(), int64(0))
	expectEqual(t, "registered server", d.Register(newRegistration("7", MaxServers+1), 64), RegisterResult{Again: true})
}
