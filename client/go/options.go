package kvorum

import (
	"maps"
	"math"
	"slices"
	"time"
	"unicode/utf8"

	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

// An Option changes one call. A call fails with [ErrInvalidArgument] if it is given an option that it would ignore.
type Option struct {
	name  string
	scope scope
	apply func(*settings) error
}

// A scope is a set of kinds of calls.
type scope uint32

const (
	forGet scope = 1 << iota
	forOpen
	forOpenValue
	forPut
	forDelete
	forApply
	forBatch
	forItem
	forMerge
	forUpdate
	forList
	forVersions
	forEditVersion
	forLease

	forReads  = forGet | forOpen | forMerge
	forWrites = forPut | forDelete | forApply | forBatch
	forValues = forPut | forItem | forMerge | forUpdate
	forAll    = ^forItem
)

// settings are the options of one call.
type settings struct {
	request wire.Options
	timeout time.Duration
	session *Session

	replaces    wire.Replaces
	ttl         wire.Optional[time.Duration]
	expiresAtMs wire.Optional[uint64]
	contentType wire.Optional[string]
	tags        []wire.Tag
	lock        wire.Lock

	bypassesGovernance bool

	allowsLarge bool
	start       int64
	end         wire.Optional[int64]

	after             wire.Optional[string]
	pageSize          uint32
	delimiter         string
	isQuorum, hasGaps bool
}

// newSettings applies all options even if one is wrong, because the error must say whether the call was a retry.
func newSettings(kind scope, options []Option) (settings, error) {
	plain := settings{request: wire.NewOptions(), replaces: wire.ReplacesLatest}
	if len(options) == 0 {
		return plain, nil
	}
	// Only this copy escapes to the heap.
	changed := plain
	var failure error
	for _, option := range options {
		switch {
		case option.apply == nil:
		case option.scope&kind == 0:
			failure = invalid("the option %s does not apply to this call", option.name)
		default:
			if err := option.apply(&changed); err != nil {
				failure = err
			}
		}
	}
	return changed, failure
}

func (s *settings) ttlMs() wire.Optional[uint64] {
	return wire.Optional[uint64]{Value: ttlMs(s.ttl.Value), IsSet: s.ttl.IsSet}
}

func (s *settings) about() (about wire.About) {
	if s.contentType.IsSet || len(s.tags) > 0 {
		about.Description = &wire.Description{ContentType: s.contentType, Tags: s.tags}
	}
	if s.lock != (wire.Lock{}) {
		about.Lock = new(s.lock)
	}
	return about
}

// set makes an option that cannot be wrong.
func set(name string, scope scope, change func(*settings)) Option {
	return Option{name, scope, func(s *settings) error {
		change(s)
		return nil
	}}
}

func refuse(name string, err error) Option {
	return Option{name, ^scope(0), func(*settings) error { return err }}
}

// WithTimeout replaces [Config.Timeout] for each request of this call. It must be from a millisecond to a minute.
func WithTimeout(timeout time.Duration) Option {
	if !isValidTimeout(timeout) {
		return refuse("WithTimeout", invalid("the timeout is %v, but must be from 1ms to 1m", timeout))
	}
	return set("WithTimeout", forAll, func(s *settings) { s.timeout = timeout })
}

// WithR sets the read quorum. The default is the bucket's. A consensus bucket ignores it, and always reads a majority.
func WithR(r int) Option {
	return set("WithR", forReads, func(s *settings) { s.request.R = wire.Some(quorum(r)) })
}

// WithW sets the write quorum, in durable copies. The default is the bucket's.
func WithW(w int) Option {
	return set("WithW", forWrites|forMerge, func(s *settings) { s.request.W = wire.Some(quorum(w)) })
}

// quorum keeps a number that is out of range so, for the node to refuse.
func quorum(count int) uint8 {
	if count < 0 {
		return math.MaxUint8
	}
	return uint8(min(count, math.MaxUint8))
}

// WithStrict counts only owners towards the quorum, and no fallbacks. A strict read also completes read repair before it returns.
func WithStrict() Option {
	return set("WithStrict", forReads|forWrites, func(s *settings) { s.request.Strict = true })
}

// WithSession makes a read or a write part of a session. A nil session changes nothing.
func WithSession(session *Session) Option {
	return set("WithSession", forReads|forWrites, func(s *settings) { s.session = session })
}

// WithOperation sets the id of a write's first attempt. By default the client draws one.
func WithOperation(id OperationID) Option { return withID("WithOperation", id, false) }

// WithRetry repeats a write that may have been applied, under the id from [Error.Operation]. It takes effect once, provided that the
// retry comes within a minute and within eight other writes to the key.
func WithRetry(id OperationID) Option { return withID("WithRetry", id, true) }

func withID(name string, id OperationID, isRetry bool) Option {
	return Option{name, forWrites | forEditVersion, func(s *settings) error {
		if s.request.Operation, s.request.Retry = id, s.request.Retry || isRetry; id == (OperationID{}) {
			return invalid("the operation id is zero: use that of an error, or one from NewOperationID")
		}
		return nil
	}}
}

// refusedRetry returns the options for the error of a call that takes no [WithRetry]. If it was given one, the doubt must stay.
func refusedRetry(options []Option) *wire.Options {
	return &wire.Options{Retry: slices.ContainsFunc(options, func(option Option) bool { return option.name == "WithRetry" })}
}

// Replacing makes a put or delete replace exactly the values that were read or written with this causal context, which may be none.
// Values written since then remain as siblings. In a consensus bucket, the write fails with [ErrConditionFailed] instead.
//
// Without this option or a condition, a write replaces the values that its coordinator holds.
func Replacing(seen CausalContext) Option {
	if len(seen) == 0 {
		return replacing("Replacing", forDelete, wire.ReplacesNone)
	}
	return replacing("Replacing", forDelete, &wire.ContextReplaces{Context: seen})
}

// AsSibling makes a put replace nothing, so that its value becomes a sibling of the existing ones.
// A consensus bucket has no siblings, so there it acts as [IfAbsent].
func AsSibling() Option { return replacing("AsSibling", 0, wire.ReplacesNone) }

// IfRevision makes a put or delete in a consensus bucket fail with [ErrConditionFailed] unless the key has this revision.
func IfRevision(revision uint64) Option {
	return replacing("IfRevision", forDelete, &wire.RevisionReplaces{Revision: revision})
}

// IfAbsent makes a put in a consensus bucket fail with [ErrConditionFailed] if the key has a value. It equals IfRevision(0).
func IfAbsent() Option { return replacing("IfAbsent", 0, &wire.RevisionReplaces{}) }

func replacing(name string, also scope, replaces wire.Replaces) Option {
	return Option{name, forPut | forItem | also, func(s *settings) error {
		if s.replaces != wire.ReplacesLatest {
			return invalid("give only one of Replacing, AsSibling, IfRevision and IfAbsent")
		}
		s.replaces = replaces
		return nil
	}}
}

// WithTTL makes a value expire this long after the write, by the cluster's clock. Zero means never, whatever the bucket's TTL.
// Any other time must be at least a millisecond. For a lease, it is how long the lease outlasts a holder that has died.
func WithTTL(ttl time.Duration) Option {
	return Option{"WithTTL", forValues | forLease, func(s *settings) error {
		s.ttl = wire.Some(ttl)
		return checkTTL(ttl)
	}}
}

// checkTTL refuses a tiny time, which is usually a number of seconds without its unit. The value would vanish at once.
func checkTTL(ttl time.Duration) error {
	switch {
	case ttl < 0:
		return invalid("the time to live is %v, but must not be negative", ttl)
	case ttl > 0 && ttl < time.Millisecond:
		return invalid("the time to live is %v, but must be 0 or at least 1ms: give it a unit, as in 60*time.Second", ttl)
	}
	return nil
}

func ttlMs(ttl time.Duration) uint64 { return uint64(ttl.Milliseconds()) }

// WithExpiry makes a value expire at this time. It takes precedence over [WithTTL].
func WithExpiry(at time.Time) Option {
	return set("WithExpiry", forValues, func(s *settings) { s.expiresAtMs = wire.Some(uint64(max(at.UnixMilli(), 1))) })
}

// WithContentType stores a media type, such as image/png, with the value. An empty one stores none.
func WithContentType(contentType string) Option {
	if !utf8.ValidString(contentType) {
		return refuse("WithContentType", invalid("the content type must be UTF-8"))
	}
	value := wire.Optional[string]{Value: contentType, IsSet: contentType != ""}
	return set("WithContentType", forValues, func(s *settings) { s.contentType = value })
}

// WithTags stores metadata with the value. With the content type, it may have 4,096 bytes of text without control characters.
func WithTags(tags map[string]string) Option {
	sorted := sortedTags(tags)
	for _, tag := range sorted {
		if !utf8.ValidString(tag.Name) || !utf8.ValidString(tag.Value) {
			return refuse("WithTags", invalid("the name and the value of the tag %q must be UTF-8", tag.Name))
		}
	}
	return set("WithTags", forValues, func(s *settings) { s.tags = sorted })
}

// sortedTags never returns nil, so that an empty map can replace the tags in an update.
func sortedTags(tags map[string]string) []wire.Tag {
	sorted := make([]wire.Tag, 0, len(tags))
	for _, name := range slices.Sorted(maps.Keys(tags)) {
		sorted = append(sorted, wire.Tag{Name: name, Value: tags[name]})
	}
	return sorted
}

// WithLargeValues makes a get return values over 1 MiB, without their bytes, instead of [ErrLargeValue]. See [Bucket.OpenValue].
func WithLargeValues() Option {
	return set("WithLargeValues", forGet, func(s *settings) { s.allowsLarge = true })
}

// WithRange limits a [Reader] to the bytes from start up to, but not including, end. Both are cut at the end of the value.
func WithRange(start, end int64) Option {
	if start < 0 || end < start {
		return refuse("WithRange", invalid("the range from %d to %d must not be negative or reversed", start, end))
	}
	return set("WithRange", forOpen|forOpenValue, func(s *settings) { s.start, s.end = start, wire.Some(end) })
}

// WithAfter starts a listing after this key, which need not exist. An empty key starts at the beginning.
func WithAfter(key string) Option {
	if len(key) > wire.KeyBytes {
		return refuse("WithAfter", checkKey(key))
	}
	return set("WithAfter", forList, func(s *settings) { s.after = wire.Optional[string]{Value: key, IsSet: key != ""} })
}

// WithPageSize sets how many keys a listing fetches at once, from 1 to the default of 1,000.
func WithPageSize(size int) Option {
	if err := checkCount(wire.LimitPage, size, wire.PageItems); err != nil {
		return refuse("WithPageSize", err)
	}
	return set("WithPageSize", forList, func(s *settings) { s.pageSize = uint32(size) })
}

// WithDelimiter groups the keys that contain the delimiter after the listing's prefix into common prefixes, as S3 does.
func WithDelimiter(delimiter string) Option {
	return set("WithDelimiter", forList, func(s *settings) { s.delimiter = delimiter })
}

// WithQuorum makes a listing ask a quorum of each partition's owners, so that it reflects all acknowledged writes and deletes.
func WithQuorum() Option {
	return set("WithQuorum", forList, func(s *settings) { s.isQuorum = true })
}

// WithPartial makes a listing leave out the partitions that are unreachable, instead of failing with [ErrUncovered].
func WithPartial() Option {
	return set("WithPartial", forList, func(s *settings) { s.hasGaps = true })
}
