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
		pipe, node := net.Pipe()
		socket := newMeteredSocket(pipe)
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

func TestMediumRequestsThatLeaveSlowlyAreNoSilence(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const requests, size = 8, 200 << 10
		pipe, node := net.Pipe()
		socket := newMeteredSocket(pipe)
		conn, answers := newConn(socket, socket, &wire.WelcomeGreeting{}), make(chan Answer, requests)
		go conn.Serve(t.Context())
		var last Ticket
		for range requests {
			conn.TryReserve()
			last = must(conn.Send(&wire.PutRequest{Value: make([]byte, size), Replaces: &wire.RevisionReplaces{}}, answers, time.Now()))
		}
		conn.Forget(last)
		for step := range requests - 1 {
			must(io.CopyN(io.Discard, node, size))
			if time.Sleep(time.Second); conn.IsSilent() {
				t.Fatalf("the connection counts as silent in second %d", step)
			}
		}
		if time.Sleep(longestPause); !conn.IsSilent() {
			t.Error("the stalled connection does not count as silent")
		}
	})
}
