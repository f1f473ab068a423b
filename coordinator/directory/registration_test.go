package directory

import (
	"fmt"
	"reflect"
	"testing"
)

func server(id string, lease uint64) Registration {
	return Registration{ID: id, IP: "10.0.0.7", HTTPPort: 8080, Lease: lease, At: 1}
}

func ids(d *Directory) (all []string) {
	for _, s := range d.State().Servers {
		all = append(all, s.ID)
	}
	return all
}

func expect(t *testing.T, what string, got, want any) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Errorf("%s: %+v, want %+v", what, got, want)
	}
}

func TestDirectory_Members(t *testing.T) {
	d := &Directory{}
	expect(t, "first", d.Register(server("a", 1), 0), Registered{})
	expect(t, "second", d.Register(server("b", 2), 0), Registered{})
	expect(t, "repeated", d.Register(server("a", 1), 0), Registered{})
	expect(t, "again", d.Register(server("a", 3), 0), Registered{Again: true})
	expect(t, "again, repeated", d.Register(server("a", 3), 0), Registered{Again: true})
	expect(t, "order", ids(d), []string{"a", "b"})

	d.Expire([]uint64{1, 99}, nil, 0) // a has registered again since
	expect(t, "an older lease", ids(d), []string{"a", "b"})
	d.Expire([]uint64{3}, nil, 0)
	expect(t, "its lease", ids(d), []string{"b"})
	expect(t, "deregistered, an older lease", d.Deregister("b", 1, 0), false)
	expect(t, "deregistered", d.Deregister("b", 2, 0), true)
	expect(t, "deregistered twice", d.Deregister("b", 2, 0), false)
	expect(t, "after that", d.Register(server("b", 4), 0), Registered{})
	expect(t, "deregistered, any lease", d.Deregister("b", 0, 0), true)
	expect(t, "changes", d.State().Changes, Changes{Registered: 3, Again: 1, Deregistered: 2, Expired: 1})
}

func TestDirectory_ChunkSizeIsBoundOnce(t *testing.T) {
	for name, first := range map[string]func(d *Directory){
		"by itself": func(d *Directory) { expect(t, "bind", d.Bind(300), int64(300)) },
		"by a registration": func(d *Directory) {
			expect(t, "register", d.Register(server("a", 1), 300), Registered{})
		},
	} {
		t.Run(name, func(t *testing.T) {
			d := &Directory{}
			first(d)
			expect(t, "the same", d.Bind(300), int64(300))
			expect(t, "another", d.Bind(256), int64(300))
			expect(t, "a server with another", d.Register(server("b", 2), 256), Registered{Bound: 300})
			expect(t, "a server with the same", d.Register(server("c", 3), 300), Registered{})
			expect(t, "a server with none", d.Register(server("d", 4), 0), Registered{})
			if _, ok := d.Server("b"); ok {
				t.Error("the refused server is registered")
			}
		})
	}
}

func TestDirectory_Full(t *testing.T) {
	d := &Directory{}
	for i := range MaxServers {
		d.Register(server(fmt.Sprint(i), uint64(i)), 0)
	}
	expect(t, "one more", d.Register(server("x", MaxServers), 64), Registered{Full: true})
	expect(t, "a refused server binds nothing", d.ChunkSize(), int64(0))
	expect(t, "a known one", d.Register(server("7", MaxServers+1), 64), Registered{Again: true})
}
