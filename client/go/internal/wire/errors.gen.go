// Code generated from protocol/messages.json by internal/generate. DO NOT EDIT.

package wire

// Error is a choice of the protocol.
type Error interface {
	Tag() ErrorTag
	variant
}

// ErrorTag identifies a variant of Error, and stands for one without fields.
type ErrorTag uint16

// The tags of Error.
const (
	ErrorUnavailable           ErrorTag = 1
	ErrorAppliedBelowW         ErrorTag = 2
	ErrorOutcomeUnknown        ErrorTag = 3
	ErrorOverloaded            ErrorTag = 4
	ErrorBadContext            ErrorTag = 5
	ErrorNoSuchBucket          ErrorTag = 6
	ErrorBucketExists          ErrorTag = 7
	ErrorInvalidArgument       ErrorTag = 8
	ErrorTooLarge              ErrorTag = 9
	ErrorTooManySiblings       ErrorTag = 10
	ErrorDeadlineExceeded      ErrorTag = 11
	ErrorWrongLayout           ErrorTag = 12
	ErrorMoved                 ErrorTag = 13
	ErrorDamaged               ErrorTag = 14
	ErrorNotAllowed            ErrorTag = 15
	ErrorUnsupportedVersion    ErrorTag = 16
	ErrorUncovered             ErrorTag = 17
	ErrorDiskFull              ErrorTag = 18
	ErrorStopping              ErrorTag = 19
	ErrorUnauthenticated       ErrorTag = 20
	ErrorForbidden             ErrorTag = 21
	ErrorNoSuchToken           ErrorTag = 22
	ErrorEarlierAttemptUnknown ErrorTag = 23
	ErrorClockSkew             ErrorTag = 24
	ErrorSessionUnmet          ErrorTag = 25
	ErrorLargeValue            ErrorTag = 26
	ErrorNoSuchUpload          ErrorTag = 27
	ErrorPartsMissing          ErrorTag = 28
	ErrorReplaced              ErrorTag = 29
	ErrorOldNode               ErrorTag = 30
	ErrorChangeRefused         ErrorTag = 31
	ErrorMemoryFull            ErrorTag = 32
	ErrorConditionFailed       ErrorTag = 33
	ErrorStaleOperation        ErrorTag = 34
	ErrorBucketNotEmpty        ErrorTag = 35
	ErrorBucketBeingRemoved    ErrorTag = 36
	ErrorNoSuchVersion         ErrorTag = 37
	ErrorTooManyVersions       ErrorTag = 38
	ErrorNeedsUpload           ErrorTag = 39
	ErrorBucketChanged         ErrorTag = 45
	ErrorLocked                ErrorTag = 46
	ErrorQuotaExceeded         ErrorTag = 47
)

func (t ErrorTag) Tag() ErrorTag        { return t }
func (ErrorTag) fieldCount() int        { return 0 }
func (ErrorTag) encode(b []byte) []byte { return b }

func appendError(b []byte, m Error) []byte { return appendVariant(b, uint16(m.Tag()), m) }

func readError(r *reader) Error {
	tag, count := r.choice()
	return decodeError(r, tag, count)
}

func decodeError(r *reader, tag uint16, count int) Error {
	switch ErrorTag(tag) {
	case ErrorUnavailable:
		return readVariant(r, new(UnavailableError), count)
	case ErrorAppliedBelowW:
		return readVariant(r, new(AppliedBelowWError), count)
	case ErrorOutcomeUnknown:
		return readVariant(r, new(OutcomeUnknownError), count)
	case ErrorOverloaded:
		return readVariant(r, new(OverloadedError), count)
	case ErrorBadContext:
		return readVariant(r, new(BadContextError), count)
	case ErrorInvalidArgument:
		return readVariant(r, new(InvalidArgumentError), count)
	case ErrorTooLarge:
		return readVariant(r, new(TooLargeError), count)
	case ErrorUnsupportedVersion:
		return readVariant(r, new(UnsupportedVersionError), count)
	case ErrorUncovered:
		return readVariant(r, new(UncoveredError), count)
	case ErrorUnauthenticated:
		return readVariant(r, new(UnauthenticatedError), count)
	case ErrorForbidden:
		return readVariant(r, new(ForbiddenError), count)
	case ErrorEarlierAttemptUnknown:
		return readVariant(r, new(EarlierAttemptUnknownError), count)
	case ErrorClockSkew:
		return readVariant(r, new(ClockSkewError), count)
	case ErrorSessionUnmet:
		return readVariant(r, new(SessionUnmetError), count)
	case ErrorPartsMissing:
		return readVariant(r, new(PartsMissingError), count)
	case ErrorOldNode:
		return readVariant(r, new(OldNodeError), count)
	case ErrorChangeRefused:
		return readVariant(r, new(ChangeRefusedError), count)
	case ErrorConditionFailed:
		return readVariant(r, new(ConditionFailedError), count)
	case ErrorStaleOperation:
		return readVariant(r, new(StaleOperationError), count)
	case ErrorBucketBeingRemoved:
		return readVariant(r, new(BucketBeingRemovedError), count)
	case ErrorQuotaExceeded:
		return readVariant(r, new(QuotaExceededError), count)
	}
	r.skip(count)
	return ErrorTag(tag)
}

