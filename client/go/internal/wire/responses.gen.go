// Code generated from protocol/messages.json by internal/generate. DO NOT EDIT.

package wire

// Response is a choice of the protocol.
type Response interface {
	Tag() ResponseTag
	variant
}

// ResponseTag identifies a variant of Response, and stands for one without fields.
type ResponseTag uint16

// The tags of Response.
const (
	ResponseError      ResponseTag = 1
	ResponseDone       ResponseTag = 2
	ResponsePut        ResponseTag = 10
	ResponseGet        ResponseTag = 11
	ResponseList       ResponseTag = 13
	ResponseBatchPut   ResponseTag = 14
	ResponseBatchGet   ResponseTag = 15
	ResponseUpdate     ResponseTag = 16
	ResponseMerged     ResponseTag = 17
	ResponseInSession  ResponseTag = 18
	ResponseTopology   ResponseTag = 20
	ResponseBuckets    ResponseTag = 30
	ResponsePlaced     ResponseTag = 51
	ResponsePiece      ResponseTag = 52
	ResponseSealed     ResponseTag = 53
	ResponseRange      ResponseTag = 57
	ResponseVersions   ResponseTag = 84
	ResponseDigests    ResponseTag = 87
	ResponseState      ResponseTag = 88
	ResponseBatchState ResponseTag = 89
	ResponseRecent     ResponseTag = 90
)

func (t ResponseTag) Tag() ResponseTag     { return t }
func (ResponseTag) fieldCount() int        { return 0 }
func (ResponseTag) encode(b []byte) []byte { return b }

func appendResponse(b []byte, m Response) []byte { return appendVariant(b, uint16(m.Tag()), m) }

func readResponse(r *reader) Response {
	tag, count := r.choice()
	return decodeResponse(r, tag, count)
}

func decodeResponse(r *reader, tag uint16, count int) Response {
	switch ResponseTag(tag) {
	case ResponseError:
		return readVariant(r, new(ErrorResponse), count)
	case ResponsePut:
		return readVariant(r, new(PutResponse), count)
	case ResponseGet:
		return readVariant(r, new(GetResponse), count)
	case ResponseList:
		return readVariant(r, new(ListResponse), count)
	case ResponseBatchPut:
		return readVariant(r, new(BatchPutResponse), count)
	case ResponseBatchGet:
		return readVariant(r, new(BatchGetResponse), count)
	case ResponseUpdate:
		return readVariant(r, new(UpdateResponse), count)
	case ResponseMerged:
		return readVariant(r, new(MergedResponse), count)
	case ResponseInSession:
		return readVariant(r, new(InSessionResponse), count)
	case ResponseTopology:
		return readVariant(r, new(TopologyResponse), count)
	case ResponseBuckets:
		return readVariant(r, new(BucketsResponse), count)
	case ResponsePlaced:
		return readVariant(r, new(PlacedResponse), count)
	case ResponsePiece:
		return readVariant(r, new(PieceResponse), count)
	case ResponseSealed:
		return readVariant(r, new(SealedResponse), count)
	case ResponseRange:
		return readVariant(r, new(RangeResponse), count)
	case ResponseVersions:
		return readVariant(r, new(VersionsResponse), count)
	case ResponseDigests:
		return readVariant(r, new(DigestsResponse), count)
	case ResponseState:
		return readVariant(r, new(StateResponse), count)
	case ResponseBatchState:
		return readVariant(r, new(BatchStateResponse), count)
	case ResponseRecent:
		return readVariant(r, new(RecentResponse), count)
	case ResponseDone:
	default:
		r.fail("Response has the unknown tag %d", tag)
	}
	r.skip(count)
	return ResponseTag(tag)
}

// ErrorResponse is the variant Error of Response.
type ErrorResponse struct {
	Error Error
}

func (m *ErrorResponse) encode(b []byte) []byte {
	b = appendError(b, m.Error)
	return b
}

func (m *ErrorResponse) decode(r *reader, count int) {
	r.require(count, 1)
	m.Error = readError(r)
	r.skip(count - 1)
}

func (*ErrorResponse) Tag() ResponseTag { return ResponseError }
func (*ErrorResponse) fieldCount() int  { return 1 }

// PutResponse is the variant Put of Response.
type PutResponse PutDone

func (m *PutResponse) encode(b []byte) []byte      { return (*PutDone)(m).encode(b) }
func (m *PutResponse) decode(r *reader, count int) { (*PutDone)(m).decode(r, count) }

func (*PutResponse) Tag() ResponseTag { return ResponsePut }
func (*PutResponse) fieldCount() int  { return 8 }

// GetResponse is the variant Get of Response.
type GetResponse GetDone

func (m *GetResponse) encode(b []byte) []byte      { return (*GetDone)(m).encode(b) }
func (m *GetResponse) decode(r *reader, count int) { (*GetDone)(m).decode(r, count) }

func (*GetResponse) Tag() ResponseTag { return ResponseGet }
func (*GetResponse) fieldCount() int  { return 6 }

