package wire

import (
	"errors"
	"fmt"
	"math"
	"unicode/utf8"
)

// ErrMalformed is wrapped by every error of decoding.
var ErrMalformed = errors.New("malformed message")

// A reader decodes msgpack. After the first error it returns zero values, so that the codecs check only once, at the end.
type reader struct {
	rest  []byte
	depth int
	err   error
}

func (r *reader) fail(format string, arguments ...any) {
	if r.err == nil {
		r.err = fmt.Errorf("%w: %s", ErrMalformed, fmt.Sprintf(format, arguments...))
	}
	r.rest = nil
}

// take returns the next bytes without copying them. An append to the result cannot overwrite the bytes that follow.
func (r *reader) take(length uint64) []byte {
	if length > uint64(len(r.rest)) {
		r.fail("it ends too early")
		return nil
	}
	taken := r.rest[:length:length]
	r.rest = r.rest[length:]
	return taken
}

func (r *reader) marker() byte {
	if len(r.rest) == 0 {
		r.fail("it ends too early")
		return markerUnused
	}
	marker := r.rest[0]
	r.rest = r.rest[1:]
	return marker
}

func (r *reader) bigEndian(width uint64) (number uint64) {
	for _, digit := range r.take(width) {
		number = number<<8 | uint64(digit)
	}
	return number
}

// skipNil consumes the next value if it is nil.
func (r *reader) skipNil() bool {
	if len(r.rest) == 0 || r.rest[0] != markerNil {
		return false
	}
	r.rest = r.rest[1:]
	return true
}

func (r *reader) number(most uint64) (number uint64) {
	switch marker := r.marker(); {
	case marker < markerFixMap:
		number = uint64(marker)
	case marker >= markerUint8 && marker <= markerUint64:
		number = r.bigEndian(1 << (marker - markerUint8))
	case marker >= markerInt8 && marker <= markerInt64:
		width := uint64(1) << (marker - markerInt8)
		if number = r.bigEndian(width); number>>(8*width-1) != 0 {
			r.fail("a number is negative")
		}
	default:
		r.fail("expected an unsigned number")
	}
	if number > most {
		r.fail("%d is out of range", number)
	}
	return number
}

// collection reads the header of an array or a map, which differ only in their markers.
func (r *reader) collection(fixed, wide byte) int {
	var length uint64
	switch marker := r.marker(); {
	case marker&0xf0 == fixed:
		length = uint64(marker & 0x0f)
	case marker == wide || marker == wide+1:
		length = r.bigEndian(2 << (marker - wide))
	default:
		r.fail("expected an array or a map")
	}
	if length > uint64(len(r.rest)) {
		r.fail("it ends too early")
		return 0
	}
	return int(length)
}

func (r *reader) array() int { return r.collection(markerFixArray, markerArray16) }

// choice reads the start of a choice, and returns its tag and the number of its fields.
func (r *reader) choice() (tag uint16, count int) {
	count = r.array()
	r.require(count, 1)
	return readU16(r), count - 1
}

func (r *reader) require(count, least int) {
	if count < least {
		r.fail("a required field is missing")
	}
}

// skip passes over values of any type. It counts instead of recursing, so nesting cannot exhaust the stack.
func (r *reader) skip(count int) {
	for left := int64(count); left > 0 && r.err == nil; left-- {
		left += int64(r.skipHead())
	}
}

