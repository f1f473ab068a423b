package lmcache

// Requests of an orchestrator. In LMCache they have no socket of their own: the program
// that runs the controller calls it in the same process. But the controller's worker
// sockets also decode and execute them, which is why a receiver must check IsOrchestrator.
type (
	LookupMsg struct {
		EventID string  `wire:"event_id"`
		Tokens  []int64 `wire:"tokens"`
	}
	QueryInstMsg struct {
		EventID string `wire:"event_id"`
		IP      string `wire:"ip"`
	}
	QueryWorkerInfoMsg struct {
		EventID    string      `wire:"event_id"`
		InstanceID string      `wire:"instance_id"`
		WorkerIDs  *[]WorkerID `wire:"worker_ids"` // nil: all
	}
	ClearMsg struct {
		EventID    string `wire:"event_id"`
		InstanceID string `wire:"instance_id"`
		Location   string `wire:"location"`
	}
	PinMsg struct {
		EventID    string  `wire:"event_id"`
		InstanceID string  `wire:"instance_id"`
		Location   string  `wire:"location"`
		Tokens     []int64 `wire:"tokens"`
	}
	CompressMsg struct {
		EventID    string   `wire:"event_id"`
		InstanceID string   `wire:"instance_id"`
		Method     string   `wire:"method"`
		Location   string   `wire:"location"`
		Tokens     *[]int64 `wire:"tokens,optional"` // nil: all
	}
	DecompressMsg CompressMsg
	MoveMsg       struct {
		EventID     string    `wire:"event_id"`
		OldPosition [2]string `wire:"old_position"`    // instance, location
		NewPosition [2]string `wire:"new_position"`    // instance, location
		Tokens      *[]int64  `wire:"tokens,optional"` // nil: all
		Copy        *bool     `wire:"copy,optional" missing:"false"`
	}
	// HealthMsg has no event id in 0.3.3; EventID is "" then.
	HealthMsg struct {
		EventID    string `wire:"event_id,optional"`
		InstanceID string `wire:"instance_id"`
	}
	CheckFinishMsg struct {
		EventID string `wire:"event_id"`
	}
)

// Responses to an orchestrator.
type (
	LookupRetMsg struct {
		EventID string `wire:"event_id"`
		// LayoutInfo is a map on the wire, with the instance as key. Its order is
		// significant there and preserved here; each instance occurs once.
		LayoutInfo []InstanceLayout `wire:"layout_info"`
	}
	InstanceLayout struct {
		InstanceID string
		Location   string
		Tokens     int64 // length of the prefix held, in tokens
	}
	QueryInstRetMsg struct {
		EventID    string  `wire:"event_id"`
		InstanceID *string `wire:"instance_id"` // nil: no such instance
	}
	QueryWorkerInfoRetMsg struct {
		EventID     string       `wire:"event_id"`
		WorkerInfos []WorkerInfo `wire:"worker_infos"`
	}
	// WorkerInfo describes a worker; its times are in seconds since 1970. PeerInitURL also
	// contains the "distributed_url" of releases up to 0.3.9.post2.
	WorkerInfo struct {
		InstanceID        string   `wire:"instance_id"`
		WorkerID          WorkerID `wire:"worker_id"`
		IP                string   `wire:"ip"`
		Port              int64    `wire:"port"`
		PeerInitURL       *string  `wire:"peer_init_url,optional" until0309:"distributed_url"`
		RegistrationTime  float64  `wire:"registration_time"`
		LastHeartbeatTime float64  `wire:"last_heartbeat_time"`
	}
	ClearRetMsg struct {
		EventID   string `wire:"event_id"`
		NumTokens int64  `wire:"num_tokens"`
	}
	PinRetMsg        ClearRetMsg
	CompressRetMsg   ClearRetMsg
	DecompressRetMsg ClearRetMsg
	MoveRetMsg       ClearRetMsg
	HealthRetMsg     struct {
		EventID string `wire:"event_id"`
		// ErrorCodes is a map on the wire, with the rank as key. The single "alive" of
		// 0.3.3 becomes the code of rank 0.
		ErrorCodes []WorkerCode `wire:"error_codes" alias:"alive"`
	}
	WorkerCode struct {
		WorkerID WorkerID
		Code     int64
	}
	CheckFinishRetMsg struct {
		Status string `wire:"status"`
	}
)

func (*LookupMsg) Type() string             { return "LookupMsg" }
func (*QueryInstMsg) Type() string          { return "QueryInstMsg" }
func (*QueryWorkerInfoMsg) Type() string    { return "QueryWorkerInfoMsg" }
func (*ClearMsg) Type() string              { return "ClearMsg" }
func (*PinMsg) Type() string                { return "PinMsg" }
func (*CompressMsg) Type() string           { return "CompressMsg" }
func (*DecompressMsg) Type() string         { return "DecompressMsg" }
func (*MoveMsg) Type() string               { return "MoveMsg" }
func (*HealthMsg) Type() string             { return "HealthMsg" }
func (*CheckFinishMsg) Type() string        { return "CheckFinishMsg" }
func (*LookupRetMsg) Type() string          { return "LookupRetMsg" }
func (*QueryInstRetMsg) Type() string       { return "QueryInstRetMsg" }
func (*QueryWorkerInfoRetMsg) Type() string { return "QueryWorkerInfoRetMsg" }
func (*ClearRetMsg) Type() string           { return "ClearRetMsg" }
func (*PinRetMsg) Type() string             { return "PinRetMsg" }
func (*CompressRetMsg) Type() string        { return "CompressRetMsg" }
func (*DecompressRetMsg) Type() string      { return "DecompressRetMsg" }
func (*MoveRetMsg) Type() string            { return "MoveRetMsg" }
func (*HealthRetMsg) Type() string          { return "HealthRetMsg" }
func (*CheckFinishRetMsg) Type() string     { return "CheckFinishRetMsg" }