// ListResponse is the variant List of Response.
type ListResponse struct {
	Items     []Item
	Next      Optional[string]
	Uncovered []uint32
	Prefixes  []string
}

func (m *ListResponse) encode(b []byte) []byte {
	b = appendList(b, m.Items, appendItem)
	b = appendOptional(b, m.Next, appendName)
	b = appendList(b, m.Uncovered, appendU32)
	b = appendList(b, m.Prefixes, appendName)
	return b
}

func (m *ListResponse) decode(r *reader, count int) {
	r.require(count, 3)
	m.Items = readList(r, readItem)
	m.Next = readOptional(r, readName)
	m.Uncovered = readList(r, readU32)
	if count > 3 {
		m.Prefixes = readList(r, readName)
	}
	r.skip(count - 4)
}

func (*ListResponse) Tag() ResponseTag { return ResponseList }
func (*ListResponse) fieldCount() int  { return 4 }

// BatchPutResponse is the variant BatchPut of Response.
type BatchPutResponse struct {
	Outcomes []PutOutcome
}

func (m *BatchPutResponse) encode(b []byte) []byte {
	b = appendList(b, m.Outcomes, appendPutOutcome)
	return b
}

func (m *BatchPutResponse) decode(r *reader, count int) {
	r.require(count, 1)
	m.Outcomes = readList(r, readPutOutcome)
	r.skip(count - 1)
}

func (*BatchPutResponse) Tag() ResponseTag { return ResponseBatchPut }
func (*BatchPutResponse) fieldCount() int  { return 1 }

// BatchGetResponse is the variant BatchGet of Response.
type BatchGetResponse struct {
	Outcomes []GetOutcome
}

func (m *BatchGetResponse) encode(b []byte) []byte {
	b = appendList(b, m.Outcomes, appendGetOutcome)
	return b
}

func (m *BatchGetResponse) decode(r *reader, count int) {
	r.require(count, 1)
	m.Outcomes = readList(r, readGetOutcome)
	r.skip(count - 1)
}

func (*BatchGetResponse) Tag() ResponseTag { return ResponseBatchGet }
func (*BatchGetResponse) fieldCount() int  { return 1 }

// UpdateResponse is the variant Update of Response.
type UpdateResponse struct {
	Dot            Dot
	AckedOwners    uint8
	AckedFallbacks uint8
	Needed         uint8
	RetryChecked   bool
	Value          Joined
}

func (m *UpdateResponse) encode(b []byte) []byte {
	b = appendDot(b, m.Dot)
	b = appendU8(b, m.AckedOwners)
	b = appendU8(b, m.AckedFallbacks)
	b = appendU8(b, m.Needed)
	b = appendBool(b, m.RetryChecked)
	b = appendNilable(b, m.Value, m.Value != nil, appendJoined)
	return b
}

func (m *UpdateResponse) decode(r *reader, count int) {
	r.require(count, 4)
	m.Dot = readDot(r)
	m.AckedOwners = readU8(r)
	m.AckedFallbacks = readU8(r)
	m.Needed = readU8(r)
	if m.RetryChecked = true; count > 4 {
		m.RetryChecked = readBool(r)
	}
	if count > 5 {
		m.Value = readNilable(r, readJoined)
	}
	r.skip(count - 6)
}

func (*UpdateResponse) Tag() ResponseTag { return ResponseUpdate }
func (*UpdateResponse) fieldCount() int  { return 6 }

// MergedResponse is the variant Merged of Response.
type MergedResponse MergedDone

func (m *MergedResponse) encode(b []byte) []byte      { return (*MergedDone)(m).encode(b) }
func (m *MergedResponse) decode(r *reader, count int) { (*MergedDone)(m).decode(r, count) }

func (*MergedResponse) Tag() ResponseTag { return ResponseMerged }
func (*MergedResponse) fieldCount() int  { return 7 }

// InSessionResponse is the variant InSession of Response.
type InSessionResponse struct {
	Session  []byte
	Response Response
}

func (m *InSessionResponse) encode(b []byte) []byte {
	b = appendBytes(b, m.Session)
	b = appendResponse(b, m.Response)
	return b
}

func (m *InSessionResponse) decode(r *reader, count int) {
	r.require(count, 2)
	m.Session = readBytes(r)
	m.Response = readResponse(r)
	r.skip(count - 2)
}

func (*InSessionResponse) Tag() ResponseTag { return ResponseInSession }
func (*InSessionResponse) fieldCount() int  { return 2 }

// TopologyResponse is the variant Topology of Response.
type TopologyResponse struct {
	ClusterName string
	Node        NodeID
	Nodes       []Node
	LayoutName  LayoutLabel
	Layout      []byte
	Partitions  uint32
	TimeMs      uint64
}

func (m *TopologyResponse) encode(b []byte) []byte {
	b = appendText(b, m.ClusterName)
	b = appendNodeID(b, m.Node)
	b = appendList(b, m.Nodes, appendNode)
	b = appendLayoutLabel(b, m.LayoutName)
	b = appendBytes(b, m.Layout)
	b = appendU32(b, m.Partitions)
	b = appendU64(b, m.TimeMs)
	return b
}

