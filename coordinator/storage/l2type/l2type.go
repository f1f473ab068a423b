// Package l2type is the table of LMCache's L2 adapters: what each one stores on, and what kvctrl can do with it.
//
// The rows follow lmcache/v1/distributed/l2_adapters of LMCache 0.5.7.post1, and change when LMCache does. The state
// machine therefore must not read them, or two versions of kvctrl would compute different states from one log. When
// Apply needs a fact from the table, the proposer writes it into the entry. A lint test enforces this.
//
// docs/mp/reference/adapters.md is generated from the table.
package l2type

import (
	"slices"
	"strings"
)

// Type describes one type of L2 adapter. The zero value of each field is what kvctrl assumes of an unknown type.
type Type struct {
	// Name is the adapter's "type" in LMCache's configuration, and the backend in its cache events.
	Name string
	// Storage names the products that the adapter stores on, and Note adds its peculiarities. Both are for the manual.
	Storage, Note string

	// Listable is true if an MP server can list the store's keys.
	Listable bool
	// Scannable is true if the store is a flat directory whose file names kvctrl can parse.
	Scannable bool
	Deletes   Deletes
	Reports   Reports
	Restart   Restart

	// StatusType is the adapter's "type" in an MP server's GET /status, and LocationField is the field there that says
	// where the store is. Both are empty if kvctrl reads no location.
	StatusType, LocationField string
}

// Inspectable reports whether a listing or a scan can show what the store holds.
func (t Type) Inspectable() bool { return t.Listable || t.Scannable }

// Deletes says which keys an adapter can delete. An MP server confirms the delete of the others too.
type Deletes uint8

const (
	DeletesAnyKey  Deletes = iota
	DeletesOwnKeys         // only those that the running process knows, although older ones remain in the store
	DeletesNothing
)

// Reports says for which keys of a delete request an adapter sends a cache event.
type Reports uint8

const (
	// ReportsDeletedKeys reports the keys that the adapter has found and deleted.
	ReportsDeletedKeys Reports = iota
	// ReportsOwnKeys reports only the keys that the running process has stored, as LMCache's native connectors do.
	ReportsOwnKeys
	// ReportsAllKeys also reports absent keys, so a missing event never means that the key was already gone.
	ReportsAllKeys
)

// Restart says what happens to an adapter's contents when its MP server restarts.
type Restart uint8

const (
	// Unknown contents stay in the index, but nothing should rely on them after a restart.
	Unknown Restart = iota
	// Persistent contents survive, provided that the volume or service that holds them does.
	Persistent
	// Volatile contents are lost, because the adapter keeps its index in the memory of the process.
	Volatile
)

// The fields of GET /status that hold a location.
const (
	BasePath     = "base_path"
	Endpoint     = "endpoint"
	StartupNodes = "startup_nodes"
)

