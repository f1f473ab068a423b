package lmcache

import "reflect"

// Key is the 64-bit pattern of a chunk hash, whatever form it had on the wire (int64,
// uint64, or the first eight bytes of a bin, big-endian).
type Key uint64

// Message is one protocol message. Its wire tag is the name of its Go type.
type Message interface {
	// Type returns the value of the message's "type" field.
	Type() string
}

// WorkerID is a worker's rank within its instance.
type WorkerID = int64

// OpKind says whether an operation is an admit or an evict.
type OpKind uint8

const (
	Admit OpKind = iota
	Evict
)

// String returns the operation's name on the wire.
func (k OpKind) String() string {
	if k == Admit {
		return "admit"
	}
	return "evict"
}

// KVOp is one operation of a BatchedKVOperationMsg.
type KVOp struct {
	Kind OpKind `wire:"op_type"`
	Key  Key    `wire:"key"`
	Seq  int64  `wire:"seq_num"`
}

// Plane classifies a message by its sender and receiver.
type Plane uint8

const (
	PlaneUnknown Plane = iota // not a message of this package
	// PlaneWorker: worker to controller, on PULL, the reply or the heartbeat socket.
	PlaneWorker
	// PlaneResponse: controller to worker, on the reply or the heartbeat socket.
	PlaneResponse
	// PlaneCommand: controller to worker, on the worker's own port.
	PlaneCommand
	// PlaneCommandResponse: worker to controller, in response to a command.
	PlaneCommandResponse
	// PlaneOrchestrator: orchestrator to controller and back.
	PlaneOrchestrator
	// PlaneError: ErrorMsg, a response on any plane.
	PlaneError
)

// messageType describes one message type for Decode and Append.
type messageType struct {
	name   string
	plane  Plane
	body   reflect.Type // the struct
	fields []field
}

// typeByName maps each wire tag to its message type. LMCache 0.5.6 has 51 types, and earlier releases have subsets
// of them.
var typeByName = func() map[string]*messageType {
	byName := map[string]*messageType{}
	add := func(plane Plane, messages ...Message) {
		for _, m := range messages {
			body := reflect.TypeOf(m).Elem()
			byName[m.Type()] = &messageType{m.Type(), plane, body, fieldsOf(body)}
		}
	}
	add(PlaneWorker, &RegisterMsg{}, &HeartbeatMsg{}, &DeRegisterMsg{}, &BatchedKVOperationMsg{}, &KVAdmitMsg{},
		&KVEvictMsg{}, &BatchedP2PLookupMsg{}, &FullSyncStartMsg{}, &FullSyncBatchMsg{}, &FullSyncEndMsg{},
		&FullSyncStatusMsg{})
	add(PlaneResponse, &RegisterRetMsg{}, &HeartbeatRetMsg{}, &BatchedP2PLookupRetMsg{}, &FullSyncStartRetMsg{},
		&FullSyncStatusRetMsg{})
	add(PlaneCommand, &ClearWorkerMsg{}, &PinWorkerMsg{}, &CompressWorkerMsg{}, &DecompressWorkerMsg{},
		&MoveWorkerMsg{}, &HealthWorkerMsg{}, &CheckFinishWorkerMsg{})
	add(PlaneCommandResponse, &ClearWorkerRetMsg{}, &PinWorkerRetMsg{}, &CompressWorkerRetMsg{},
		&DecompressWorkerRetMsg{}, &MoveWorkerRetMsg{}, &HealthWorkerRetMsg{}, &CheckFinishWorkerRetMsg{})
	add(PlaneOrchestrator, &LookupMsg{}, &QueryInstMsg{}, &QueryWorkerInfoMsg{}, &ClearMsg{}, &PinMsg{},
		&CompressMsg{}, &DecompressMsg{}, &MoveMsg{}, &HealthMsg{}, &CheckFinishMsg{},
		&LookupRetMsg{}, &QueryInstRetMsg{}, &QueryWorkerInfoRetMsg{}, &ClearRetMsg{}, &PinRetMsg{},
		&CompressRetMsg{}, &DecompressRetMsg{}, &MoveRetMsg{}, &HealthRetMsg{}, &CheckFinishRetMsg{})
	add(PlaneError, &ErrorMsg{})
	return byName
}()

// PlaneOf returns the plane of a message.
func PlaneOf(m Message) Plane {
	if m == nil {
		return PlaneUnknown
	}
	if mt, ok := typeByName[m.Type()]; ok {
		return mt.plane
	}
	return PlaneUnknown
}

// IsOrchestrator reports whether m is a request or response of the orchestrator's plane.
// LMCache executes such requests when they arrive on a worker socket, so anyone who can
// reach the port can clear caches; a receiver of worker messages must refuse them.
func IsOrchestrator(m Message) bool { return PlaneOf(m) == PlaneOrchestrator }
