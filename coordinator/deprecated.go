package coordinator

import "github.com/kvctrl/kvctrl/coordinator/directory"

// Guard is the former name of WithIdempotencyKey.
//
// Deprecated: use WithIdempotencyKey.
func Guard(key uint64, entry []byte) []byte { return WithIdempotencyKey(key, entry) }

// EncodeWarm is the former name of EncodeCheckpointImport.
//
// Deprecated: use EncodeCheckpointImport.
func EncodeWarm(step directory.Warm) []byte { return EncodeCheckpointImport(step) }

// DecodeWarm is the former name of DecodeCheckpointImport.
//
// Deprecated: use DecodeCheckpointImport.
func DecodeWarm(result any) (next int64, err error) { return DecodeCheckpointImport(result) }

// EncodeCopying is the former name of EncodeCopyMark.
//
// Deprecated: use EncodeCopyMark.
func EncodeCopying(id string, registrationID uint64, expectedEvent string, mark directory.Copying) []byte {
	return EncodeCopyMark(id, registrationID, expectedEvent, mark)
}

// DecodeCopying is the former name of DecodeCopyMark.
//
// Deprecated: use DecodeCopyMark.
func DecodeCopying(result any) (isSet bool, err error) { return DecodeCopyMark(result) }