// skipHead passes over one value, except for its elements, whose number it returns.
func (r *reader) skipHead() (elements uint64) {
	switch marker := r.marker(); {
	case marker&0xf0 == markerFixMap:
		return 2 * uint64(marker&0x0f)
	case marker&0xf0 == markerFixArray:
		return uint64(marker & 0x0f)
	case marker&0xe0 == markerFixText:
		r.take(uint64(marker & 0x1f))
	case marker == markerUnused:
		r.fail("a byte is not msgpack")
	case marker >= markerBin8 && marker <= markerBin32:
		r.take(r.bigEndian(1 << (marker - markerBin8)))
	case marker >= markerExt8 && marker <= markerExt32:
		r.take(r.bigEndian(1<<(marker-markerExt8)) + 1)
	case marker >= markerFloat32 && marker <= markerInt64:
		// The two lowest bits give the width of all floats and integers.
		r.take(1 << (marker & 3))
	case marker >= markerFixExt1 && marker <= markerFixExt16:
		r.take(1<<(marker-markerFixExt1) + 1)
	case marker >= markerText8 && marker <= markerText32:
		r.take(r.bigEndian(1 << (marker - markerText8)))
	case marker == markerArray16 || marker == markerArray32:
		return r.bigEndian(2 << (marker - markerArray16))
	case marker == markerMap16 || marker == markerMap32:
		return 2 * r.bigEndian(2<<(marker-markerMap16))
	}
	return 0
}

// finish returns the first error. Bytes after the message are one too.
func (r *reader) finish() error {
	if len(r.rest) > 0 {
		r.fail("bytes follow its end")
	}
	return r.err
}

func readU8(r *reader) uint8   { return uint8(r.number(math.MaxUint8)) }
func readU16(r *reader) uint16 { return uint16(r.number(math.MaxUint16)) }
func readU32(r *reader) uint32 { return uint32(r.number(math.MaxUint32)) }
func readU64(r *reader) uint64 { return r.number(math.MaxUint64) }

func readBool(r *reader) bool {
	marker := r.marker()
	if marker != markerFalse && marker != markerTrue {
		r.fail("expected true or false")
	}
	return marker == markerTrue
}

func readBytes(r *reader) []byte {
	marker := r.marker()
	if marker < markerBin8 || marker > markerBin32 {
		r.fail("expected bytes")
		return nil
	}
	return r.take(r.bigEndian(1 << (marker - markerBin8)))
}

// readName reads a key or a bucket name, which are bytes on the wire.
func readName(r *reader) string { return string(readBytes(r)) }

func readText(r *reader) string {
	var text []byte
	switch marker := r.marker(); {
	case marker&0xe0 == markerFixText:
		text = r.take(uint64(marker & 0x1f))
	case marker >= markerText8 && marker <= markerText32:
		text = r.take(r.bigEndian(1 << (marker - markerText8)))
	default:
		r.fail("expected a text")
	}
	if !utf8.Valid(text) {
		r.fail("a text is not UTF-8")
	}
	return string(text)
}

func (r *reader) fill(target []byte) {
	if source := readBytes(r); len(source) == len(target) {
		copy(target, source)
	} else {
		r.fail("expected %d bytes", len(target))
	}
}

func readBytes16(r *reader) (value [16]byte) {
	r.fill(value[:])
	return value
}

func readBytes32(r *reader) (value [32]byte) {
	r.fill(value[:])
	return value
}

func readNodeID(r *reader) NodeID { return readBytes16(r) }

// readList reserves little memory at first, because the announced length may be false.
func readList[T any](r *reader, read func(*reader) T) []T {
	length := r.array()
	if length > listElements {
		r.fail("a list has %d elements", length)
	}
	if length == 0 {
		return nil
	}
	list := make([]T, 0, min(length, 32))
	for len(list) < length && r.err == nil {
		list = append(list, read(r))
	}
	return list
}

// readNilable reads an optional value of a type whose zero value stands for nil.
func readNilable[T any](r *reader, read func(*reader) T) (value T) {
	if r.skipNil() {
		return value
	}
	return read(r)
}

func readOptional[T any](r *reader, read func(*reader) T) Optional[T] {
	if r.skipNil() {
		return Optional[T]{}
	}
	return Some(read(r))
}

func readPointer[T any](r *reader, read func(*reader) T) *T {
	if r.skipNil() {
		return nil
	}
	return new(read(r))
}

// readVariant fills a variant of a choice. Only choices are recursive, so this is where nesting is limited.
func readVariant[V interface{ decode(*reader, int) }](r *reader, variant V, count int) V {
	if r.depth++; r.depth > nesting {
		r.fail("it is nested too deeply")
	} else {
		variant.decode(r, count)
	}
	r.depth--
	return variant
}