func (m *TopologyResponse) decode(r *reader, count int) {
	r.require(count, 6)
	m.ClusterName = readText(r)
	m.Node = readNodeID(r)
	m.Nodes = readList(r, readNode)
	m.LayoutName = readLayoutLabel(r)
	m.Layout = readBytes(r)
	m.Partitions = readU32(r)
	if count > 6 {
		m.TimeMs = readU64(r)
	}
	r.skip(count - 7)
}

func (*TopologyResponse) Tag() ResponseTag { return ResponseTopology }
func (*TopologyResponse) fieldCount() int  { return 7 }

// BucketsResponse is the variant Buckets of Response.
type BucketsResponse struct {
	Buckets []Bucket
}

func (m *BucketsResponse) encode(b []byte) []byte {
	b = appendList(b, m.Buckets, appendBucket)
	return b
}

func (m *BucketsResponse) decode(r *reader, count int) {
	r.require(count, 1)
	m.Buckets = readList(r, readBucket)
	r.skip(count - 1)
}

func (*BucketsResponse) Tag() ResponseTag { return ResponseBuckets }
func (*BucketsResponse) fieldCount() int  { return 1 }

// PlacedResponse is the variant Placed of Response.
type PlacedResponse struct {
	Place PartPlace
}

func (m *PlacedResponse) encode(b []byte) []byte {
	b = appendPartPlace(b, m.Place)
	return b
}

func (m *PlacedResponse) decode(r *reader, count int) {
	r.require(count, 1)
	m.Place = readPartPlace(r)
	r.skip(count - 1)
}

func (*PlacedResponse) Tag() ResponseTag { return ResponsePlaced }
func (*PlacedResponse) fieldCount() int  { return 1 }

// PieceResponse is the variant Piece of Response.
type PieceResponse struct {
	Hash [16]byte
}

func (m *PieceResponse) encode(b []byte) []byte {
	b = appendBytes16(b, m.Hash)
	return b
}

func (m *PieceResponse) decode(r *reader, count int) {
	r.require(count, 1)
	m.Hash = readBytes16(r)
	r.skip(count - 1)
}

func (*PieceResponse) Tag() ResponseTag { return ResponsePiece }
func (*PieceResponse) fieldCount() int  { return 1 }

// SealedResponse is the variant Sealed of Response.
type SealedResponse struct {
	Part Part
}

func (m *SealedResponse) encode(b []byte) []byte {
	b = appendPart(b, m.Part)
	return b
}

func (m *SealedResponse) decode(r *reader, count int) {
	r.require(count, 1)
	m.Part = readPart(r)
	r.skip(count - 1)
}

func (*SealedResponse) Tag() ResponseTag { return ResponseSealed }
func (*SealedResponse) fieldCount() int  { return 1 }

// RangeResponse is the variant Range of Response.
type RangeResponse struct {
	Bytes []byte
}

func (m *RangeResponse) encode(b []byte) []byte {
	b = appendBytes(b, m.Bytes)
	return b
}

func (m *RangeResponse) decode(r *reader, count int) {
	r.require(count, 1)
	m.Bytes = readBytes(r)
	r.skip(count - 1)
}

func (*RangeResponse) Tag() ResponseTag { return ResponseRange }
func (*RangeResponse) fieldCount() int  { return 1 }

// VersionsResponse is the variant Versions of Response.
type VersionsResponse struct {
	Key      string
	Versions []KeyVersion
}

func (m *VersionsResponse) encode(b []byte) []byte {
	b = appendName(b, m.Key)
	b = appendList(b, m.Versions, appendKeyVersion)
	return b
}

func (m *VersionsResponse) decode(r *reader, count int) {
	r.require(count, 2)
	m.Key = readName(r)
	m.Versions = readList(r, readKeyVersion)
	r.skip(count - 2)
}

func (*VersionsResponse) Tag() ResponseTag { return ResponseVersions }
func (*VersionsResponse) fieldCount() int  { return 2 }

// DigestsResponse is the variant Digests of Response.
type DigestsResponse struct {
	Items     []KeyDigest
	Next      Optional[string]
	Uncovered []uint32
}

func (m *DigestsResponse) encode(b []byte) []byte {
	b = appendList(b, m.Items, appendKeyDigest)
	b = appendOptional(b, m.Next, appendName)
	b = appendList(b, m.Uncovered, appendU32)
	return b
}

func (m *DigestsResponse) decode(r *reader, count int) {
	r.require(count, 2)
	m.Items = readList(r, readKeyDigest)
	m.Next = readOptional(r, readName)
	if count > 2 {
		m.Uncovered = readList(r, readU32)
	}
	r.skip(count - 3)
}

func (*DigestsResponse) Tag() ResponseTag { return ResponseDigests }
func (*DigestsResponse) fieldCount() int  { return 3 }

// StateResponse is the variant State of Response.
type StateResponse KeyState

func (m *StateResponse) encode(b []byte) []byte      { return (*KeyState)(m).encode(b) }
func (m *StateResponse) decode(r *reader, count int) { (*KeyState)(m).decode(r, count) }

