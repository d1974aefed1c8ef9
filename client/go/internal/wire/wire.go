// Package wire encodes and decodes the messages of protocol/README.md.
//
// The messages are generated from protocol/messages.json. A choice is an interface. Its tags are constants such as [ReplacesLatest],
// which also stand for the variants without fields, and for those of a later version. A variant with fields is a pointer to a struct
// such as [RevisionReplaces].
//
// Decoded byte slices point into the frame.
package wire

import (
	"encoding/binary"
	"encoding/hex"
	"math/rand/v2"
	"time"
)

//go:generate go run ../generate ../../../../protocol/messages.json .

// ProtocolVersion is the only version that this client speaks.
const ProtocolVersion = 1

// The limits of section 13.
const (
	FrameBytes       = 16 << 20
	KeyBytes         = 4096
	ValueBytes       = 1 << 20
	PieceBytes       = 4 << 20
	PartBytes        = 64 << 20
	Parts            = 16_384
	BatchItems       = 1024
	OperationItems   = 1024
	PageItems        = 1000
	DigestPageItems  = 10_000
	RequestsInFlight = 1024
	LongestDeadline  = time.Minute

	listElements = 65_536
	nesting      = 16
)

// The feature bits of section 5 that this client uses.
const (
	FeatureLargeValues uint64 = 1
	FeatureAbout       uint64 = 2
	FeatureListings    uint64 = 4
	FeatureRedundancy  uint64 = 16
	FeatureConsensus   uint64 = 64
	FeatureObjects     uint64 = 128
	FeatureWatch       uint64 = 256
	FeatureCatalog     uint64 = 2048
	FeatureProtect     uint64 = 65536

	Features = FeatureLargeValues | FeatureAbout | FeatureListings | FeatureRedundancy | FeatureConsensus | FeatureObjects |
		FeatureWatch | FeatureCatalog | FeatureProtect
)

// A NodeID identifies a node. The zero value stands for no node.
type NodeID [16]byte

func (id NodeID) String() string { return hex.EncodeToString(id[:]) }

// An Optional is a value that may be nil on the wire. Unlike a pointer, it needs no allocation.
type Optional[T any] struct {
	Value T
	IsSet bool
}

// Some returns an Optional that is set.
func Some[T any](value T) Optional[T] { return Optional[T]{Value: value, IsSet: true} }

// NewOperation returns an operation id of the form that section 21 requires: nine random bytes, and the time.
func NewOperation() [16]byte {
	// This generator is ChaCha8 with a seed from the operating system, and needs no system call.
	var id [16]byte
	binary.BigEndian.PutUint64(id[:], rand.Uint64())
	id[8] = byte(rand.Uint32())
	return OperationAt(id, uint64(time.Now().UnixMicro()))
}

// OperationAt returns the same operation with another time.
func OperationAt(id [16]byte, timeUs uint64) [16]byte {
	binary.BigEndian.PutUint64(id[8:], uint64(id[8])<<56|min(timeUs, 1<<56-1))
	return id
}

// NewOptions returns the default options for a new operation.
func NewOptions() Options { return Options{Operation: NewOperation(), Sloppy: true} }

// PieceLength returns the length of each piece but the last, within what a message can carry.
func (c Coding) PieceLength() int64 { return min(max(int64(c.PieceBytes), 1), PieceBytes) }
