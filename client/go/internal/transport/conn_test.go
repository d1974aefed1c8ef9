package transport

import (
	"io"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

func TestAConnectionThatSendsAPieceIsSilentOnlyOnceItStalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		socket, node := net.Pipe()
		conn, answers := newConn(socket, socket, &wire.WelcomeGreeting{}), make(chan Answer, 2)
		go conn.Serve(t.Context())
		send := func(request wire.Request) Ticket {
			conn.TryReserve()
			return must(conn.Send(request, answers, time.Now()))
		}
		send(&wire.PutPieceRequest{Bytes: make([]byte, wire.PieceBytes), Options: wire.NewOptions()})
		synctest.Wait()
		conn.Forget(send(wire.RequestTopology))
		for second := range 10 {
			must(io.CopyN(io.Discard, node, 300_000))
			if time.Sleep(time.Second); conn.IsSilent() {
				t.Fatalf("the connection counts as silent in second %d", second)
			}
		}
		if time.Sleep(10 * time.Second); !conn.IsSilent() {
			t.Error("the stalled connection does not count as silent")
		}
	})
}