func (*StateResponse) Tag() ResponseTag { return ResponseState }
func (*StateResponse) fieldCount() int  { return 5 }

// BatchStateResponse is the variant BatchState of Response.
type BatchStateResponse struct {
	Outcomes []StateOutcome
}

func (m *BatchStateResponse) encode(b []byte) []byte {
	b = appendList(b, m.Outcomes, appendStateOutcome)
	return b
}

func (m *BatchStateResponse) decode(r *reader, count int) {
	r.require(count, 1)
	m.Outcomes = readList(r, readStateOutcome)
	r.skip(count - 1)
}

func (*BatchStateResponse) Tag() ResponseTag { return ResponseBatchState }
func (*BatchStateResponse) fieldCount() int  { return 1 }

// RecentResponse is the variant Recent of Response.
type RecentResponse struct {
	Keys     []string
	Position Position
	IsGap    bool
	HasMore  bool
}

func (m *RecentResponse) encode(b []byte) []byte {
	b = appendList(b, m.Keys, appendName)
	b = appendPosition(b, m.Position)
	b = appendBool(b, m.IsGap)
	b = appendBool(b, m.HasMore)
	return b
}

func (m *RecentResponse) decode(r *reader, count int) {
	r.require(count, 4)
	m.Keys = readList(r, readName)
	m.Position = readPosition(r)
	m.IsGap = readBool(r)
	m.HasMore = readBool(r)
	r.skip(count - 4)
}

func (*RecentResponse) Tag() ResponseTag { return ResponseRecent }
func (*RecentResponse) fieldCount() int  { return 4 }

// PutDone is a struct of the protocol.
type PutDone struct {
	Context        []byte
	Dot            Dot
	Replaced       []Dot
	AckedOwners    uint8
	AckedFallbacks uint8
	Needed         uint8
	RetryChecked   bool
	Versioning     Optional[Versioning]
}

func (m *PutDone) encode(b []byte) []byte {
	b = appendNilable(b, m.Context, m.Context != nil, appendBytes)
	b = appendDot(b, m.Dot)
	b = appendList(b, m.Replaced, appendDot)
	b = appendU8(b, m.AckedOwners)
	b = appendU8(b, m.AckedFallbacks)
	b = appendU8(b, m.Needed)
	b = appendBool(b, m.RetryChecked)
	b = appendOptional(b, m.Versioning, appendVersioning)
	return b
}

func (m *PutDone) decode(r *reader, count int) {
	r.require(count, 6)
	m.Context = readNilable(r, readBytes)
	m.Dot = readDot(r)
	m.Replaced = readList(r, readDot)
	m.AckedOwners = readU8(r)
	m.AckedFallbacks = readU8(r)
	m.Needed = readU8(r)
	if m.RetryChecked = true; count > 6 {
		m.RetryChecked = readBool(r)
	}
	if count > 7 {
		m.Versioning = readOptional(r, readVersioning)
	}
	r.skip(count - 8)
}

// Dot is a struct of the protocol.
type Dot struct {
	Actor   uint64
	Counter uint64
}

func (m *Dot) encode(b []byte) []byte {
	b = appendU64(b, m.Actor)
	b = appendU64(b, m.Counter)
	return b
}

func (m *Dot) decode(r *reader, count int) {
	r.require(count, 2)
	m.Actor = readU64(r)
	m.Counter = readU64(r)
	r.skip(count - 2)
}

func appendDot(b []byte, m Dot) []byte { return m.encode(appendArray(b, 2)) }

func readDot(r *reader) (m Dot) {
	m.decode(r, r.array())
	return m
}

// GetDone is a struct of the protocol.
type GetDone struct {
	Values    []Value
	Context   []byte
	Complete  bool
	Owners    uint8
	Fallbacks uint8
	Needed    uint8
}

func (m *GetDone) encode(b []byte) []byte {
	b = appendList(b, m.Values, appendValue)
	b = appendNilable(b, m.Context, m.Context != nil, appendBytes)
	b = appendBool(b, m.Complete)
	b = appendU8(b, m.Owners)
	b = appendU8(b, m.Fallbacks)
	b = appendU8(b, m.Needed)
	return b
}

func (m *GetDone) decode(r *reader, count int) {
	r.require(count, 6)
	m.Values = readList(r, readValue)
	m.Context = readNilable(r, readBytes)
	m.Complete = readBool(r)
	m.Owners = readU8(r)
	m.Fallbacks = readU8(r)
	m.Needed = readU8(r)
	r.skip(count - 6)
}

// Value is a struct of the protocol.
type Value struct {
	Dot         Dot
	Value       []byte
	ExpiresAtMs Optional[uint64]
	Large       *Manifest
	About       About
	LeftOut     Optional[uint64]
}

func (m *Value) encode(b []byte) []byte {
	b = appendDot(b, m.Dot)
	b = appendBytes(b, m.Value)
	b = appendOptional(b, m.ExpiresAtMs, appendU64)
	b = appendPointer(b, m.Large, appendManifest)
	b = appendAbout(b, m.About)
	b = appendOptional(b, m.LeftOut, appendU64)
	return b
}

