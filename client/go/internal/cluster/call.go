package cluster

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/transport"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

const (
	// answerGrace is how much longer the client waits than the deadline that it sends: a node's error says more than a timeout.
	answerGrace = 250 * time.Millisecond
	// onTheWay is the time that bulk data gets on top of the timeout, even if no progress shows.
	onTheWay = time.Minute
	// mostFlights limits the attempts that are in flight at once, each at another node.
	mostFlights = 4
)

// A Call is one request with all its attempts. They modify the request's options, including the time in its operation id.
type Call struct {
	Request wire.Request
	// Timeout replaces the client's if it is not zero. The context's deadline applies too.
	Timeout time.Duration
	// Session points to the session's token, if the request is part of one.
	Session *[]byte
	// Node is the node to try first. After a success it is the node that answered.
	Node wire.NodeID

	// InDoubt says after a success that another attempt may have been applied, which matters to the failed items of a batch.
	InDoubt bool
	// Body is the buffer into which the response points.
	Body []byte
}

// Do runs a call whose response has the type T. Its error is a [*Failure].
func (c *Cluster) Do[T wire.Response](ctx context.Context, call *Call) (T, error) {
	var none T
	c.noteRequest()
	o := c.operations.Get().(*operation)
	o.begin(ctx, c, call)
	response, failure := o.run()
	isWrite := o.is(write)
	*call = o.call
	o.recycle()
	if failure != nil {
		return none, failure
	}
	if wanted, ok := response.(T); ok {
		return wanted, nil
	}
	return none, &Failure{Cause: unexpected(response), MaybeApplied: isWrite}
}

// A flight is an attempt without an answer.
type flight struct {
	conn     *transport.Conn
	ticket   transport.Ticket
	giveUpAt time.Time
	isRetry  bool
}

// An operation is the state of a running call.
//
// Each attempt gets half of the remaining time, so that another node can be tried if one hangs. An unusually slow attempt is hedged:
// the operation is also sent to another node with the same id, and the first success wins. Neither applies while the bytes ahead of the
// answer are moving.
type operation struct {
	cluster *Cluster
	ctx     context.Context
	call    Call
	traits
	history

	timeout, grace time.Duration
	begun, end     time.Time
	// limit is the latest end that the context allows. It is zero if the context has no deadline.
	limit time.Time
	// nextAt is when the next attempt begins. It is zero if there will be none.
	nextAt       time.Time
	wantsRefresh bool

	flights []flight
	answers chan transport.Answer
	timer   *time.Timer
}

func newOperation() any {
	return &operation{flights: make([]flight, 0, mostFlights), answers: make(chan transport.Answer, mostFlights), timer: time.NewTimer(0)}
}

func (o *operation) begin(ctx context.Context, c *Cluster, call *Call) {
	o.cluster, o.ctx, o.call, o.traits = c, ctx, *call, traitsOf(call.Request)
	o.attemptsLeft, o.isCallersRetry = mostAttempts, o.options != nil && o.options.Retry
	o.timeout, o.grace, o.begun = cmp.Or(call.Timeout, c.config.Timeout), answerGrace, time.Now()
	if deadline, ok := ctx.Deadline(); ok {
		// The node's answer at its deadline must arrive before the context ends.
		o.grace = max(min(answerGrace, deadline.Sub(o.begun)/8), 0)
		o.limit = deadline.Add(-o.grace)
	}
	if o.extendTo(o.begun.Add(o.timeout)); o.is(bulk) {
		o.extendTo(o.end.Add(onTheWay))
	}
	o.nextAt = o.begun
}

func (o *operation) extendTo(end time.Time) {
	if !o.limit.IsZero() && o.limit.Before(end) {
		end = o.limit
	}
	if end.After(o.end) {
		o.end = end
	}
}

// recycle forgets the attempts in flight. It leaves the caller's options as they were, except for the time in the id.
func (o *operation) recycle() {
	if o.options != nil {
		o.options.Retry = o.isCallersRetry
	}
	o.timer.Stop()
	for _, f := range o.flights {
		f.conn.Forget(f.ticket)
	}
	// With attempts in flight, the channel may still get an answer.
	if len(o.flights) == 0 {
		pool := &o.cluster.operations
		*o = operation{flights: o.flights, answers: o.answers, timer: o.timer}
		pool.Put(o)
	}
}

