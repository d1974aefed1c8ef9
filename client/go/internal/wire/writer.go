package wire

import (
	"encoding/binary"
	"math"
)

// The first bytes of msgpack values.
const (
	markerFixMap   = 0x80
	markerFixArray = 0x90
	markerFixText  = 0xa0
	markerNil      = 0xc0
	markerUnused   = 0xc1
	markerFalse    = 0xc2
	markerTrue     = 0xc3
	markerBin8     = 0xc4
	markerBin32    = 0xc6
	markerExt8     = 0xc7
	markerExt32    = 0xc9
	markerFloat32  = 0xca
	markerUint8    = 0xcc
	markerUint64   = 0xcf
	markerInt8     = 0xd0
	markerInt64    = 0xd3
	markerFixExt1  = 0xd4
	markerFixExt16 = 0xd8
	markerText8    = 0xd9
	markerText32   = 0xdb
	markerArray16  = 0xdc
	markerArray32  = 0xdd
	markerMap16    = 0xde
	markerMap32    = 0xdf
)

// appendSized writes a number of up to 32 bits after the marker for its width. The markers for 8, 16 and 32 bits are consecutive.
func appendSized(b []byte, marker8 byte, number uint64) []byte {
	switch {
	case number <= math.MaxUint8:
		return append(b, marker8, byte(number))
	case number <= math.MaxUint16:
		return binary.BigEndian.AppendUint16(append(b, marker8+1), uint16(number))
	default:
		return binary.BigEndian.AppendUint32(append(b, marker8+2), uint32(number))
	}
}

func appendU8(b []byte, number uint8) []byte   { return appendU64(b, uint64(number)) }
func appendU16(b []byte, number uint16) []byte { return appendU64(b, uint64(number)) }
func appendU32(b []byte, number uint32) []byte { return appendU64(b, uint64(number)) }

func appendU64(b []byte, number uint64) []byte {
	switch {
	case number < markerFixMap:
		return append(b, byte(number))
	case number <= math.MaxUint32:
		return appendSized(b, markerUint8, number)
	default:
		return binary.BigEndian.AppendUint64(append(b, markerUint64), number)
	}
}

func appendBool(b []byte, value bool) []byte {
	if value {
		return append(b, markerTrue)
	}
	return append(b, markerFalse)
}

func appendBytes(b, value []byte) []byte {
	return append(appendSized(b, markerBin8, uint64(len(value))), value...)
}

func appendName(b []byte, name string) []byte {
	return append(appendSized(b, markerBin8, uint64(len(name))), name...)
}

func appendText(b []byte, text string) []byte {
	if len(text) < 32 {
		return append(append(b, markerFixText|byte(len(text))), text...)
	}
	return append(appendSized(b, markerText8, uint64(len(text))), text...)
}

func appendBytes16(b []byte, value [16]byte) []byte { return appendBytes(b, value[:]) }
func appendBytes32(b []byte, value [32]byte) []byte { return appendBytes(b, value[:]) }
func appendNodeID(b []byte, node NodeID) []byte     { return appendBytes(b, node[:]) }

func appendCollection(b []byte, fixed, wide byte, length int) []byte {
	switch {
	case length < 16:
		return append(b, fixed|byte(length))
	case length <= math.MaxUint16:
		return binary.BigEndian.AppendUint16(append(b, wide), uint16(length))
	default:
		return binary.BigEndian.AppendUint32(append(b, wide+1), uint32(length))
	}
}

func appendArray(b []byte, length int) []byte {
	return appendCollection(b, markerFixArray, markerArray16, length)
}

func appendList[T any](b []byte, list []T, write func([]byte, T) []byte) []byte {
	b = appendArray(b, len(list))
	for _, element := range list {
		b = write(b, element)
	}
	return b
}

func appendNilable[T any](b []byte, value T, isSet bool, write func([]byte, T) []byte) []byte {
	if !isSet {
		return append(b, markerNil)
	}
	return write(b, value)
}

func appendOptional[T any](b []byte, value Optional[T], write func([]byte, T) []byte) []byte {
	return appendNilable(b, value.Value, value.IsSet, write)
}

func appendPointer[T any](b []byte, value *T, write func([]byte, T) []byte) []byte {
	if value == nil {
		return append(b, markerNil)
	}
	return write(b, *value)
}

// A variant is one case of a choice.
type variant interface {
	fieldCount() int
	encode(b []byte) []byte
}

func appendVariant(b []byte, tag uint16, value variant) []byte {
	return value.encode(appendU16(appendArray(b, 1+value.fieldCount()), tag))
}