func (m *Value) decode(r *reader, count int) {
	r.require(count, 2)
	m.Dot = readDot(r)
	m.Value = readBytes(r)
	if count > 2 {
		m.ExpiresAtMs = readOptional(r, readU64)
	}
	if count > 3 {
		m.Large = readPointer(r, readManifest)
	}
	if count > 4 {
		m.About = readAbout(r)
	}
	if count > 5 {
		m.LeftOut = readOptional(r, readU64)
	}
	r.skip(count - 6)
}

func appendValue(b []byte, m Value) []byte { return m.encode(appendArray(b, 6)) }

func readValue(r *reader) (m Value) {
	m.decode(r, r.array())
	return m
}

// Manifest is a struct of the protocol.
type Manifest struct {
	Parts []Part
}

func (m *Manifest) encode(b []byte) []byte {
	b = appendList(b, m.Parts, appendPart)
	return b
}

func (m *Manifest) decode(r *reader, count int) {
	r.require(count, 1)
	m.Parts = readList(r, readPart)
	r.skip(count - 1)
}

func appendManifest(b []byte, m Manifest) []byte { return m.encode(appendArray(b, 1)) }

func readManifest(r *reader) (m Manifest) {
	m.decode(r, r.array())
	return m
}

// Item is a struct of the protocol.
type Item struct {
	Key        string
	Siblings   uint32
	ValueBytes uint64
}

func (m *Item) encode(b []byte) []byte {
	b = appendName(b, m.Key)
	b = appendU32(b, m.Siblings)
	b = appendU64(b, m.ValueBytes)
	return b
}

func (m *Item) decode(r *reader, count int) {
	r.require(count, 3)
	m.Key = readName(r)
	m.Siblings = readU32(r)
	m.ValueBytes = readU64(r)
	r.skip(count - 3)
}

func appendItem(b []byte, m Item) []byte { return m.encode(appendArray(b, 3)) }

func readItem(r *reader) (m Item) {
	m.decode(r, r.array())
	return m
}

// PutOutcome is a choice of the protocol.
type PutOutcome interface {
	Tag() PutOutcomeTag
	variant
}

// PutOutcomeTag identifies a variant of PutOutcome, and stands for one without fields.
type PutOutcomeTag uint16

// The tags of PutOutcome.
const (
	PutOutcomeDone   PutOutcomeTag = 1
	PutOutcomeFailed PutOutcomeTag = 2
)

func (t PutOutcomeTag) Tag() PutOutcomeTag   { return t }
func (PutOutcomeTag) fieldCount() int        { return 0 }
func (PutOutcomeTag) encode(b []byte) []byte { return b }

func appendPutOutcome(b []byte, m PutOutcome) []byte { return appendVariant(b, uint16(m.Tag()), m) }

func readPutOutcome(r *reader) PutOutcome {
	tag, count := r.choice()
	return decodePutOutcome(r, tag, count)
}

func decodePutOutcome(r *reader, tag uint16, count int) PutOutcome {
	switch PutOutcomeTag(tag) {
	case PutOutcomeDone:
		return readVariant(r, new(DonePutOutcome), count)
	case PutOutcomeFailed:
		return readVariant(r, new(FailedPutOutcome), count)
	default:
		r.fail("PutOutcome has the unknown tag %d", tag)
	}
	r.skip(count)
	return PutOutcomeTag(tag)
}

// DonePutOutcome is the variant Done of PutOutcome.
type DonePutOutcome PutDone

func (m *DonePutOutcome) encode(b []byte) []byte      { return (*PutDone)(m).encode(b) }
func (m *DonePutOutcome) decode(r *reader, count int) { (*PutDone)(m).decode(r, count) }

func (*DonePutOutcome) Tag() PutOutcomeTag { return PutOutcomeDone }
func (*DonePutOutcome) fieldCount() int    { return 8 }

// FailedPutOutcome is the variant Failed of PutOutcome.
type FailedPutOutcome struct {
	Error Error
}

func (m *FailedPutOutcome) encode(b []byte) []byte {
	b = appendError(b, m.Error)
	return b
}

func (m *FailedPutOutcome) decode(r *reader, count int) {
	r.require(count, 1)
	m.Error = readError(r)
	r.skip(count - 1)
}

func (*FailedPutOutcome) Tag() PutOutcomeTag { return PutOutcomeFailed }
func (*FailedPutOutcome) fieldCount() int    { return 1 }

// GetOutcome is a choice of the protocol.
type GetOutcome interface {
	Tag() GetOutcomeTag
	variant
}

// GetOutcomeTag identifies a variant of GetOutcome, and stands for one without fields.
type GetOutcomeTag uint16

// The tags of GetOutcome.
const (
	GetOutcomeDone   GetOutcomeTag = 1
	GetOutcomeFailed GetOutcomeTag = 2
	GetOutcomeMerged GetOutcomeTag = 3
)

func (t GetOutcomeTag) Tag() GetOutcomeTag   { return t }
func (GetOutcomeTag) fieldCount() int        { return 0 }
func (GetOutcomeTag) encode(b []byte) []byte { return b }

