package wire

import (
	"encoding/binary"
	"fmt"
	"io"
)

// HeaderBytes is the size of the length that starts a frame.
const HeaderBytes = 4

// AppendGreeting appends the frame of a greeting.
func AppendGreeting(b []byte, greeting Greeting) []byte {
	return appendFrame(b, uint16(greeting.Tag()), 0, greeting)
}

// AppendRequest appends the frame of a request.
func AppendRequest(b []byte, id uint64, request Request) []byte {
	return appendFrame(b, uint16(request.Tag()), id, request)
}

// AppendResponse appends the frame of a response.
func AppendResponse(b []byte, id uint64, response Response) []byte {
	return appendFrame(b, uint16(response.Tag()), id, response)
}

func appendFrame(b []byte, tag uint16, id uint64, message variant) []byte {
	start := len(b)
	b = appendArray(append(b, 0, 0, 0, 0), 2+message.fieldCount())
	b = message.encode(appendU64(appendU16(b, tag), id))
	binary.BigEndian.PutUint32(b[start:], uint32(len(b)-start-HeaderBytes))
	return b
}

// BodyLength returns the length that a frame's header announces.
func BodyLength(header []byte) (int, error) {
	length := binary.BigEndian.Uint32(header)
	if length > FrameBytes {
		return 0, fmt.Errorf("%w: a frame of %d bytes is over the limit of 16 MiB", ErrMalformed, length)
	}
	return int(length), nil
}

// ReadBody reads exactly one frame, and returns its body.
func ReadBody(source io.Reader) ([]byte, error) {
	var header [HeaderBytes]byte
	if _, err := io.ReadFull(source, header[:]); err != nil {
		return nil, err
	}
	length, err := BodyLength(header[:])
	if err != nil {
		return nil, err
	}
	body := make([]byte, length)
	_, err = io.ReadFull(source, body)
	return body, err
}

// RequestID returns the request id in the body of a frame.
func RequestID(body []byte) (uint64, error) {
	r := reader{rest: body}
	_, count := r.choice()
	r.require(count, 1)
	id := readU64(&r)
	return id, r.err
}

// DecodeGreeting decodes the body of a frame.
func DecodeGreeting(body []byte) (Greeting, error) { return decodeBody(body, decodeGreeting) }

// DecodeRequest decodes the body of a frame.
func DecodeRequest(body []byte) (Request, error) { return decodeBody(body, decodeRequest) }

// DecodeResponse decodes the body of a frame.
func DecodeResponse(body []byte) (Response, error) { return decodeBody(body, decodeResponse) }

func decodeBody[T any](body []byte, decode func(*reader, uint16, int) T) (T, error) {
	r := &reader{rest: body}
	tag, count := r.choice()
	r.require(count, 1)
	readU64(r)
	message := decode(r, tag, count-1)
	return message, r.finish()
}
