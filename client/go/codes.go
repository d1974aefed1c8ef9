package kvorum

import "fmt"

// A Code is the code of an error in the protocol. Use its constants with errors.Is.
//
// The client retries what can succeed later, so a caller sees such a code only after the retries have failed too.
type Code int

// The codes that an application can get. Nothing was applied, unless the error also matches [ErrOutcomeUnknown].
const (
	// ErrUnavailable says that too few owners could be reached.
	ErrUnavailable Code = 1
	// ErrAppliedBelowW says that the write was applied, but is durable on fewer nodes than requested.
	ErrAppliedBelowW Code = 2
	// ErrOutcomeUnknown matches every error after which a write may have been applied, whatever its own code.
	ErrOutcomeUnknown Code = 3
	// ErrOverloaded says that the nodes' queues or the token's limits are full.
	ErrOverloaded Code = 4
	// ErrBadContext says that a causal context is altered, or from another key or cluster.
	ErrBadContext Code = 5
	// ErrNoSuchBucket says that the bucket does not exist.
	ErrNoSuchBucket Code = 6
	// ErrBucketExists says that the bucket's name is taken.
	ErrBucketExists Code = 7
	// ErrInvalidArgument says that the client or a node has refused an argument or a setting.
	ErrInvalidArgument Code = 8
	// ErrTooLarge says that a value, a batch or an answer is over its limit.
	ErrTooLarge Code = 9
	// ErrTooManySiblings says that the key takes no more siblings: merge them.
	ErrTooManySiblings Code = 10
	// ErrDeadlineExceeded says that the deadline passed on a node. It matches context.DeadlineExceeded too.
	ErrDeadlineExceeded Code = 11
	// ErrDamaged says that stored or transferred bytes are corrupt.
	ErrDamaged Code = 14
	// ErrUncovered says that a listing would have gaps.
	ErrUncovered Code = 17
	// ErrDiskFull says that the owners have no room for writes. Deletes still work.
	ErrDiskFull Code = 18
	// ErrUnauthenticated says that the credentials are missing, wrong, expired or revoked.
	ErrUnauthenticated Code = 20
	// ErrForbidden says that the token does not allow the request.
	ErrForbidden Code = 21
	// ErrEarlierAttemptUnknown says that a retry failed with [Error.Refusal], but that an earlier attempt may have been applied.
	ErrEarlierAttemptUnknown Code = 23
	// ErrClockSkew says that the clocks of a lossy-lww bucket's owners differ too much.
	ErrClockSkew Code = 24
	// ErrSessionUnmet says that the session has seen versions that no reachable node holds.
	ErrSessionUnmet Code = 25
	// ErrLargeValue says that a value is over 1 MiB, so a get does not return its bytes. See [Bucket.Open].
	ErrLargeValue Code = 26
	// ErrReplaced says that a large value was replaced or deleted while it was read.
	ErrReplaced Code = 29
	// ErrOldNode says that a member runs a release that does not support the request.
	ErrOldNode Code = 30
	// ErrMemoryFull says that the coordinator has no memory for a new key.
	ErrMemoryFull Code = 32
	// ErrConditionFailed says that the key has [Error.Revision] instead of the expected one.
	ErrConditionFailed Code = 33
	// ErrNoSuchVersion says that the key has no version with this revision.
	ErrNoSuchVersion Code = 37
	// ErrTooManyVersions says that the key is at its limit of versions.
	ErrTooManyVersions Code = 38
	// ErrNeedsUpload says that the key's record has no room for an item of a batch.
	ErrNeedsUpload Code = 39
	// ErrLocked says that the version has a legal hold or a running retention.
	ErrLocked Code = 46
	// ErrQuotaExceeded says that the bucket is at its quota. Deletes still work.
	ErrQuotaExceeded Code = 47
)

var codeTexts = map[Code]string{
	1:  "too few nodes are available",
	2:  "the write is stored on too few nodes",
	3:  "the outcome is unknown",
	4:  "the cluster is overloaded, or the token is at its limit: try again later",
	5:  "the causal context is not valid for this key: read the key again",
	6:  "there is no such bucket",
	7:  "the bucket exists already",
	8:  "invalid argument",
	9:  "too large",
	10: "the key has too many siblings: read and merge them first",
	11: "the deadline passed on the node",
	12: "the nodes disagree about the layout: try again",
	13: "the data has moved to other nodes: try again",
	14: "the data is damaged",
	15: "not allowed",
	16: "the node speaks no protocol version of this client: update the older side",
	17: "some partitions have too few reachable owners: try again, or accept a partial listing",
	18: "the disks are full",
	19: "the node is stopping",
	20: "authentication failed",
	21: "the token does not allow this",
	22: "there is no such token",
	23: "a retry failed",
	24: "the nodes' clocks differ too much",
	25: "the versions that this session has seen are unreachable: try again, or start a new session",
	26: "the value is over 1 MiB: read it with Bucket.Open, or get it with WithLargeValues",
	27: "the upload has ended: store the value again",
	28: "parts of the value were lost during the upload: store it again",
	29: "the value was replaced or deleted while it was read: read the key again",
	30: "a member does not support this request: upgrade or start it",
	31: "the cluster cannot change its layout now: try again when all nodes are up and no rebalancing runs",
	32: "there is no memory for another key",
	33: "the condition failed",
	34: "the key had too many newer writes, or this machine's clock is slow",
	35: "the bucket is not empty",
	36: "a deleted bucket of this name, with another rule or N, is still being removed",
	37: "there is no such version",
	38: "the key is at its limit of versions: remove old ones first",
	39: "the key's versions fill its record: store this value with a single put",
	45: "the bucket's settings have changed since they were read",
	46: "the version is protected by Object Lock",
	47: "the write would exceed the bucket's quota: delete values, or have the operator raise it",
}

func (c Code) Error() string {
	if text, ok := codeTexts[c]; ok {
		return text
	}
	return fmt.Sprintf("error %d of a later version: update this client", int(c))
}