// UnavailableError is the variant Unavailable of Error.
type UnavailableError struct {
	Needed uint8
	Got    uint8
	Causes []OwnerFailure
}

func (m *UnavailableError) encode(b []byte) []byte {
	b = appendU8(b, m.Needed)
	b = appendU8(b, m.Got)
	b = appendList(b, m.Causes, appendOwnerFailure)
	return b
}

func (m *UnavailableError) decode(r *reader, count int) {
	r.require(count, 3)
	m.Needed = readU8(r)
	m.Got = readU8(r)
	m.Causes = readList(r, readOwnerFailure)
	r.skip(count - 3)
}

func (*UnavailableError) Tag() ErrorTag   { return ErrorUnavailable }
func (*UnavailableError) fieldCount() int { return 3 }

// AppliedBelowWError is the variant AppliedBelowW of Error.
type AppliedBelowWError struct {
	Needed    uint8
	Got       uint8
	Operation [16]byte
	Causes    []OwnerFailure
}

func (m *AppliedBelowWError) encode(b []byte) []byte {
	b = appendU8(b, m.Needed)
	b = appendU8(b, m.Got)
	b = appendBytes16(b, m.Operation)
	b = appendList(b, m.Causes, appendOwnerFailure)
	return b
}

func (m *AppliedBelowWError) decode(r *reader, count int) {
	r.require(count, 4)
	m.Needed = readU8(r)
	m.Got = readU8(r)
	m.Operation = readBytes16(r)
	m.Causes = readList(r, readOwnerFailure)
	r.skip(count - 4)
}

func (*AppliedBelowWError) Tag() ErrorTag   { return ErrorAppliedBelowW }
func (*AppliedBelowWError) fieldCount() int { return 4 }

// OutcomeUnknownError is the variant OutcomeUnknown of Error.
type OutcomeUnknownError struct {
	Operation [16]byte
}

func (m *OutcomeUnknownError) encode(b []byte) []byte {
	b = appendBytes16(b, m.Operation)
	return b
}

func (m *OutcomeUnknownError) decode(r *reader, count int) {
	r.require(count, 1)
	m.Operation = readBytes16(r)
	r.skip(count - 1)
}

func (*OutcomeUnknownError) Tag() ErrorTag   { return ErrorOutcomeUnknown }
func (*OutcomeUnknownError) fieldCount() int { return 1 }

// OverloadedError is the variant Overloaded of Error.
type OverloadedError struct {
	RetryAfterMs uint32
}

func (m *OverloadedError) encode(b []byte) []byte {
	b = appendU32(b, m.RetryAfterMs)
	return b
}

func (m *OverloadedError) decode(r *reader, count int) {
	r.require(count, 1)
	m.RetryAfterMs = readU32(r)
	r.skip(count - 1)
}

func (*OverloadedError) Tag() ErrorTag   { return ErrorOverloaded }
func (*OverloadedError) fieldCount() int { return 1 }

// BadContextError is the variant BadContext of Error.
type BadContextError struct {
	Reason ContextReason
}

func (m *BadContextError) encode(b []byte) []byte {
	b = appendContextReason(b, m.Reason)
	return b
}

func (m *BadContextError) decode(r *reader, count int) {
	r.require(count, 1)
	m.Reason = readContextReason(r)
	r.skip(count - 1)
}