func appendGetOutcome(b []byte, m GetOutcome) []byte { return appendVariant(b, uint16(m.Tag()), m) }

func readGetOutcome(r *reader) GetOutcome {
	tag, count := r.choice()
	return decodeGetOutcome(r, tag, count)
}

func decodeGetOutcome(r *reader, tag uint16, count int) GetOutcome {
	switch GetOutcomeTag(tag) {
	case GetOutcomeDone:
		return readVariant(r, new(DoneGetOutcome), count)
	case GetOutcomeFailed:
		return readVariant(r, new(FailedGetOutcome), count)
	case GetOutcomeMerged:
		return readVariant(r, new(MergedGetOutcome), count)
	default:
		r.fail("GetOutcome has the unknown tag %d", tag)
	}
	r.skip(count)
	return GetOutcomeTag(tag)
}

// DoneGetOutcome is the variant Done of GetOutcome.
type DoneGetOutcome GetDone

func (m *DoneGetOutcome) encode(b []byte) []byte      { return (*GetDone)(m).encode(b) }
func (m *DoneGetOutcome) decode(r *reader, count int) { (*GetDone)(m).decode(r, count) }

func (*DoneGetOutcome) Tag() GetOutcomeTag { return GetOutcomeDone }
func (*DoneGetOutcome) fieldCount() int    { return 6 }

// FailedGetOutcome is the variant Failed of GetOutcome.
type FailedGetOutcome struct {
	Error Error
}

func (m *FailedGetOutcome) encode(b []byte) []byte {
	b = appendError(b, m.Error)
	return b
}

func (m *FailedGetOutcome) decode(r *reader, count int) {
	r.require(count, 1)
	m.Error = readError(r)
	r.skip(count - 1)
}

func (*FailedGetOutcome) Tag() GetOutcomeTag { return GetOutcomeFailed }
func (*FailedGetOutcome) fieldCount() int    { return 1 }

// MergedGetOutcome is the variant Merged of GetOutcome.
type MergedGetOutcome MergedDone

func (m *MergedGetOutcome) encode(b []byte) []byte      { return (*MergedDone)(m).encode(b) }
func (m *MergedGetOutcome) decode(r *reader, count int) { (*MergedDone)(m).decode(r, count) }

func (*MergedGetOutcome) Tag() GetOutcomeTag { return GetOutcomeMerged }
func (*MergedGetOutcome) fieldCount() int    { return 7 }

// MergedDone is a struct of the protocol.
type MergedDone struct {
	Value     Joined
	Context   []byte
	Complete  bool
	Owners    uint8
	Fallbacks uint8
	Needed    uint8
	WrittenMs Optional[uint64]
}

func (m *MergedDone) encode(b []byte) []byte {
	b = appendNilable(b, m.Value, m.Value != nil, appendJoined)
	b = appendNilable(b, m.Context, m.Context != nil, appendBytes)
	b = appendBool(b, m.Complete)
	b = appendU8(b, m.Owners)
	b = appendU8(b, m.Fallbacks)
	b = appendU8(b, m.Needed)
	b = appendOptional(b, m.WrittenMs, appendU64)
	return b
}

func (m *MergedDone) decode(r *reader, count int) {
	r.require(count, 6)
	m.Value = readNilable(r, readJoined)
	m.Context = readNilable(r, readBytes)
	m.Complete = readBool(r)
	m.Owners = readU8(r)
	m.Fallbacks = readU8(r)
	m.Needed = readU8(r)
	if count > 6 {
		m.WrittenMs = readOptional(r, readU64)
	}
	r.skip(count - 7)
}

// Joined is a choice of the protocol.
type Joined interface {
	Tag() JoinedTag
	variant
}

// JoinedTag identifies a variant of Joined, and stands for one without fields.
type JoinedTag uint16

// The tags of Joined.
const (
	JoinedCounter  JoinedTag = 2
	JoinedSet      JoinedTag = 3
	JoinedMap      JoinedTag = 4
	JoinedRegister JoinedTag = 6
)

func (t JoinedTag) Tag() JoinedTag       { return t }
func (JoinedTag) fieldCount() int        { return 0 }
func (JoinedTag) encode(b []byte) []byte { return b }

func appendJoined(b []byte, m Joined) []byte { return appendVariant(b, uint16(m.Tag()), m) }

func readJoined(r *reader) Joined {
	tag, count := r.choice()
	return decodeJoined(r, tag, count)
}

func decodeJoined(r *reader, tag uint16, count int) Joined {
	switch JoinedTag(tag) {
	case JoinedCounter:
		return readVariant(r, new(CounterJoined), count)
	case JoinedSet:
		return readVariant(r, new(SetJoined), count)
	case JoinedMap:
		return readVariant(r, new(MapJoined), count)
	case JoinedRegister:
		return readVariant(r, new(RegisterJoined), count)
	}
	r.skip(count)
	return JoinedTag(tag)
}

// CounterJoined is the variant Counter of Joined.
type CounterJoined struct {
	Negative  bool
	Magnitude uint64
}