func (o *operation) run() (wire.Response, *Failure) {
	for now := o.begun; ; now = time.Now() {
		if err := o.cluster.Interruption(o.ctx); err != nil {
			if errors.Is(err, context.DeadlineExceeded) {
				o.expireFlights(o.end.Add(o.grace))
			}
			return o.verdict(err)
		}
		if !o.nextAt.IsZero() && !now.Before(o.nextAt) {
			now = o.attempt(now)
		}
		if o.isOver || o.nextAt.IsZero() && len(o.flights) == 0 {
			return o.verdict(o.cluster.Interruption(o.ctx))
		}
		answer, ok := o.await(now)
		if !ok {
			now = time.Now()
			o.prolongMovingFlights(now)
			o.expireFlights(now)
		} else if response := o.receive(answer); response != nil {
			return response, nil
		} else if o.isOver {
			return o.verdict(nil)
		}
	}
}

// await waits for an answer, but only until something else is due.
func (o *operation) await(now time.Time) (transport.Answer, bool) {
	due := o.nextAt
	for _, f := range o.flights {
		if due.IsZero() || f.giveUpAt.Before(due) {
			due = f.giveUpAt
		}
	}
	// Closing the client answers all attempts in flight, so the usual case does not touch a channel that all callers share.
	var closed <-chan struct{}
	if len(o.flights) == 0 {
		closed = o.cluster.lifetime.Done()
	}
	o.timer.Reset(due.Sub(now))
	select {
	case answer := <-o.answers:
		return answer, true
	case <-o.timer.C:
	case <-o.ctx.Done():
	case <-closed:
	}
	return transport.Answer{}, false
}

// expireFlights gives up on the attempts whose time is over.
func (o *operation) expireFlights(now time.Time) {
	for index, f := range slices.Backward(o.flights) {
		if !now.Before(f.giveUpAt) && f.conn.Forget(f.ticket) {
			o.flights = slices.Delete(o.flights, index, index+1)
			o.cluster.abandonIfSilent(f.conn)
			o.noteUnanswered(f.conn.Welcome.Node, errNoAnswer)
			o.scheduleRetry(f.conn.Welcome.Node, retry{elsewhere: true})
		}
	}
}

// receive handles the end of an attempt. It returns the response if that ends the call with a success.
func (o *operation) receive(answer transport.Answer) wire.Response {
	index := slices.IndexFunc(o.flights, func(f flight) bool { return f.conn == answer.Conn })
	ended, node := o.flights[index], answer.Conn.Welcome.Node
	o.flights = slices.Delete(o.flights, index, index+1)
	if answer.Body == nil {
		o.noteUnanswered(node, ErrConnectionLost)
		o.scheduleRetry(node, retry{})
		return nil
	}
	response, err := wire.DecodeResponse(answer.Body)
	if err != nil {
		// Another attempt would probably get the same answer.
		o.noteUnanswered(node, err)
		o.isOver = true
		return nil
	}
	if wrapped, ok := response.(*wire.InSessionResponse); ok && o.call.Session != nil {
		*o.call.Session, response = slices.Clone(wrapped.Session), wrapped.Response
	}
	if failed, ok := response.(*wire.ErrorResponse); ok {
		o.handleRefusal(ended, failed.Error)
		return nil
	}
	if refusal := batchRefusal(response); refusal != nil && !(o.hasMetOtherRule && needsOtherRule(refusal)) {
		o.refusedBatch = response
		o.handleRefusal(ended, refusal)
		return nil
	}
	o.cluster.hedging.noteAnswer(time.Since(ended.ticket.SentAt))
	for _, overtaken := range o.flights {
		overtaken.conn.Forget(overtaken.ticket)
		o.cluster.abandonIfSilent(overtaken.conn)
	}
	o.call.Node, o.call.Body, o.call.InDoubt = node, answer.Body, o.isRetry()
	return response
}