func (*BadContextError) Tag() ErrorTag   { return ErrorBadContext }
func (*BadContextError) fieldCount() int { return 1 }

// InvalidArgumentError is the variant InvalidArgument of Error.
type InvalidArgumentError struct {
	Argument Argument
}

func (m *InvalidArgumentError) encode(b []byte) []byte {
	b = appendArgument(b, m.Argument)
	return b
}

func (m *InvalidArgumentError) decode(r *reader, count int) {
	r.require(count, 1)
	m.Argument = readArgument(r)
	r.skip(count - 1)
}

func (*InvalidArgumentError) Tag() ErrorTag   { return ErrorInvalidArgument }
func (*InvalidArgumentError) fieldCount() int { return 1 }

// TooLargeError is the variant TooLarge of Error.
type TooLargeError struct {
	What  Limit
	Size  uint64
	Limit uint64
}

func (m *TooLargeError) encode(b []byte) []byte {
	b = appendLimit(b, m.What)
	b = appendU64(b, m.Size)
	b = appendU64(b, m.Limit)
	return b
}

func (m *TooLargeError) decode(r *reader, count int) {
	r.require(count, 3)
	m.What = readLimit(r)
	m.Size = readU64(r)
	m.Limit = readU64(r)
	r.skip(count - 3)
}

func (*TooLargeError) Tag() ErrorTag   { return ErrorTooLarge }
func (*TooLargeError) fieldCount() int { return 3 }

// UnsupportedVersionError is the variant UnsupportedVersion of Error.
type UnsupportedVersionError struct {
	Min uint16
	Max uint16
}

func (m *UnsupportedVersionError) encode(b []byte) []byte {
	b = appendU16(b, m.Min)
	b = appendU16(b, m.Max)
	return b
}

func (m *UnsupportedVersionError) decode(r *reader, count int) {
	r.require(count, 2)
	m.Min = readU16(r)
	m.Max = readU16(r)
	r.skip(count - 2)
}

func (*UnsupportedVersionError) Tag() ErrorTag   { return ErrorUnsupportedVersion }
func (*UnsupportedVersionError) fieldCount() int { return 2 }

// UncoveredError is the variant Uncovered of Error.
type UncoveredError struct {
	Partitions uint32
}

func (m *UncoveredError) encode(b []byte) []byte {
	b = appendU32(b, m.Partitions)
	return b
}

func (m *UncoveredError) decode(r *reader, count int) {
	r.require(count, 1)
	m.Partitions = readU32(r)
	r.skip(count - 1)
}

func (*UncoveredError) Tag() ErrorTag   { return ErrorUncovered }
func (*UncoveredError) fieldCount() int { return 1 }

// UnauthenticatedError is the variant Unauthenticated of Error.
type UnauthenticatedError struct {
	Reason AccessRefusal
}

func (m *UnauthenticatedError) encode(b []byte) []byte {
	b = appendAccessRefusal(b, m.Reason)
	return b
}

func (m *UnauthenticatedError) decode(r *reader, count int) {
	r.require(count, 1)
	m.Reason = readAccessRefusal(r)
	r.skip(count - 1)
}

func (*UnauthenticatedError) Tag() ErrorTag   { return ErrorUnauthenticated }
func (*UnauthenticatedError) fieldCount() int { return 1 }

// ForbiddenError is the variant Forbidden of Error.
type ForbiddenError struct {
	Needed Needed
}

func (m *ForbiddenError) encode(b []byte) []byte {
	b = appendNeeded(b, m.Needed)
	return b
}

func (m *ForbiddenError) decode(r *reader, count int) {
	r.require(count, 1)
	m.Needed = readNeeded(r)
	r.skip(count - 1)
}

func (*ForbiddenError) Tag() ErrorTag   { return ErrorForbidden }
func (*ForbiddenError) fieldCount() int { return 1 }

// EarlierAttemptUnknownError is the variant EarlierAttemptUnknown of Error.
type EarlierAttemptUnknownError struct {
	Operation [16]byte
	Refusal   Error
}

func (m *EarlierAttemptUnknownError) encode(b []byte) []byte {
	b = appendBytes16(b, m.Operation)
	b = appendError(b, m.Refusal)
	return b
}

func (m *EarlierAttemptUnknownError) decode(r *reader, count int) {
	r.require(count, 2)
	m.Operation = readBytes16(r)
	m.Refusal = readError(r)
	r.skip(count - 2)
}

