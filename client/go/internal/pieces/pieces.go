// Package pieces has what uploads and downloads share: reusable buffers for the pieces of large values, and their hashes.
package pieces

import (
	"sync"

	"github.com/zeebo/blake3"

	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

// UnderWay is the number of pieces that a transfer sends or reads at once. More would not be faster, and each takes memory.
const UnderWay = 3

// BufferBytes is enough for a piece and the other fields of its message.
const BufferBytes = wire.PieceBytes + 16<<10

// Without reuse, the garbage of a transfer would double the memory of the process.
var buffers = sync.Pool{New: func() any { return new([BufferBytes]byte) }}

// Borrow returns a buffer of [BufferBytes] with arbitrary content.
func Borrow() []byte { return buffers.Get().(*[BufferBytes]byte)[:] }

// Recycle takes a buffer that is no longer in use. It ignores buffers of other sizes.
func Recycle(buffer []byte) {
	if cap(buffer) == BufferBytes {
		buffers.Put((*[BufferBytes]byte)(buffer[:BufferBytes]))
	}
}

// Hash returns the hash of a piece. A part's hash is that of its concatenated piece hashes.
func Hash(content []byte) [16]byte {
	sum := blake3.Sum256(content)
	return [16]byte(sum[:])
}
