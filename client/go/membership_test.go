package kvorum

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/cluster"
	"kvorum.internal/kvorum.git/client/go/internal/transport"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

func awaitService(t *testing.T, client *Client, mocks []*mock) {
	t.Helper()
	eventually(t, func() error {
		if !isServedBy(t, client, mocks) {
			return errors.New("the client does not use the right nodes")
		}
		return nil
	})
}

// wipe makes the first mock forget the others, which are down.
func wipe(mocks []*mock, change func(*view)) {
	for _, m := range mocks[1:] {
		m.restart(stop)
	}
	mocks[0].restart(func(v *view) {
		v.layout, v.members = 1, mocks[:1]
		change(v)
	})
}

func TestAFirstMemberThatHasForgottenTheRememberedOnesIsRefused(t *testing.T) {
	t.Parallel()
	mocks := startMocks(t, 2, "n1", "n2", "n3")
	wipe(mocks, resume)
	config, _, err := Config{Endpoints: []string{mocks[0].address(), mocks[1].address()}, Timeout: patience}.resolve()
	check(err)
	config.GrownMembers = []wire.NodeID{mocks[0].current().id, mocks[1].current().id}
	expectText(t, errorOf(cluster.Connect(t.Context(), config)), "node n1 may have lost its data")
	// After its replacement, it is only in the config file.
	config.GrownMembers, config.GrownFrom = config.GrownMembers[1:], []transport.Endpoint{{Node: config.GrownMembers[0]}}
	expectText(t, errorOf(cluster.Connect(t.Context(), config)), "node n1 may have lost its data")
	mocks[1].restart(resume)
	must(cluster.Connect(t.Context(), config)).Close()
}

func TestAnEndpointThatAnswersLateReplacesAWipedFirstMember(t *testing.T) {
	t.Parallel()
	mocks, connected := startMocks(t, 2, "n1", "n2", "n3"), make(chan struct{})
	wipe(mocks, resume)
	mocks[2].restart(func(v *view) { v.isDown, v.beforeGreeting = false, func() { <-connected } })
	client := connect(t, mocks[0].address(), mocks[1].address(), mocks[2].address())
	close(connected)
	awaitService(t, client, mocks[1:])
}

func TestARemovedNodeDoesNotCaptureANewClient(t *testing.T) {
	t.Parallel()
	removed, members := startMocks(t, 2, "n1", "n2", "n3"), startMocks(t, 3, "n4")
	removed[0].restart(cutOff)
	for _, m := range append(removed[1:3:3], members...) {
		m.restart(stop)
	}
	client := connect(t, removed[0].address(), members[0].address())
	// The removed node answers every request, so no failure causes a refresh.
	members[0].restart(resume)
	awaitService(t, client, members)
}

func TestARunningClientNeverGoesBackToARemovedNode(t *testing.T) {
	t.Parallel()
	removed, members := startMocks(t, 2, "n1", "n2"), startMocks(t, 3, "n3")
	var greetings atomic.Int32
	removed[0].restart(func(v *view) { v.isCutOff, v.beforeGreeting = true, func() { greetings.Add(1) } })
	removed[1].restart(stop)
	client := connect(t, members[0].address(), removed[0].address())
	members[0].restart(stop)
	for greetings.Load() < 3 {
		if isServedBy(t, client, removed) {
			t.Fatal("the removed node has served a request")
		}
	}
}

func TestARunningClientFollowsARestartOfKVDev(t *testing.T) {
	t.Parallel()
	mocks := startMocks(t, 2, "n1")
	client := connect(t, mocks[0].address())
	mocks[0].restart(func(v *view) { v.id, v.layout = wire.NodeID(NewOperationID()), 1 })
	awaitService(t, client, mocks)
}

func TestAWipedNodeEndsNeitherAWatchNorTheWaitForALease(t *testing.T) {
	t.Parallel()
	wrongToken := &wire.UnauthenticatedError{Reason: wire.AccessRefusalWrong}
	for name, test := range map[string]struct {
		refuse func(*view)
		want   error
	}{
		"token":  {func(v *view) { v.refusal = wrongToken }, ErrUnauthenticated},
		"bucket": {func(v *view) { v.script = refusing(wire.ErrorNoSuchBucket) }, ErrNoSuchBucket},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mocks := startMocks(t, 2, "n1", "n2", "n3")
			var reads atomic.Int32
			for _, m := range mocks {
				m.restart(func(v *view) {
					v.script = func(e *exchange) {
						if e.request.Tag() == wire.RequestGet {
							reads.Add(1)
						}
						m.handle(view{}, e)
					}
				})
			}
			bucket := connect(t, mocks[0].address()).Bucket("default")
			watch, ended := must(bucket.Watch("", nil)), make(chan error, 2)
			go func() { ended <- lastError(t.Context(), watch) }()
			go func() { ended <- errorOf(bucket.Acquire(t.Context(), "k", WithTimeout(time.Second/2))) }()
			for reads.Load() < 3 && len(ended) == 0 {
				time.Sleep(leasePoll / 10)
			}
			wipe(mocks, test.refuse)
			select {
			case err := <-ended:
				t.Fatal(err)
			case <-time.After(10 * leasePoll):
			}
			for _, m := range mocks[1:] {
				m.restart(test.refuse)
				m.restart(resume)
			}
			expectError(t, <-ended, test.want)
			expectError(t, <-ended, test.want)
		})
	}
}

func lastError(ctx context.Context, watch *Watch) (last error) {
	for _, last = range watch.Events(ctx) {
	}
	return last
}

func TestARevokedTokenIsReportedAlthoughACutOffNodeAcceptsIt(t *testing.T) {
	t.Parallel()
	mocks := startMocks(t, 2, "n1", "n2", "n3")
	mocks[0].restart(func(v *view) { v.isCutOff, v.script = true, refusing(&wire.UnavailableError{}) })
	mocks[1].restart(func(v *view) { v.refusal = &wire.UnauthenticatedError{Reason: wire.AccessRefusalRevoked} })
	mocks[2].restart(stop)
	bucket := connect(t, mocks[0].address()).Bucket("default")
	expectError(t, errorOf(bucket.Get(t.Context(), "k")), ErrUnauthenticated)
	expectError(t, lastError(t.Context(), must(bucket.Watch("", nil))), ErrUnauthenticated)
}

func TestABatchThatANodeRefusesAsUnavailableGoesToAnother(t *testing.T) {
	t.Parallel()
	mocks := startMocks(t, 2, "n1", "n2")
	var first sync.Once
	for _, m := range mocks {
		m.restart(func(v *view) {
			isCutOff := false
			v.script = func(e *exchange) {
				first.Do(func() { isCutOff = true })
				var outcome wire.PutOutcome = &wire.DonePutOutcome{}
				if isCutOff {
					outcome = &wire.FailedPutOutcome{Error: &wire.UnavailableError{}}
				}
				e.answer(&wire.BatchPutResponse{Outcomes: []wire.PutOutcome{outcome}})
			}
		})
	}
	bucket, items := connect(t, mocks[0].address()).Bucket("default"), []BatchItem{{Key: "k"}}
	check(must(bucket.PutBatch(t.Context(), items))[0].Err)
}