func (*EarlierAttemptUnknownError) Tag() ErrorTag   { return ErrorEarlierAttemptUnknown }
func (*EarlierAttemptUnknownError) fieldCount() int { return 2 }

// ClockSkewError is the variant ClockSkew of Error.
type ClockSkewError struct {
	SkewMs uint64
}

func (m *ClockSkewError) encode(b []byte) []byte {
	b = appendU64(b, m.SkewMs)
	return b
}

func (m *ClockSkewError) decode(r *reader, count int) {
	r.require(count, 1)
	m.SkewMs = readU64(r)
	r.skip(count - 1)
}

func (*ClockSkewError) Tag() ErrorTag   { return ErrorClockSkew }
func (*ClockSkewError) fieldCount() int { return 1 }

// SessionUnmetError is the variant SessionUnmet of Error.
type SessionUnmetError struct {
	Heard  uint8
	Of     uint8
	Causes []OwnerFailure
}

func (m *SessionUnmetError) encode(b []byte) []byte {
	b = appendU8(b, m.Heard)
	b = appendU8(b, m.Of)
	b = appendList(b, m.Causes, appendOwnerFailure)
	return b
}

func (m *SessionUnmetError) decode(r *reader, count int) {
	r.require(count, 3)
	m.Heard = readU8(r)
	m.Of = readU8(r)
	m.Causes = readList(r, readOwnerFailure)
	r.skip(count - 3)
}

func (*SessionUnmetError) Tag() ErrorTag   { return ErrorSessionUnmet }
func (*SessionUnmetError) fieldCount() int { return 3 }

// PartsMissingError is the variant PartsMissing of Error.
type PartsMissingError struct {
	Numbers []uint32
}

func (m *PartsMissingError) encode(b []byte) []byte {
	b = appendList(b, m.Numbers, appendU32)
	return b
}

func (m *PartsMissingError) decode(r *reader, count int) {
	r.require(count, 1)
	m.Numbers = readList(r, readU32)
	r.skip(count - 1)
}

func (*PartsMissingError) Tag() ErrorTag   { return ErrorPartsMissing }
func (*PartsMissingError) fieldCount() int { return 1 }

// OldNodeError is the variant OldNode of Error.
type OldNodeError struct {
	Node string
}

func (m *OldNodeError) encode(b []byte) []byte {
	b = appendText(b, m.Node)
	return b
}

func (m *OldNodeError) decode(r *reader, count int) {
	r.require(count, 1)
	m.Node = readText(r)
	r.skip(count - 1)
}

func (*OldNodeError) Tag() ErrorTag   { return ErrorOldNode }
func (*OldNodeError) fieldCount() int { return 1 }

// ChangeRefusedError is the variant ChangeRefused of Error.
type ChangeRefusedError struct {
	Reason ChangeRefusal
}

func (m *ChangeRefusedError) encode(b []byte) []byte {
	b = appendChangeRefusal(b, m.Reason)
	return b
}

func (m *ChangeRefusedError) decode(r *reader, count int) {
	r.require(count, 1)
	m.Reason = readChangeRefusal(r)
	r.skip(count - 1)
}

func (*ChangeRefusedError) Tag() ErrorTag   { return ErrorChangeRefused }
func (*ChangeRefusedError) fieldCount() int { return 1 }

// ConditionFailedError is the variant ConditionFailed of Error.
type ConditionFailedError struct {
	Revision uint64
}

func (m *ConditionFailedError) encode(b []byte) []byte {
	b = appendU64(b, m.Revision)
	return b
}

func (m *ConditionFailedError) decode(r *reader, count int) {
	r.require(count, 1)
	m.Revision = readU64(r)
	r.skip(count - 1)
}

func (*ConditionFailedError) Tag() ErrorTag   { return ErrorConditionFailed }
func (*ConditionFailedError) fieldCount() int { return 1 }

// StaleOperationError is the variant StaleOperation of Error.
type StaleOperationError struct {
	TimeUs uint64
}

func (m *StaleOperationError) encode(b []byte) []byte {
	b = appendU64(b, m.TimeUs)
	return b
}

func (m *StaleOperationError) decode(r *reader, count int) {
	r.require(count, 1)
	m.TimeUs = readU64(r)
	r.skip(count - 1)
}

