package coordinator

import (
	"time"

	"github.com/kvctrl/kvctrl/coordinator/lmckpt"
	"github.com/kvctrl/kvctrl/coordinator/servers"
)

// Coordinator configures the coordinator plane, which serves LMCache's MP servers.
type Coordinator struct {
	Addr          string        // listen address; "" disables the listener
	Timeout       time.Duration // time without a heartbeat after which an MP server expires
	CheckInterval time.Duration // MP servers never expire if 0
	ChunkSize     int64         // minimum chunk size that the fleet may use; 0 for any
	Keys          []string      // API keys: accepted if Addr is set; the first is sent to MP servers
	HashAlgorithm string        // see tokens.New; "" for LMCache's default
	TokenMemory   int64         // memory budget for token IDs, in bytes; 0 discards token IDs
	TokenDisk     int64         // disk budget of the prefix store, in bytes; 0 for the default
	Blend         bool          // enables CacheBlend lookups
	BlendStride   int
	Eviction      servers.Eviction
	LeaseShare    float64
	NoEviction    bool // disables quotas, pins and deletes
	NoPrefetch    bool
	OptionalTags  []string // see api.Options
	ScrapeServers bool     // enables the requests for the MP servers' metrics
	Kafka         Kafka
	Files         lmckpt.Paths  // checkpoint of LMCache's coordinator to import into a new cluster
	KeepAlive     time.Duration // idle connections stay open for at least this long
}

// Kafka configures the topic from which cache events are consumed. The zero value disables the consumer.
type Kafka struct {
	Servers     []string
	Topic, Name string
}
