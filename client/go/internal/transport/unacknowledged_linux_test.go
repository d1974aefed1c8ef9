package transport

import (
	"net"
	"testing"
	"time"
)

func TestBytesThatThePeerHasNoRoomForAreUnacknowledged(t *testing.T) {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	defer listener.Close()
	socket := must(net.Dial("tcp", listener.Addr().String()))
	defer socket.Close()
	// The socket's buffer fills up, because nobody reads.
	for written := -1; written != 0; {
		socket.SetWriteDeadline(time.Now().Add(50 * time.Millisecond))
		if written, _ = socket.Write(make([]byte, 1<<20)); unacknowledgedBytes(socket) > 0 {
			return
		}
	}
	t.Error("a full socket has no unacknowledged bytes")
}