func (*StaleOperationError) Tag() ErrorTag   { return ErrorStaleOperation }
func (*StaleOperationError) fieldCount() int { return 1 }

// BucketBeingRemovedError is the variant BucketBeingRemoved of Error.
type BucketBeingRemovedError struct {
	Rule MergeRule
	N    uint8
}

func (m *BucketBeingRemovedError) encode(b []byte) []byte {
	b = appendMergeRule(b, m.Rule)
	b = appendU8(b, m.N)
	return b
}

func (m *BucketBeingRemovedError) decode(r *reader, count int) {
	r.require(count, 2)
	m.Rule = readMergeRule(r)
	m.N = readU8(r)
	r.skip(count - 2)
}

func (*BucketBeingRemovedError) Tag() ErrorTag   { return ErrorBucketBeingRemoved }
func (*BucketBeingRemovedError) fieldCount() int { return 2 }

// QuotaExceededError is the variant QuotaExceeded of Error.
type QuotaExceededError struct {
	What  QuotaKind
	Limit uint64
}

func (m *QuotaExceededError) encode(b []byte) []byte {
	b = appendQuotaKind(b, m.What)
	b = appendU64(b, m.Limit)
	return b
}

func (m *QuotaExceededError) decode(r *reader, count int) {
	r.require(count, 2)
	m.What = readQuotaKind(r)
	m.Limit = readU64(r)
	r.skip(count - 2)
}

func (*QuotaExceededError) Tag() ErrorTag   { return ErrorQuotaExceeded }
func (*QuotaExceededError) fieldCount() int { return 2 }

// OwnerFailure is a struct of the protocol.
type OwnerFailure struct {
	Node  NodeID
	Cause OwnerCause
}

func (m *OwnerFailure) encode(b []byte) []byte {
	b = appendNodeID(b, m.Node)
	b = appendOwnerCause(b, m.Cause)
	return b
}

func (m *OwnerFailure) decode(r *reader, count int) {
	r.require(count, 2)
	m.Node = readNodeID(r)
	m.Cause = readOwnerCause(r)
	r.skip(count - 2)
}

func appendOwnerFailure(b []byte, m OwnerFailure) []byte { return m.encode(appendArray(b, 2)) }

func readOwnerFailure(r *reader) (m OwnerFailure) {
	m.decode(r, r.array())
	return m
}

// OwnerCause is a choice without fields.
type OwnerCause uint16

// The tags of OwnerCause.
const (
	OwnerCauseUnreachable  OwnerCause = 1
	OwnerCauseTimedOut     OwnerCause = 2
	OwnerCauseOverloaded   OwnerCause = 3
	OwnerCauseDamaged      OwnerCause = 4
	OwnerCauseRefilling    OwnerCause = 5
	OwnerCauseWrongLayout  OwnerCause = 6
	OwnerCauseStopping     OwnerCause = 7
	OwnerCauseDiskFull     OwnerCause = 8
	OwnerCauseNotAnOwner   OwnerCause = 9
	OwnerCauseOversized    OwnerCause = 10
	OwnerCauseClockSkew    OwnerCause = 11
	OwnerCauseDiskError    OwnerCause = 12
	OwnerCauseBucketClosed OwnerCause = 15
	OwnerCauseStalled      OwnerCause = 16
	OwnerCauseCatalogLost  OwnerCause = 17
	OwnerCauseUndelivered  OwnerCause = 18
)

func appendOwnerCause(b []byte, m OwnerCause) []byte { return appendU16(appendArray(b, 1), uint16(m)) }

func readOwnerCause(r *reader) OwnerCause {
	tag, count := r.choice()
	r.skip(count)
	return OwnerCause(tag)
}

// ContextReason is a choice without fields.
type ContextReason uint16

// The tags of ContextReason.
const (
	ContextReasonMalformed ContextReason = 1
	ContextReasonVersion   ContextReason = 2
	ContextReasonTag       ContextReason = 3
	ContextReasonKey       ContextReason = 4
)

func appendContextReason(b []byte, m ContextReason) []byte {
	return appendU16(appendArray(b, 1), uint16(m))
}

func readContextReason(r *reader) ContextReason {
	tag, count := r.choice()
	r.skip(count)
	return ContextReason(tag)
}

