package routers

// Query is a prefix lookup. It holds a prompt, and the attributes that a cached chunk must have to match the prompt.
type Query struct {
	// Tokens holds the token IDs of the whole prompt.
	Tokens []uint32
	// Model is the name under which the queried Finder indexes the model. LMCache's name for a model can differ from
	// the name in inference requests.
	Model string
	// Salt is the request's cache_salt, which identifies the tenant. It is empty for the default tenant.
	Salt string
	// LoRA is the name of the request's LoRA adapter, or "" for the base model.
	LoRA string
	// Tags holds the LMCache key tags of the prompt's chunks, such as TagLoRA. It is empty for the base model.
	Tags map[string]string
	// WorldSize restricts a PrefixExtender to the chunks of engines with this many ranks. 0 means any number.
	WorldSize int
}

// PrefixMatch is the length of the longest prefix of a prompt that one server or pod has cached.
type PrefixMatch struct {
	Holder
	// GPU, CPU and Disk are prefix lengths in tokens. Each length counts its own tier and all faster tiers, so
	// GPU <= CPU <= Disk.
	GPU, CPU, Disk int
	// Shared is the number of tokens of the Disk prefix that are in a shared pool, which other servers also mount.
	Shared int
	// MayLeave is true if the holder is suspect or draining, and may therefore disappear. Responses list such a holder
	// after equally good matches.
	MayLeave bool
	// Unavailable is true if the holder must not be sent the prompt, whatever other finders report. Its lengths are 0.
	Unavailable bool
}

// Holder identifies the owner of a cache: an instance (an MP server or an in-process engine), a pod, or both.
type Holder struct {
	// Server is the instance ID, or "" if only the pod is known.
	Server string
	// Pod is the pod's address as HOST:PORT, or "" if the holder stands for all pods that Server serves.
	Pod string
}

// Finder is an index that supports prefix lookups. The coordinator plane, the controller plane and package engines
// each provide one.
//
// Concurrency: all methods may be called from any goroutine.
type Finder interface {
	// Find appends a PrefixMatch to into for each holder that has cached a non-empty prefix of the prompt, and returns
	// the extended slice. The order is unspecified.
	Find(q *Query, into []PrefixMatch) []PrefixMatch
	// Knows reports whether any chunk was ever stored for the model. Callers use the result to distinguish an unknown
	// model from a cache miss.
	Knows(model string) bool
}
