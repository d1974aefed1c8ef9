// Package kvorum is the client for Kvorum, a leaderless key-value cluster in the style of Dynamo.
//
// [Connect] returns a [Client], and [Client.Bucket] a [Bucket] with the operations on keys. Both are safe for concurrent use.
// The client keeps one pipelined connection per node, sends each request to an owner of its key, and follows the cluster's members.
//
// # Keys and values
//
// A key is a string of 1 to 4,096 arbitrary bytes. It holds a set of values, usually one. Concurrent writes leave several, called
// siblings. A read returns all of them and a [CausalContext]. A write with the option [Replacing] replaces exactly the values read.
//
// # Deadlines and retries
//
// A request ends at its context's deadline or after [Config.Timeout], whichever comes first. Until then the client retries it, and hedges
// it if a node is slow. All attempts of a write have the same [OperationID], so it takes effect once.
//
// # Errors
//
// Every error is an [*Error], except the io.EOF of a [Reader]. Test it with errors.Is against the Err values of this package, and against
// context.Canceled and context.DeadlineExceeded. A failed write was certainly not applied unless it matches [ErrOutcomeUnknown].
package kvorum

// Version is the release of this client.
const Version = "0.3.0"