// Argument is a choice without fields.
type Argument uint16

// The tags of Argument.
const (
	ArgumentMalformed         Argument = 1
	ArgumentReadQuorum        Argument = 2
	ArgumentWriteQuorum       Argument = 3
	ArgumentDeadline          Argument = 4
	ArgumentClass             Argument = 5
	ArgumentFixedSetting      Argument = 6
	ArgumentNothingToDelete   Argument = 7
	ArgumentEmpty             Argument = 8
	ArgumentUnknownRequest    Argument = 9
	ArgumentExpired           Argument = 10
	ArgumentToken             Argument = 11
	ArgumentRights            Argument = 12
	ArgumentStrictWriteQuorum Argument = 13
	ArgumentTokenLimit        Argument = 14
	ArgumentRule              Argument = 15
	ArgumentFieldKind         Argument = 16
	ArgumentField             Argument = 17
	ArgumentAmount            Argument = 18
	ArgumentSession           Argument = 19
	ArgumentPart              Argument = 20
	ArgumentAbout             Argument = 21
	ArgumentCopies            Argument = 22
	ArgumentRevocationList    Argument = 23
	ArgumentCondition         Argument = 24
	ArgumentOperationTime     Argument = 25
	ArgumentMajority          Argument = 26
	ArgumentVersioning        Argument = 27
	ArgumentDefaultBucket     Argument = 28
	ArgumentTokenTime         Argument = 35
	ArgumentS3State           Argument = 36
	ArgumentInlineBytes       Argument = 37
	ArgumentNoObjectLock      Argument = 38
	ArgumentObjectLock        Argument = 39
	ArgumentRetention         Argument = 40
	ArgumentLockedExpiry      Argument = 41
	ArgumentUnfinishedUpgrade Argument = 42
)

func appendArgument(b []byte, m Argument) []byte { return appendU16(appendArray(b, 1), uint16(m)) }

func readArgument(r *reader) Argument {
	tag, count := r.choice()
	r.skip(count)
	return Argument(tag)
}

// Limit is a choice without fields.
type Limit uint16

// The tags of Limit.
const (
	LimitValue      Limit = 1
	LimitBatch      Limit = 2
	LimitPage       Limit = 3
	LimitAnswer     Limit = 4
	LimitBuckets    Limit = 5
	LimitTokens     Limit = 6
	LimitGrants     Limit = 7
	LimitRecord     Limit = 8
	LimitMergeable  Limit = 9
	LimitItems      Limit = 10
	LimitParts      Limit = 11
	LimitTokenBytes Limit = 15
)

func appendLimit(b []byte, m Limit) []byte { return appendU16(appendArray(b, 1), uint16(m)) }

func readLimit(r *reader) Limit {
	tag, count := r.choice()
	r.skip(count)
	return Limit(tag)
}

// AccessRefusal is a choice without fields.
type AccessRefusal uint16

// The tags of AccessRefusal.
const (
	AccessRefusalNothing AccessRefusal = 1
	AccessRefusalWrong   AccessRefusal = 2
	AccessRefusalExpired AccessRefusal = 3
	AccessRefusalRevoked AccessRefusal = 4
)

func appendAccessRefusal(b []byte, m AccessRefusal) []byte {
	return appendU16(appendArray(b, 1), uint16(m))
}

func readAccessRefusal(r *reader) AccessRefusal {
	tag, count := r.choice()
	r.skip(count)
	return AccessRefusal(tag)
}

// Needed is a choice of the protocol.
type Needed interface {
	Tag() NeededTag
	variant
}

// NeededTag identifies a variant of Needed, and stands for one without fields.
type NeededTag uint16

// The tags of Needed.
const (
	NeededRights   NeededTag = 1
	NeededOperator NeededTag = 2
)

func (t NeededTag) Tag() NeededTag       { return t }
func (NeededTag) fieldCount() int        { return 0 }
func (NeededTag) encode(b []byte) []byte { return b }

func appendNeeded(b []byte, m Needed) []byte { return appendVariant(b, uint16(m.Tag()), m) }

func readNeeded(r *reader) Needed {
	tag, count := r.choice()
	return decodeNeeded(r, tag, count)
}

func decodeNeeded(r *reader, tag uint16, count int) Needed {
	switch NeededTag(tag) {
	case NeededRights:
		return readVariant(r, new(RightsNeeded), count)
	}
	r.skip(count)
	return NeededTag(tag)
}

