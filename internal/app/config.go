package app

import (
	"net/http"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/lmckpt"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
)

// Config is what a replica consists of. The settings of kvctrld serve and kvctrld coordinator say what each field means
// and have its default; nothing is checked or completed here.
type Config struct {
	// Controller: it listens for engines with in-process LMCache, on Host and these ports.
	Controller    bool
	Host          string
	Port          int
	PullPorts     []int
	ReplyPort     int
	HeartbeatPort int // 0 for none

	HealthCheckInterval time.Duration // workers never expire if <= 0
	WorkerTimeout       time.Duration

	Coordinator Coordinator
	Routers     Routers
	Access      Access
	Backup      Backup

	NodeID           string
	DataDir          string
	PeerAddr         string
	PeerAdvertise    string
	AdvertiseURL     string
	AdvertiseHost    string
	Join             []string // REST URLs
	BootstrapExpect  int
	NoVote           bool
	ReadyDNSName     string // resolves to the replicas that receive traffic; empty for none
	LogStore         string
	LogBytesSnapshot int64
	RaftMultiplier   float64
	FormatLevel      int

	Hash       string
	HashSeeds  []string // the one in this process's environment first
	ChunkSizes []int    // chunk-size first

	SyncThreshold  float64
	SyncTimeout    time.Duration
	MaxSyncs       int
	WorkerDeadline time.Duration

	MaxBody int64
	TLSCert string
	TLSKey  string
	TLSCA   string
	PeerTLS cluster.PeerTLS
	// ReplicaClient returns a new client for the REST ports of other replicas. If it is nil, partitions are detected
	// over the peer port only.
	ReplicaClient func() (*http.Client, error) `json:"-"`

	Version string // version of this build
	Commit  string // Git commit of this build
}

// Routers says who is told which chunks lie where, and who tells us.
type Routers struct {
	Connect []string // routers that wait for publishers, as llm-d does: tcp://host:port
	Map     string   // file with the pods of each server; "" for none
	Engines string   // file with the engines whose own events are read; "" for none
}

// Access says who may use the REST ports.
type Access struct {
	AuthFile  string
	Changes   float64  // a second, of one client; 0 for no limit
	PageNames []string // under which browsers open the page
}

// Backup says which backups are made by themselves.
type Backup struct {
	Dir   string // "" for none
	Every time.Duration
	Keep  int
}

// Coordinator is how a replica serves LMCache's MP servers.
type Coordinator struct {
	Addr          string // "" to listen for none
	Timeout       time.Duration
	CheckInterval time.Duration // MP servers never expire if 0
	ChunkSize     int64         // the least that may be bound; 0 for any
	Keys          []string      // API keys: accepted if Addr is set, and the first one is shown to MP servers
	HashAlgorithm string        // as tokens.New takes it; "" for LMCache's default
	TokenMemory   int64         // bytes for the token ids of chunks; 0 for none
	TokenDisk     int64         // disk budget of the prefix store, in bytes; 0 for the default
	Blend         bool          // find fragments of prompts, too
	BlendStride   int
	Eviction      servers.Eviction
	LeaseShare    float64
	NoEviction    bool // neither quotas nor pins nor deletes
	NoPrefetch    bool
	Kafka         Kafka
	Files         lmckpt.Paths  // of LMCache's own coordinator, for a new cluster
	KeepAlive     time.Duration // idle connections stay open for at least this long
}

// Kafka is where events come from, unless it is zero.
type Kafka struct {
	Servers     []string
	Topic, Name string
}

// Finder returns the finder that hashes prompts as the workers do.
func (c Config) Finder(log hclog.Logger) (*promptkeys.Finder, error) {
	return promptkeys.New(promptkeys.Options{Profile: c.Hash, Seeds: c.HashSeeds,
		ChunkSizes: c.ChunkSizes, Logger: log})
}

// Error is an error in the configuration.
type Error struct{ error }

// Unwrap returns what is wrong.
func (e Error) Unwrap() error { return e.error }
