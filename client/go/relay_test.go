package kvorum

import (
	"net"
	"slices"
	"sync"
	"testing"

	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

// A relay stands in front of one node of the shared cluster, and presents it as the only member. A script decides about each data request.
type relay struct {
	address  string
	listener net.Listener
	mutex    sync.Mutex
	script   func(*exchange)
	seen     []wire.Request
}

// An exchange is one request at the relay. A script that calls none of its methods leaves the client without an answer.
type exchange struct {
	request wire.Request
	id      uint64
	client  net.Conn
	hello   []byte
}

// startRelay returns a relay, and a client that is connected to it.
func startRelay(t *testing.T) (*relay, *Client) {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	t.Cleanup(func() { listener.Close() })
	r := &relay{address: listener.Addr().String(), listener: listener, script: (*exchange).pass}
	go func() {
		for socket, err := listener.Accept(); err == nil; socket, err = listener.Accept() {
			go r.serve(socket)
		}
	}()
	return r, connect(t, r.address)
}

func (r *relay) play(script func(*exchange)) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	r.script = script
}

// once plays a script for the first request of a type, and passes all others.
func (r *relay) once[T wire.Request](script func(*exchange, T)) {
	var first sync.Once
	r.play(func(e *exchange) {
		action := e.pass
		if request, ok := e.request.(T); ok {
			first.Do(func() { action = func() { script(e, request) } })
		}
		action()
	})
}

// requests returns those of a type that have arrived so far.
func (r *relay) requests[T wire.Request]() (found []T) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	for _, request := range r.seen {
		if wanted, ok := request.(T); ok {
			found = append(found, wanted)
		}
	}
	return found
}

func (r *relay) serve(client net.Conn) {
	defer client.Close()
	body, err := wire.ReadBody(client)
	if err != nil {
		return
	}
	hello := wire.AppendGreeting(nil, must(wire.DecodeGreeting(body)))
	node, welcome := dialNode(hello)
	node.Close()
	client.Write(wire.AppendGreeting(nil, welcome))
	for body, err := wire.ReadBody(client); err == nil; body, err = wire.ReadBody(client) {
		go r.handle(&exchange{request: must(wire.DecodeRequest(body)), id: must(wire.RequestID(body)), client: client, hello: hello})
	}
}

func (r *relay) handle(e *exchange) {
	switch e.request.Tag() {
	case wire.RequestLocalList:
		e.pass()
	case wire.RequestTopology:
		response := e.forward()
		if told, ok := response.(*wire.TopologyResponse); ok {
			told.Nodes = slices.DeleteFunc(told.Nodes, func(node wire.Node) bool { return node.ID != told.Node })
			told.Nodes[0].ClientAddress, told.LayoutName.Version = r.address, 1
		}
		e.answer(response)
	default:
		r.mutex.Lock()
		script := r.script
		r.seen = append(r.seen, e.request)
		r.mutex.Unlock()
		script(e)
	}
}

func dialNode(hello []byte) (net.Conn, wire.Greeting) {
	node := must(net.Dial("tcp", devEndpoints[0]))
	node.Write(hello)
	return node, must(wire.DecodeGreeting(must(wire.ReadBody(node))))
}

// forward lets the node execute the request, and returns its response.
func (e *exchange) forward() wire.Response {
	node, _ := dialNode(e.hello)
	defer node.Close()
	node.Write(wire.AppendRequest(nil, e.id, e.request))
	body, err := wire.ReadBody(node)
	if err != nil {
		// The cluster stops at the end of the tests.
		return &wire.ErrorResponse{Error: wire.ErrorStopping}
	}
	return must(wire.DecodeResponse(body))
}

func (e *exchange) answer(response wire.Response) {
	e.client.Write(wire.AppendResponse(nil, e.id, response))
}
func (e *exchange) refuse(refusal wire.Error) { e.answer(&wire.ErrorResponse{Error: refusal}) }
func (e *exchange) pass()                     { e.answer(e.forward()) }
func (e *exchange) cut()                      { e.client.Close() }