// RightsNeeded is the variant Rights of Needed.
type RightsNeeded struct {
	Bucket string
	Rights uint8
}

func (m *RightsNeeded) encode(b []byte) []byte {
	b = appendName(b, m.Bucket)
	b = appendU8(b, m.Rights)
	return b
}

func (m *RightsNeeded) decode(r *reader, count int) {
	r.require(count, 2)
	m.Bucket = readName(r)
	m.Rights = readU8(r)
	r.skip(count - 2)
}

func (*RightsNeeded) Tag() NeededTag  { return NeededRights }
func (*RightsNeeded) fieldCount() int { return 2 }

// ChangeRefusal is a choice of the protocol.
type ChangeRefusal interface {
	Tag() ChangeRefusalTag
	variant
}

// ChangeRefusalTag identifies a variant of ChangeRefusal, and stands for one without fields.
type ChangeRefusalTag uint16

// The tags of ChangeRefusal.
const (
	ChangeRefusalUnderWay        ChangeRefusalTag = 1
	ChangeRefusalOutdated        ChangeRefusalTag = 2
	ChangeRefusalNothingToCancel ChangeRefusalTag = 3
	ChangeRefusalNoMajority      ChangeRefusalTag = 4
	ChangeRefusalNoMember        ChangeRefusalTag = 5
	ChangeRefusalRunning         ChangeRefusalTag = 6
	ChangeRefusalBadLayout       ChangeRefusalTag = 7
	ChangeRefusalTooFewOwners    ChangeRefusalTag = 8
	ChangeRefusalLostOwner       ChangeRefusalTag = 9
	ChangeRefusalNobodyLeft      ChangeRefusalTag = 10
	ChangeRefusalNotEncrypted    ChangeRefusalTag = 11
)

func (t ChangeRefusalTag) Tag() ChangeRefusalTag { return t }
func (ChangeRefusalTag) fieldCount() int         { return 0 }
func (ChangeRefusalTag) encode(b []byte) []byte  { return b }

func appendChangeRefusal(b []byte, m ChangeRefusal) []byte {
	return appendVariant(b, uint16(m.Tag()), m)
}

func readChangeRefusal(r *reader) ChangeRefusal {
	tag, count := r.choice()
	return decodeChangeRefusal(r, tag, count)
}

func decodeChangeRefusal(r *reader, tag uint16, count int) ChangeRefusal {
	switch ChangeRefusalTag(tag) {
	case ChangeRefusalNoMajority:
		return readVariant(r, new(NoMajorityChangeRefusal), count)
	case ChangeRefusalNoMember:
		return readVariant(r, new(NoMemberChangeRefusal), count)
	case ChangeRefusalRunning:
		return readVariant(r, new(RunningChangeRefusal), count)
	case ChangeRefusalTooFewOwners:
		return readVariant(r, new(TooFewOwnersChangeRefusal), count)
	case ChangeRefusalLostOwner:
		return readVariant(r, new(LostOwnerChangeRefusal), count)
	case ChangeRefusalNotEncrypted:
		return readVariant(r, new(NotEncryptedChangeRefusal), count)
	}
	r.skip(count)
	return ChangeRefusalTag(tag)
}

// NoMajorityChangeRefusal is the variant NoMajority of ChangeRefusal.
type NoMajorityChangeRefusal struct {
	Needed uint32
	Got    uint32
}

func (m *NoMajorityChangeRefusal) encode(b []byte) []byte {
	b = appendU32(b, m.Needed)
	b = appendU32(b, m.Got)
	return b
}

func (m *NoMajorityChangeRefusal) decode(r *reader, count int) {
	r.require(count, 2)
	m.Needed = readU32(r)
	m.Got = readU32(r)
	r.skip(count - 2)
}

func (*NoMajorityChangeRefusal) Tag() ChangeRefusalTag { return ChangeRefusalNoMajority }
func (*NoMajorityChangeRefusal) fieldCount() int       { return 2 }

// NoMemberChangeRefusal is the variant NoMember of ChangeRefusal.
type NoMemberChangeRefusal struct {
	Node string
}

func (m *NoMemberChangeRefusal) encode(b []byte) []byte {
	b = appendText(b, m.Node)
	return b
}

