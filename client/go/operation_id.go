package kvorum

import (
	"encoding/hex"

	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

// An OperationID identifies a write in all its attempts, even in those of another process. Never use one for two different writes:
// the second would be dropped as a duplicate.
type OperationID [16]byte

// NewOperationID returns a new id, for a caller that must save it before the write. See [WithOperation].
func NewOperationID() OperationID { return wire.NewOperation() }

// String returns 32 hex digits.
func (id OperationID) String() string { return hex.EncodeToString(id[:]) }

// MarshalText returns 32 hex digits.
func (id OperationID) MarshalText() ([]byte, error) { return hex.AppendEncode(nil, id[:]), nil }

// UnmarshalText parses 32 hex digits.
func (id *OperationID) UnmarshalText(text []byte) error {
	decoded, err := hex.AppendDecode(nil, text)
	if err != nil || len(decoded) != len(id) {
		return newError(subject{op: "parse"}, nil, invalid("an operation id has 32 hex digits"))
	}
	copy(id[:], decoded)
	return nil
}