func (m *CounterJoined) encode(b []byte) []byte {
	b = appendBool(b, m.Negative)
	b = appendU64(b, m.Magnitude)
	return b
}

func (m *CounterJoined) decode(r *reader, count int) {
	r.require(count, 2)
	m.Negative = readBool(r)
	m.Magnitude = readU64(r)
	r.skip(count - 2)
}

func (*CounterJoined) Tag() JoinedTag  { return JoinedCounter }
func (*CounterJoined) fieldCount() int { return 2 }

// SetJoined is the variant Set of Joined.
type SetJoined struct {
	Elements [][]byte
}

func (m *SetJoined) encode(b []byte) []byte {
	b = appendList(b, m.Elements, appendBytes)
	return b
}

func (m *SetJoined) decode(r *reader, count int) {
	r.require(count, 1)
	m.Elements = readList(r, readBytes)
	r.skip(count - 1)
}

func (*SetJoined) Tag() JoinedTag  { return JoinedSet }
func (*SetJoined) fieldCount() int { return 1 }

// MapJoined is the variant Map of Joined.
type MapJoined struct {
	Fields []JoinedField
}

func (m *MapJoined) encode(b []byte) []byte {
	b = appendList(b, m.Fields, appendJoinedField)
	return b
}

func (m *MapJoined) decode(r *reader, count int) {
	r.require(count, 1)
	m.Fields = readList(r, readJoinedField)
	r.skip(count - 1)
}

func (*MapJoined) Tag() JoinedTag  { return JoinedMap }
func (*MapJoined) fieldCount() int { return 1 }

// RegisterJoined is the variant Register of Joined.
type RegisterJoined struct {
	Values [][]byte
}

func (m *RegisterJoined) encode(b []byte) []byte {
	b = appendList(b, m.Values, appendBytes)
	return b
}

func (m *RegisterJoined) decode(r *reader, count int) {
	r.require(count, 1)
	m.Values = readList(r, readBytes)
	r.skip(count - 1)
}

func (*RegisterJoined) Tag() JoinedTag  { return JoinedRegister }
func (*RegisterJoined) fieldCount() int { return 1 }

// JoinedField is a struct of the protocol.
type JoinedField struct {
	Name  []byte
	Value Joined
}

func (m *JoinedField) encode(b []byte) []byte {
	b = appendBytes(b, m.Name)
	b = appendJoined(b, m.Value)
	return b
}

func (m *JoinedField) decode(r *reader, count int) {
	r.require(count, 2)
	m.Name = readBytes(r)
	m.Value = readJoined(r)
	r.skip(count - 2)
}

func appendJoinedField(b []byte, m JoinedField) []byte { return m.encode(appendArray(b, 2)) }

func readJoinedField(r *reader) (m JoinedField) {
	m.decode(r, r.array())
	return m
}

// Node is a struct of the protocol.
type Node struct {
	ID            NodeID
	Name          string
	Zone          string
	Weight        uint16
	PeerAddress   string
	ClientAddress string
	AdminAddress  string
	Up            bool
}

func (m *Node) encode(b []byte) []byte {
	b = appendNodeID(b, m.ID)
	b = appendText(b, m.Name)
	b = appendText(b, m.Zone)
	b = appendU16(b, m.Weight)
	b = appendText(b, m.PeerAddress)
	b = appendText(b, m.ClientAddress)
	b = appendText(b, m.AdminAddress)
	b = appendBool(b, m.Up)
	return b
}

func (m *Node) decode(r *reader, count int) {
	r.require(count, 8)
	m.ID = readNodeID(r)
	m.Name = readText(r)
	m.Zone = readText(r)
	m.Weight = readU16(r)
	m.PeerAddress = readText(r)
	m.ClientAddress = readText(r)
	m.AdminAddress = readText(r)
	m.Up = readBool(r)
	r.skip(count - 8)
}

func appendNode(b []byte, m Node) []byte { return m.encode(appendArray(b, 8)) }

func readNode(r *reader) (m Node) {
	m.decode(r, r.array())
	return m
}

// LayoutLabel is a struct of the protocol.
type LayoutLabel struct {
	Lineage uint64
	Version uint64
	Hash    [32]byte
}

func (m *LayoutLabel) encode(b []byte) []byte {
	b = appendU64(b, m.Lineage)
	b = appendU64(b, m.Version)
	b = appendBytes32(b, m.Hash)
	return b
}

func (m *LayoutLabel) decode(r *reader, count int) {
	r.require(count, 3)
	m.Lineage = readU64(r)
	m.Version = readU64(r)
	m.Hash = readBytes32(r)
	r.skip(count - 3)
}

func appendLayoutLabel(b []byte, m LayoutLabel) []byte { return m.encode(appendArray(b, 3)) }

func readLayoutLabel(r *reader) (m LayoutLabel) {
	m.decode(r, r.array())
	return m
}

// KeyVersion is a struct of the protocol.
type KeyVersion struct {
	Value    Value
	IsNull   bool
	IsMarker bool
	AddedMs  uint64
}

