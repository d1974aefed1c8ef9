package kvorum

import (
	"context"
	"io"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/cluster"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

// A slowLink stands in front of all nodes of the shared cluster. All connections share its bandwidth.
type slowLink struct {
	// addresses has the link's address for that of each node.
	addresses map[string]string
	mutex     sync.Mutex
	// carried counts the bytes in both directions.
	carried atomic.Int64
	// carrying is held for reading while a frame is on the link.
	carrying sync.RWMutex
	// freezes makes the next connection with a large request or a range go silent.
	freezes atomic.Bool
}

func startSlowLink(t *testing.T) (*slowLink, *Client) {
	link, listeners := &slowLink{addresses: map[string]string{}}, map[string]net.Listener{}
	for _, node := range devEndpoints {
		listeners[node] = must(net.Listen("tcp", "127.0.0.1:0"))
		link.addresses[node] = listeners[node].Addr().String()
	}
	for node, listener := range listeners {
		t.Cleanup(func() { listener.Close() })
		go func() {
			for client, err := listener.Accept(); err == nil; client, err = listener.Accept() {
				server := must(net.Dial("tcp", node))
				go link.carryRequests(client, server)
				go link.carryResponses(server, client)
			}
		}()
	}
	return link, connect(t, link.addresses[devEndpoints[0]])
}

// carry writes a frame at about 1.6 MB/s.
func (l *slowLink) carry(frame []byte, target net.Conn) {
	l.carried.Add(int64(len(frame)))
	l.carrying.RLock()
	defer l.carrying.RUnlock()
	for chunk := range slices.Chunk(frame, 32<<10) {
		l.mutex.Lock()
		time.Sleep(time.Duration(len(chunk)) * 600 * time.Nanosecond)
		l.mutex.Unlock()
		if _, err := target.Write(chunk); err != nil {
			return
		}
	}
}

// awaitIdle waits for the frames that are on the link, such as an earlier try's duplicates.
func (l *slowLink) awaitIdle() {
	l.carrying.Lock()
	defer l.carrying.Unlock()
}

func (l *slowLink) carryRequests(client, server net.Conn) {
	defer server.Close()
	if body, err := wire.ReadBody(client); err == nil {
		server.Write(wire.AppendGreeting(nil, must(wire.DecodeGreeting(body))))
	}
	for body, err := wire.ReadBody(client); err == nil; body, err = wire.ReadBody(client) {
		request := must(wire.DecodeRequest(body))
		if (len(body) >= wire.ValueBytes || request.Tag() == wire.RequestGetRange) && l.freezes.Swap(false) {
			io.Copy(io.Discard, client)
			return
		}
		l.carry(wire.AppendRequest(nil, must(wire.RequestID(body)), request), server)
	}
}

func (l *slowLink) carryResponses(server, client net.Conn) {
	defer client.Close()
	if body, err := wire.ReadBody(server); err == nil {
		client.Write(wire.AppendGreeting(nil, must(wire.DecodeGreeting(body))))
	}
	for body, err := wire.ReadBody(server); err == nil; body, err = wire.ReadBody(server) {
		response := must(wire.DecodeResponse(body))
		if told, ok := response.(*wire.TopologyResponse); ok {
			for index, node := range told.Nodes {
				told.Nodes[index].ClientAddress = l.addresses[node.ClientAddress]
			}
		}
		l.carry(wire.AppendResponse(nil, must(wire.RequestID(body)), response), client)
	}
}

// This test is not parallel, because a node that other tests keep from answering is rightly hedged.
func TestASlowLinkCarriesLargeRequestsAndAnswersOnce(t *testing.T) {
	const size = 3 << 20
	link, client := startSlowLink(t)
	ctx, bucket := t.Context(), client.Bucket("default")
	var large, prefix string
	// On a busy machine, a node may stall for long enough to be rightly hedged. A client that ignores progress fails every try.
	expectOnce := func(name string, transfer func() error) {
		const tries = 5
		var carried int64
		var err error
		for range tries {
			link.awaitIdle()
			link.carried.Store(0)
			err = transfer()
			if carried = link.carried.Load(); err == nil && carried <= size*5/4 {
				return
			}
		}
		t.Fatalf("%s: %d bytes were carried for %d, with the error %v", name, carried, size, err)
	}
	expectOnce("upload", func() error {
		large = newKey(t)
		_, err := bucket.Put(ctx, large, make([]byte, size))
		return err
	})
	expectOnce("download", func() error {
		_, err := io.ReadAll(must(bucket.Open(ctx, large)))
		return err
	})

	var keys []string
	expectOnce("batch of puts", func() error {
		prefix = newKey(t)
		keys = []string{prefix + "a", prefix + "b", prefix + "c"}
		var items []BatchItem
		for _, key := range keys {
			items = append(items, BatchItem{Key: key, Value: make([]byte, size/len(keys))})
		}
		_, err := bucket.PutBatch(ctx, items, WithW(3))
		return err
	})
	expectOnce("batch of gets", func() error {
		// The answer takes more than the half of this time that an attempt gets at first.
		_, err := bucket.GetBatch(ctx, keys, WithTimeout(3400*time.Millisecond))
		return err
	})
	expectOnce("watch", func() error {
		for _, err := range must(bucket.Watch(prefix, nil)).CatchUp(ctx) {
			if err != nil {
				return err
			}
		}
		return nil
	})
}

func TestAPieceAtAFrozenNodeIsHedged(t *testing.T) {
	t.Parallel()
	link, client := startSlowLink(t)
	bucket, key, begun := client.Bucket("default"), newKey(t), time.Now()
	link.freezes.Store(true)
	must(bucket.Put(t.Context(), key, make([]byte, wire.ValueBytes+1)))
	link.freezes.Store(true)
	must(io.ReadAll(must(bucket.Open(t.Context(), key))))
	// Without a hedge, each waits for its first attempt to expire.
	if took := time.Since(begun); took > patience {
		t.Errorf("the transfers took %v", took)
	}
}

func TestARangeIsHedgedLaterThanASmallRequest(t *testing.T) {
	t.Parallel()
	mocks := startMocks(t, 1, "n1", "n2")
	var ranges atomic.Int32
	for _, m := range mocks {
		m.restart(func(v *view) {
			v.script = func(e *exchange) {
				if ranges.Add(1) > 1 {
					e.answer(&wire.RangeResponse{})
				}
			}
		})
	}
	client, begun := connect(t, mocks[0].address()), time.Now()
	request := &wire.GetRangeRequest{Bucket: "default", Key: "k", Options: wire.NewOptions()}
	must(client.cluster.Do[*wire.RangeResponse](t.Context(), &cluster.Call{Request: request}))
	if took := time.Since(begun); took < 2*time.Second {
		t.Errorf("the range was hedged after %v", took)
	}
}

func TestALargePutAtAFrozenNodeIsHedged(t *testing.T) {
	t.Parallel()
	link, client := startSlowLink(t)
	begun := time.Now()
	link.freezes.Store(true)
	must(client.Bucket("default").Put(t.Context(), newKey(t), make([]byte, wire.ValueBytes)))
	if took := time.Since(begun); took > patience/2 {
		t.Errorf("the put took %v", took)
	}
}

func TestAWatchOutlastsItsTimeoutWhileAnAnswerArrives(t *testing.T) {
	t.Parallel()
	const timeout, steps = 500 * time.Millisecond, 30
	node := startMocks(t, 1, "n1")[0]
	state := wire.KeyState{Digest: [16]byte{1}}
	trickle := func(e *exchange, response wire.Response) {
		frame := wire.AppendResponse(nil, e.id, response)
		for step := range steps {
			e.client.Write(frame[step*len(frame)/steps : (step+1)*len(frame)/steps])
			time.Sleep(3 * timeout / steps)
		}
	}
	node.restart(func(v *view) {
		v.script = func(e *exchange) {
			switch e.request.Tag() {
			case wire.RequestListDigests:
				e.answer(&wire.DigestsResponse{Items: []wire.KeyDigest{{Key: "k"}}})
			case wire.RequestBatchGetState:
				trickle(e, &wire.BatchStateResponse{Outcomes: []wire.StateOutcome{(*wire.DoneStateOutcome)(&state)}})
			case wire.RequestGetState:
				trickle(e, (*wire.StateResponse)(&state))
			default:
				node.handle(view{}, e)
			}
		}
	})
	var client *Client
	eventually(t, func() (err error) {
		client, err = Connect(t.Context(), Config{Endpoints: []string{node.address()}, Timeout: timeout})
		return err
	})
	defer client.Close()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	for _, err := range must(client.Bucket("default").Watch("", nil)).CatchUp(ctx) {
		check(err)
	}
}

func TestTheDownloadsOfAClientShareALimitOfRanges(t *testing.T) {
	t.Parallel()
	// No range has arrived yet, so the link may be slow.
	const limit, size = 1, wire.ValueBytes + 1
	relay, client := startRelay(t)
	bucket, key := client.Bucket("default"), newKey(t)
	must(bucket.Put(t.Context(), key, make([]byte, size)))
	reader := must(bucket.Open(t.Context(), key))
	var arrived atomic.Int32
	isFull := make(chan struct{})
	relay.play(func(*exchange) {
		if arrived.Add(1) == limit {
			close(isFull)
		}
	})
	var readers sync.WaitGroup
	for range 4 {
		readers.Go(func() { reader.ReadAt(make([]byte, size), 0) })
	}
	<-isFull
	// Further ranges would have been sent by now.
	time.Sleep(100 * time.Millisecond)
	if count := arrived.Load(); count > limit {
		t.Errorf("%d ranges are in flight", count)
	}
	reader.Close()
	readers.Wait()
}

func TestConnectingAllowsForASatellitesRoundTrips(t *testing.T) {
	t.Parallel()
	node := startMocks(t, 1, "n1")[0]
	node.restart(func(v *view) { v.beforeGreeting = func() { time.Sleep(3 * 700 * time.Millisecond) } })
	connect(t, node.address())
}
