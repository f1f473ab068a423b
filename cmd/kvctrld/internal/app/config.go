package app

import (
	"net/http"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
)

// Config is the configuration of a replica. The flags of kvctrld serve and kvctrld coordinator document the fields and
// supply their defaults. This package adds no defaults.
type Config struct {
	// Controller enables the listeners of the controller plane (in-process mode), on Host and the following ports.
	Controller    bool
	Host          string
	Port          int
	PullPorts     []int // empty if the replica opens no ZeroMQ port
	ReplyPort     int
	HeartbeatPort int // 0 for none
	// HostIsPeerHost is true if Host has defaulted to the host of PeerAddr, for lack of authentication.
	HostIsPeerHost bool

	HealthCheckInterval time.Duration // workers never expire if <= 0
	WorkerTimeout       time.Duration

	Coordinator coordinator.Coordinator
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
	// ConsistencyCheckInterval is the time between two comparisons of the replicas' states, or 0 for none.
	ConsistencyCheckInterval time.Duration

	Hash       string
	HashSeeds  []string // candidate values of PYTHONHASHSEED; this process's own value is first
	ChunkSizes []int    // candidate chunk sizes; the value of --chunk-size is first

	SyncThreshold       float64
	SyncTimeout         time.Duration
	MaxSyncs            int
	WorkerDeadline      time.Duration
	RequireEnginePlugin bool
	UnsafeCommands      bool

	MaxBody     int64
	TLSCert     string
	TLSKey      string
	TLSCA       string
	TLSServerCA string // CA file with which the replicas verify each other's TLSCert; may be empty
	PeerTLS     cluster.PeerTLS
	// ReplicaClient returns a new client for the REST ports of other replicas. If it is nil, partitions are detected
	// over the peer port only.
	ReplicaClient func() (*http.Client, error) `json:"-"`

	Version string // version of this build
	Commit  string // Git commit of this build
}

// Routers configures the KV events that kvctrl publishes to routers, and those that it consumes from engines.
type Routers struct {
	Connect []string // tcp://host:port of routers that accept publishers, such as llm-d
	Map     string   // path of the pod map, which lists the pods of each server; "" for none
	Engines string   // path of the list of engines whose KV events are consumed; "" for none
}

// Access configures authentication and rate limiting on the REST ports.
type Access struct {
	AuthFile  string
	Changes   float64  // write requests per second and client; 0 for no limit
	PageNames []string // trusted host names of the web UI
}

// Backup configures scheduled backups.
type Backup struct {
	Dir      string        // "" disables scheduled backups
	Interval time.Duration // interval between backups
	Keep     int           // number of backups to retain
}

// apiKeys returns the API keys that the REST ports accept. LMCache's controller requires none, even if the environment
// has one, so only a replica that serves MP servers has any.
func (c Config) apiKeys() []string {
	if c.Coordinator.Addr == "" {
		return nil
	}
	return c.Coordinator.Keys
}

// RequiresToken reports whether REST clients need an API token or an API key.
func (c Config) RequiresToken() bool { return c.Access.AuthFile != "" || len(c.apiKeys()) > 0 }

// Authenticates reports whether REST clients need any credential, which may also be a certificate.
func (c Config) Authenticates() bool { return c.RequiresToken() || c.TLSCA != "" }

// Finder returns a promptkeys.Finder for the configured hash profile, seeds and chunk sizes.
func (c Config) Finder(log hclog.Logger) (*promptkeys.Finder, error) {
	return promptkeys.New(promptkeys.Options{Profile: c.Hash, Seeds: c.HashSeeds,
		ChunkSizes: c.ChunkSizes, Logger: log})
}

// Error marks an error as caused by invalid configuration.
type Error struct{ error }

// Unwrap returns the underlying error.
func (e Error) Unwrap() error { return e.error }