func (m *KeyVersion) encode(b []byte) []byte {
	b = appendValue(b, m.Value)
	b = appendBool(b, m.IsNull)
	b = appendBool(b, m.IsMarker)
	b = appendU64(b, m.AddedMs)
	return b
}

func (m *KeyVersion) decode(r *reader, count int) {
	r.require(count, 3)
	m.Value = readValue(r)
	m.IsNull = readBool(r)
	m.IsMarker = readBool(r)
	if count > 3 {
		m.AddedMs = readU64(r)
	}
	r.skip(count - 4)
}

func appendKeyVersion(b []byte, m KeyVersion) []byte { return m.encode(appendArray(b, 4)) }

func readKeyVersion(r *reader) (m KeyVersion) {
	m.decode(r, r.array())
	return m
}

// KeyDigest is a struct of the protocol.
type KeyDigest struct {
	Key        string
	Digest     Optional[[16]byte]
	ValueBytes uint64
}

func (m *KeyDigest) encode(b []byte) []byte {
	b = appendName(b, m.Key)
	b = appendOptional(b, m.Digest, appendBytes16)
	b = appendU64(b, m.ValueBytes)
	return b
}

func (m *KeyDigest) decode(r *reader, count int) {
	r.require(count, 3)
	m.Key = readName(r)
	m.Digest = readOptional(r, readBytes16)
	m.ValueBytes = readU64(r)
	r.skip(count - 3)
}

func appendKeyDigest(b []byte, m KeyDigest) []byte { return m.encode(appendArray(b, 3)) }

func readKeyDigest(r *reader) (m KeyDigest) {
	m.decode(r, r.array())
	return m
}

// KeyState is a struct of the protocol.
type KeyState struct {
	Digest      [16]byte
	Versions    []KeyVersion
	Merged      Joined
	Context     []byte
	HidesExpiry bool
}

func (m *KeyState) encode(b []byte) []byte {
	b = appendBytes16(b, m.Digest)
	b = appendList(b, m.Versions, appendKeyVersion)
	b = appendNilable(b, m.Merged, m.Merged != nil, appendJoined)
	b = appendNilable(b, m.Context, m.Context != nil, appendBytes)
	b = appendBool(b, m.HidesExpiry)
	return b
}

func (m *KeyState) decode(r *reader, count int) {
	r.require(count, 4)
	m.Digest = readBytes16(r)
	m.Versions = readList(r, readKeyVersion)
	m.Merged = readNilable(r, readJoined)
	m.Context = readNilable(r, readBytes)
	if count > 4 {
		m.HidesExpiry = readBool(r)
	}
	r.skip(count - 5)
}

// StateOutcome is a choice of the protocol.
type StateOutcome interface {
	Tag() StateOutcomeTag
	variant
}

// StateOutcomeTag identifies a variant of StateOutcome, and stands for one without fields.
type StateOutcomeTag uint16

// The tags of StateOutcome.
const (
	StateOutcomeDone   StateOutcomeTag = 1
	StateOutcomeFailed StateOutcomeTag = 2
)

func (t StateOutcomeTag) Tag() StateOutcomeTag { return t }
func (StateOutcomeTag) fieldCount() int        { return 0 }
func (StateOutcomeTag) encode(b []byte) []byte { return b }

func appendStateOutcome(b []byte, m StateOutcome) []byte { return appendVariant(b, uint16(m.Tag()), m) }

func readStateOutcome(r *reader) StateOutcome {
	tag, count := r.choice()
	return decodeStateOutcome(r, tag, count)
}

func decodeStateOutcome(r *reader, tag uint16, count int) StateOutcome {
	switch StateOutcomeTag(tag) {
	case StateOutcomeDone:
		return readVariant(r, new(DoneStateOutcome), count)
	case StateOutcomeFailed:
		return readVariant(r, new(FailedStateOutcome), count)
	default:
		r.fail("StateOutcome has the unknown tag %d", tag)
	}
	r.skip(count)
	return StateOutcomeTag(tag)
}

// DoneStateOutcome is the variant Done of StateOutcome.
type DoneStateOutcome KeyState

func (m *DoneStateOutcome) encode(b []byte) []byte      { return (*KeyState)(m).encode(b) }
func (m *DoneStateOutcome) decode(r *reader, count int) { (*KeyState)(m).decode(r, count) }

func (*DoneStateOutcome) Tag() StateOutcomeTag { return StateOutcomeDone }
func (*DoneStateOutcome) fieldCount() int      { return 5 }

// FailedStateOutcome is the variant Failed of StateOutcome.
type FailedStateOutcome struct {
	Error Error
}

func (m *FailedStateOutcome) encode(b []byte) []byte {
	b = appendError(b, m.Error)
	return b
}

func (m *FailedStateOutcome) decode(r *reader, count int) {
	r.require(count, 1)
	m.Error = readError(r)
	r.skip(count - 1)
}

func (*FailedStateOutcome) Tag() StateOutcomeTag { return StateOutcomeFailed }
func (*FailedStateOutcome) fieldCount() int      { return 1 }