func (m *NoMemberChangeRefusal) decode(r *reader, count int) {
	r.require(count, 1)
	m.Node = readText(r)
	r.skip(count - 1)
}

func (*NoMemberChangeRefusal) Tag() ChangeRefusalTag { return ChangeRefusalNoMember }
func (*NoMemberChangeRefusal) fieldCount() int       { return 1 }

// RunningChangeRefusal is the variant Running of ChangeRefusal.
type RunningChangeRefusal struct {
	Node string
}

func (m *RunningChangeRefusal) encode(b []byte) []byte {
	b = appendText(b, m.Node)
	return b
}

func (m *RunningChangeRefusal) decode(r *reader, count int) {
	r.require(count, 1)
	m.Node = readText(r)
	r.skip(count - 1)
}

func (*RunningChangeRefusal) Tag() ChangeRefusalTag { return ChangeRefusalRunning }
func (*RunningChangeRefusal) fieldCount() int       { return 1 }

// TooFewOwnersChangeRefusal is the variant TooFewOwners of ChangeRefusal.
type TooFewOwnersChangeRefusal struct {
	Bucket string
	Needed uint8
}

func (m *TooFewOwnersChangeRefusal) encode(b []byte) []byte {
	b = appendText(b, m.Bucket)
	b = appendU8(b, m.Needed)
	return b
}

func (m *TooFewOwnersChangeRefusal) decode(r *reader, count int) {
	r.require(count, 2)
	m.Bucket = readText(r)
	m.Needed = readU8(r)
	r.skip(count - 2)
}

func (*TooFewOwnersChangeRefusal) Tag() ChangeRefusalTag { return ChangeRefusalTooFewOwners }
func (*TooFewOwnersChangeRefusal) fieldCount() int       { return 2 }

// LostOwnerChangeRefusal is the variant LostOwner of ChangeRefusal.
type LostOwnerChangeRefusal struct {
	Node string
}

func (m *LostOwnerChangeRefusal) encode(b []byte) []byte {
	b = appendText(b, m.Node)
	return b
}

func (m *LostOwnerChangeRefusal) decode(r *reader, count int) {
	r.require(count, 1)
	m.Node = readText(r)
	r.skip(count - 1)
}

func (*LostOwnerChangeRefusal) Tag() ChangeRefusalTag { return ChangeRefusalLostOwner }
func (*LostOwnerChangeRefusal) fieldCount() int       { return 1 }

// NotEncryptedChangeRefusal is the variant NotEncrypted of ChangeRefusal.
type NotEncryptedChangeRefusal struct {
	Node string
}

func (m *NotEncryptedChangeRefusal) encode(b []byte) []byte {
	b = appendText(b, m.Node)
	return b
}

func (m *NotEncryptedChangeRefusal) decode(r *reader, count int) {
	r.require(count, 1)
	m.Node = readText(r)
	r.skip(count - 1)
}

func (*NotEncryptedChangeRefusal) Tag() ChangeRefusalTag { return ChangeRefusalNotEncrypted }
func (*NotEncryptedChangeRefusal) fieldCount() int       { return 1 }

// MergeRule is a choice without fields.
type MergeRule uint16

// The tags of MergeRule.
const (
	MergeRuleSiblings  MergeRule = 1
	MergeRuleCounter   MergeRule = 2
	MergeRuleSet       MergeRule = 3
	MergeRuleMap       MergeRule = 4
	MergeRuleLossyLww  MergeRule = 5
	MergeRuleRegister  MergeRule = 6
	MergeRuleConsensus MergeRule = 7
)

func appendMergeRule(b []byte, m MergeRule) []byte { return appendU16(appendArray(b, 1), uint16(m)) }

func readMergeRule(r *reader) MergeRule {
	tag, count := r.choice()
	r.skip(count)
	return MergeRule(tag)
}

// QuotaKind is a choice without fields.
type QuotaKind uint16

// The tags of QuotaKind.
const (
	QuotaKindBytes    QuotaKind = 1
	QuotaKindVersions QuotaKind = 2
)

func appendQuotaKind(b []byte, m QuotaKind) []byte { return appendU16(appendArray(b, 1), uint16(m)) }

func readQuotaKind(r *reader) QuotaKind {
	tag, count := r.choice()
	r.skip(count)
	return QuotaKind(tag)
}