// types is in the order of the manual, with the common adapters first.
var types = []Type{
	{
		Name: "fs", Storage: "A local disk, or a shared file system such as NFS or Lustre",
		Scannable: true, Restart: Persistent, StatusType: "FSL2Adapter", LocationField: BasePath,
	},
	{
		Name: "fs_native", Storage: "The same, through a native connector",
		Scannable: true, Reports: ReportsOwnKeys, Restart: Persistent,
		StatusType: "FSNativeL2Adapter", LocationField: BasePath,
	},
	{
		Name: "s3", Storage: "Amazon S3, or a compatible store such as MinIO or Ceph",
		Note: "MinIO and SeaweedFS list the model `/models/llama` as `models/llama`, and kvctrl shows that name " +
			"until an engine stores a chunk of the model there. MinIO refuses `./llama`, `../llama` and " +
			"`models//llama`. SeaweedFS accepts them, but does not list `../llama`. A purge that covers `../llama` " +
			"is therefore verified only on Amazon S3, or after the bucket has listed such a path.",
		Listable: true, Reports: ReportsAllKeys, Restart: Persistent,
		StatusType: "S3L2Adapter", LocationField: Endpoint,
	},
	{
		Name: "valkey", Storage: "Valkey or Redis",
		Restart: Persistent, StatusType: "valkey", LocationField: StartupNodes,
		Note: "LMCache swaps the user name and the password, so a server with an ACL user does not start.",
	},
	{
		Name: "resp", Storage: "Redis or Valkey, through a native connector",
		Reports: ReportsOwnKeys, Restart: Persistent,
	},
	{Name: "aerospike", Storage: "Aerospike", Reports: ReportsOwnKeys, Restart: Persistent},
	{Name: "bigtable", Storage: "Google Cloud Bigtable", Reports: ReportsAllKeys, Restart: Persistent},
	{Name: "dax", Storage: "A Device-DAX device, such as CXL or persistent memory", Restart: Volatile},
	{Name: "hf3fs", Storage: "DeepSeek 3FS", Reports: ReportsOwnKeys, Restart: Persistent},
	{Name: "hfbucket", Storage: "A Hugging Face bucket", Reports: ReportsAllKeys, Restart: Persistent},
	{
		Name: "mooncake_store", Storage: "Mooncake Store", Reports: ReportsOwnKeys,
		Note: "An MP server can contribute its own memory to the store, and that part is lost when it stops.",
	},
	{
		Name: "nixl_native", Storage: "Files or objects, through NIXL's native connector",
		Reports: ReportsOwnKeys, Restart: Persistent,
		Note: "If the server's `GET /status` shows `\"supports_delete\": false`, deletes have no effect, and kvctrl " +
			"cannot tell.",
	},
	{
		Name: "nixl_store", Storage: "A fixed set of files or objects, through NIXL", Restart: Volatile,
		Note: "Each process creates new files, and leaves the old ones behind. Delete them by hand.",
	},
	{
		Name: "nixl_store_dynamic", Storage: "One file or object per key, through NIXL",
		Deletes: DeletesOwnKeys, Restart: Persistent,
		Note: "With `\"persist_enabled\": false`, a clean shutdown deletes the files, and kvctrl cannot tell.",
	},
	{
		Name: "raw_block", Storage: "A raw block device, such as an NVMe drive", Restart: Persistent,
		Note: "A crash loses what was stored since the last checkpoint of the adapter's index.",
	},
	{
		Name: "sagemaker-hyperpod", Storage: "The node's ai-toolkit daemon on Amazon SageMaker HyperPod",
		Deletes: DeletesNothing, Restart: Persistent,
	},
	{Name: "plugin", Storage: "Your own adapter in Python"},
	{Name: "native_plugin", Storage: "Your own native connector", Reports: ReportsOwnKeys},
	{Name: "fault_inject", Storage: "Another adapter, with injected failures for tests"},
	{Name: "mock", Storage: "The server's memory, for tests", Restart: Volatile},
}

var byName = func() map[string]Type {
	byName := make(map[string]Type, len(types))
	for _, t := range types {
		byName[t.Name] = t
	}
	return byName
}()

// All returns the known types. Later versions of LMCache may have more.
func All() []Type { return slices.Clone(types) }

// IsKnown reports whether the table has a type of this name.
func IsKnown(name string) bool {
	_, known := byName[name]
	return known
}

// Of returns the type of a backend, which may have the number of a shared store, as in "s3#2". For an unknown type,
// only Name is set.
func Of(backend string) Type {
	name, _, _ := strings.Cut(backend, "#")
	if t, known := byName[name]; known {
		return t
	}
	return Type{Name: name}
}

// OfStatus returns the type that GET /status calls statusType, if kvctrl reads its location.
func OfStatus(statusType string) (t Type, found bool) {
	for _, t := range types {
		if t.LocationField != "" && t.StatusType == statusType {
			return t, true
		}
	}
	return Type{}, false
}

// ScannableNames returns the names of the types that can be scanned.
func ScannableNames() (names []string) {
	for _, t := range types {
		if t.Scannable {
			names = append(names, t.Name)
		}
	}
	return names
}
