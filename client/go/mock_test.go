package kvorum

import (
	"net"
	"slices"
	"sync"
	"testing"

	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

// A mock is a node without data, whose view of the cluster a test decides.
type mock struct {
	name     string
	listener net.Listener
	mutex    sync.Mutex
	view     view
	sockets  []net.Conn
}

// A view is what a mock tells its clients.
type view struct {
	id      wire.NodeID
	layout  uint64
	members []*mock
	// isCutOff makes it report all other members as down.
	isCutOff bool
	// isDown makes it close each connection, and refusal makes it refuse each greeting.
	isDown  bool
	refusal wire.Error
	// beforeGreeting may delay the greeting.
	beforeGreeting func()
	// script answers the data requests. Without one, each key has the mock's name as its value.
	script func(*exchange)
}

// startMocks returns the members of a cluster with this version of the layout.
func startMocks(t *testing.T, layout uint64, names ...string) (mocks []*mock) {
	for _, name := range names {
		m := &mock{name: name, listener: must(net.Listen("tcp", "127.0.0.1:0"))}
		t.Cleanup(func() { m.listener.Close() })
		mocks = append(mocks, m)
	}
	for _, m := range mocks {
		m.view = view{id: wire.NodeID(NewOperationID()), layout: layout, members: mocks}
		go func() {
			for socket, err := m.listener.Accept(); err == nil; socket, err = m.listener.Accept() {
				go m.serve(socket)
			}
		}()
	}
	return mocks
}

func (m *mock) address() string { return m.listener.Addr().String() }

func (m *mock) current() view {
	m.mutex.Lock()
	defer m.mutex.Unlock()
	return m.view
}

// restart closes the mock's connections, and changes its view.
func (m *mock) restart(change func(*view)) {
	m.mutex.Lock()
	defer m.mutex.Unlock()
	change(&m.view)
	for _, socket := range m.sockets {
		socket.Close()
	}
}

func stop(v *view)   { v.isDown = true }
func resume(v *view) { v.isDown = false }
func cutOff(v *view) { v.isCutOff = true }

func refusing(refusal wire.Error) func(*exchange) { return func(e *exchange) { e.refuse(refusal) } }

func (m *mock) serve(socket net.Conn) {
	defer socket.Close()
	m.mutex.Lock()
	m.sockets = append(m.sockets, socket)
	v := m.view
	m.mutex.Unlock()
	if _, err := wire.ReadBody(socket); err != nil || v.isDown {
		return
	}
	if v.refusal != nil {
		socket.Write(wire.AppendGreeting(nil, &wire.RefusedGreeting{Error: v.refusal}))
		return
	}
	if v.beforeGreeting != nil {
		v.beforeGreeting()
	}
	welcome := &wire.WelcomeGreeting{Protocol: wire.ProtocolVersion, Features: wire.Features, Node: v.id, ClusterName: "mock"}
	for _, member := range v.members {
		welcome.Members = append(welcome.Members, member.current().id)
	}
	socket.Write(wire.AppendGreeting(nil, welcome))
	for body, err := wire.ReadBody(socket); err == nil; body, err = wire.ReadBody(socket) {
		m.handle(v, &exchange{request: must(wire.DecodeRequest(body)), id: must(wire.RequestID(body)), client: socket})
	}
}

func (m *mock) handle(v view, e *exchange) {
	switch tag := e.request.Tag(); {
	case tag == wire.RequestTopology:
		told := &wire.TopologyResponse{ClusterName: "mock", Node: v.id, LayoutName: wire.LayoutLabel{Version: v.layout}}
		for _, member := range v.members {
			isUp := member == m || !v.isCutOff
			told.Nodes = append(told.Nodes, wire.Node{ID: member.current().id, Name: member.name, ClientAddress: member.address(), Up: isUp})
		}
		e.answer(told)
	case tag == wire.RequestLocalList:
		e.answer(&wire.BucketsResponse{Buckets: []wire.Bucket{{Name: "default", Settings: wire.Settings{Rule: wire.MergeRuleConsensus}}}})
	case v.script != nil:
		v.script(e)
	case tag == wire.RequestRecentKeys:
		e.answer(&wire.RecentResponse{})
	case tag == wire.RequestListDigests:
		e.answer(&wire.DigestsResponse{})
	default:
		e.answer(&wire.GetResponse{Values: []wire.Value{{Value: []byte(m.name), Dot: wire.Dot{Counter: 1}}}})
	}
}

// isServedBy reports whether a get is answered by one of these mocks.
func isServedBy(t *testing.T, client *Client, mocks []*mock) bool {
	read, err := client.Bucket("default").Get(t.Context(), "k", WithTimeout(patience/60))
	return err == nil && slices.ContainsFunc(mocks, func(m *mock) bool { return m.name == string(read.Values[0].Bytes) })
}
