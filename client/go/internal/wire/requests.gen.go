// Code generated from protocol/messages.json by internal/generate. DO NOT EDIT.

package wire

// Request is a choice of the protocol.
type Request interface {
	Tag() RequestTag
	variant
}

// RequestTag identifies a variant of Request, and stands for one without fields.
type RequestTag uint16

// The tags of Request.
const (
	RequestPut           RequestTag = 10
	RequestGet           RequestTag = 11
	RequestDelete        RequestTag = 12
	RequestList          RequestTag = 13
	RequestBatchPut      RequestTag = 14
	RequestBatchGet      RequestTag = 15
	RequestUpdate        RequestTag = 16
	RequestInSession     RequestTag = 18
	RequestTopology      RequestTag = 20
	RequestBucketCreate  RequestTag = 30
	RequestBucketShow    RequestTag = 32
	RequestBucketList    RequestTag = 33
	RequestLocalList     RequestTag = 45
	RequestBeginUpload   RequestTag = 50
	RequestPlacePart     RequestTag = 51
	RequestPutPiece      RequestTag = 52
	RequestSealPart      RequestTag = 53
	RequestFinishUpload  RequestTag = 55
	RequestAbortUpload   RequestTag = 56
	RequestGetRange      RequestTag = 57
	RequestDiscardParts  RequestTag = 83
	RequestGetVersions   RequestTag = 84
	RequestEditVersion   RequestTag = 86
	RequestListDigests   RequestTag = 87
	RequestGetState      RequestTag = 88
	RequestBatchGetState RequestTag = 89
	RequestRecentKeys    RequestTag = 90
)

func (t RequestTag) Tag() RequestTag      { return t }
func (RequestTag) fieldCount() int        { return 0 }
func (RequestTag) encode(b []byte) []byte { return b }

func appendRequest(b []byte, m Request) []byte { return appendVariant(b, uint16(m.Tag()), m) }

func readRequest(r *reader) Request {
	tag, count := r.choice()
	return decodeRequest(r, tag, count)
}

func decodeRequest(r *reader, tag uint16, count int) Request {
	switch RequestTag(tag) {
	case RequestPut:
		return readVariant(r, new(PutRequest), count)
	case RequestGet:
		return readVariant(r, new(GetRequest), count)
	case RequestDelete:
		return readVariant(r, new(DeleteRequest), count)
	case RequestList:
		return readVariant(r, new(ListRequest), count)
	case RequestBatchPut:
		return readVariant(r, new(BatchPutRequest), count)
	case RequestBatchGet:
		return readVariant(r, new(BatchGetRequest), count)
	case RequestUpdate:
		return readVariant(r, new(UpdateRequest), count)
	case RequestInSession:
		return readVariant(r, new(InSessionRequest), count)
	case RequestBucketCreate:
		return readVariant(r, new(BucketCreateRequest), count)
	case RequestBucketShow:
		return readVariant(r, new(BucketShowRequest), count)
	case RequestLocalList:
		return readVariant(r, new(LocalListRequest), count)
	case RequestBeginUpload:
		return readVariant(r, new(BeginUploadRequest), count)
	case RequestPlacePart:
		return readVariant(r, new(PlacePartRequest), count)
	case RequestPutPiece:
		return readVariant(r, new(PutPieceRequest), count)
	case RequestSealPart:
		return readVariant(r, new(SealPartRequest), count)
	case RequestFinishUpload:
		return readVariant(r, new(FinishUploadRequest), count)
	case RequestAbortUpload:
		return readVariant(r, new(AbortUploadRequest), count)
	case RequestGetRange:
		return readVariant(r, new(GetRangeRequest), count)
	case RequestDiscardParts:
		return readVariant(r, new(DiscardPartsRequest), count)
	case RequestGetVersions:
		return readVariant(r, new(GetVersionsRequest), count)
	case RequestEditVersion:
		return readVariant(r, new(EditVersionRequest), count)
	case RequestListDigests:
		return readVariant(r, new(ListDigestsRequest), count)
	case RequestGetState:
		return readVariant(r, new(GetStateRequest), count)
	case RequestBatchGetState:
		return readVariant(r, new(BatchGetStateRequest), count)
	case RequestRecentKeys:
		return readVariant(r, new(RecentKeysRequest), count)
	case RequestTopology, RequestBucketList:
	default:
		r.fail("Request has the unknown tag %d", tag)
	}
	r.skip(count)
	return RequestTag(tag)
}

// PutRequest is the variant Put of Request.
type PutRequest struct {
	Bucket      string
	Key         string
	Value       []byte
	Replaces    Replaces
	Options     Options
	ExpiresAtMs Optional[uint64]
	TTLMs       Optional[uint64]
	About       About
}

func (m *PutRequest) encode(b []byte) []byte {
	b = appendName(b, m.Bucket)
	b = appendName(b, m.Key)
	b = appendBytes(b, m.Value)
	b = appendReplaces(b, m.Replaces)
	b = appendOptions(b, m.Options)
	b = appendOptional(b, m.ExpiresAtMs, appendU64)
	b = appendOptional(b, m.TTLMs, appendU64)
	b = appendAbout(b, m.About)
	return b
}

func (m *PutRequest) decode(r *reader, count int) {
	r.require(count, 5)
	m.Bucket = readName(r)
	m.Key = readName(r)
	m.Value = readBytes(r)
	m.Replaces = readReplaces(r)
	m.Options = readOptions(r)
	if count > 5 {
		m.ExpiresAtMs = readOptional(r, readU64)
	}
	if count > 6 {
		m.TTLMs = readOptional(r, readU64)
	}
	if count > 7 {
		m.About = readAbout(r)
	}
	r.skip(count - 8)
}

func (*PutRequest) Tag() RequestTag { return RequestPut }
func (*PutRequest) fieldCount() int { return 8 }

// GetRequest is the variant Get of Request.
type GetRequest struct {
	Bucket    string
	Key       string
	Options   Options
	AboutOnly bool
}

func (m *GetRequest) encode(b []byte) []byte {
	b = appendName(b, m.Bucket)
	b = appendName(b, m.Key)
	b = appendOptions(b, m.Options)
	b = appendBool(b, m.AboutOnly)
	return b
}

func (m *GetRequest) decode(r *reader, count int) {
	r.require(count, 3)
	m.Bucket = readName(r)
	m.Key = readName(r)
	m.Options = readOptions(r)
	if count > 3 {
		m.AboutOnly = readBool(r)
	}
	r.skip(count - 4)
}

func (*GetRequest) Tag() RequestTag { return RequestGet }
func (*GetRequest) fieldCount() int { return 4 }

// DeleteRequest is the variant Delete of Request.
type DeleteRequest struct {
	Bucket   string
	Key      string
	Replaces Replaces
	Options  Options
}

func (m *DeleteRequest) encode(b []byte) []byte {
	b = appendName(b, m.Bucket)
	b = appendName(b, m.Key)
	b = appendReplaces(b, m.Replaces)
	b = appendOptions(b, m.Options)
	return b
}

func (m *DeleteRequest) decode(r *reader, count int) {
	r.require(count, 4)
	m.Bucket = readName(r)
	m.Key = readName(r)
	m.Replaces = readReplaces(r)
	m.Options = readOptions(r)
	r.skip(count - 4)
}

func (*DeleteRequest) Tag() RequestTag { return RequestDelete }
func (*DeleteRequest) fieldCount() int { return 4 }

// ListRequest is the variant List of Request.
type ListRequest List

func (m *ListRequest) encode(b []byte) []byte      { return (*List)(m).encode(b) }
func (m *ListRequest) decode(r *reader, count int) { (*List)(m).decode(r, count) }

func (*ListRequest) Tag() RequestTag { return RequestList }
func (*ListRequest) fieldCount() int { return 8 }

// BatchPutRequest is the variant BatchPut of Request.
type BatchPutRequest struct {
	Bucket  string
	Items   []PutItem
	Options Options
	About   []About
}

func (m *BatchPutRequest) encode(b []byte) []byte {
	b = appendName(b, m.Bucket)
	b = appendList(b, m.Items, appendPutItem)
	b = appendOptions(b, m.Options)
	b = appendList(b, m.About, appendAbout)
	return b
}

func (m *BatchPutRequest) decode(r *reader, count int) {
	r.require(count, 3)
	m.Bucket = readName(r)
	m.Items = readList(r, readPutItem)
	m.Options = readOptions(r)
	if count > 3 {
		m.About = readList(r, readAbout)
	}
	r.skip(count - 4)
}

func (*BatchPutRequest) Tag() RequestTag { return RequestBatchPut }
func (*BatchPutRequest) fieldCount() int { return 4 }

// BatchGetRequest is the variant BatchGet of Request.
type BatchGetRequest struct {
	Bucket    string
	Keys      []string
	Options   Options
	AboutOnly bool
}

func (m *BatchGetRequest) encode(b []byte) []byte {
	b = appendName(b, m.Bucket)
	b = appendList(b, m.Keys, appendName)
	b = appendOptions(b, m.Options)
	b = appendBool(b, m.AboutOnly)
	return b
}

func (m *BatchGetRequest) decode(r *reader, count int) {
	r.require(count, 3)
	m.Bucket = readName(r)
	m.Keys = readList(r, readName)
	m.Options = readOptions(r)
	if count > 3 {
		m.AboutOnly = readBool(r)
	}
	r.skip(count - 4)
}

func (*BatchGetRequest) Tag() RequestTag { return RequestBatchGet }
func (*BatchGetRequest) fieldCount() int { return 4 }

// UpdateRequest is the variant Update of Request.
type UpdateRequest struct {
	Bucket   string
	Key      string
	Change   Operation
	Options  Options
	About    About
	Replaces []byte
}

func (m *UpdateRequest) encode(b []byte) []byte {
	b = appendName(b, m.Bucket)
	b = appendName(b, m.Key)
	b = appendOperation(b, m.Change)
	b = appendOptions(b, m.Options)
	b = appendAbout(b, m.About)
	b = appendNilable(b, m.Replaces, m.Replaces != nil, appendBytes)
	return b
}

func (m *UpdateRequest) decode(r *reader, count int) {
	r.require(count, 4)
	m.Bucket = readName(r)
	m.Key = readName(r)
	m.Change = readOperation(r)
	m.Options = readOptions(r)
	if count > 4 {
		m.About = readAbout(r)
	}
	if count > 5 {
		m.Replaces = readNilable(r, readBytes)
	}
	r.skip(count - 6)
}

func (*UpdateRequest) Tag() RequestTag { return RequestUpdate }
func (*UpdateRequest) fieldCount() int { return 6 }

// InSessionRequest is the variant InSession of Request.
type InSessionRequest struct {
	Session []byte
	Request Request
}

func (m *InSessionRequest) encode(b []byte) []byte {
	b = appendBytes(b, m.Session)
	b = appendRequest(b, m.Request)
	return b
}

func (m *InSessionRequest) decode(r *reader, count int) {
	r.require(count, 2)
	m.Session = readBytes(r)
	m.Request = readRequest(r)
	r.skip(count - 2)
}

func (*InSessionRequest) Tag() RequestTag { return RequestInSession }
func (*InSessionRequest) fieldCount() int { return 2 }

// BucketCreateRequest is the variant BucketCreate of Request.
type BucketCreateRequest struct {
	Bucket Bucket
}

func (m *BucketCreateRequest) encode(b []byte) []byte {
	b = appendBucket(b, m.Bucket)
	return b
}

func (m *BucketCreateRequest) decode(r *reader, count int) {
	r.require(count, 1)
	m.Bucket = readBucket(r)
	r.skip(count - 1)
}

func (*BucketCreateRequest) Tag() RequestTag { return RequestBucketCreate }
func (*BucketCreateRequest) fieldCount() int { return 1 }

// BucketShowRequest is the variant BucketShow of Request.
type BucketShowRequest struct {
	Name string
}

func (m *BucketShowRequest) encode(b []byte) []byte {
	b = appendName(b, m.Name)
	return b
}

func (m *BucketShowRequest) decode(r *reader, count int) {
	r.require(count, 1)
	m.Name = readName(r)
	r.skip(count - 1)
}

func (*BucketShowRequest) Tag() RequestTag { return RequestBucketShow }
func (*BucketShowRequest) fieldCount() int { return 1 }

// LocalListRequest is the variant LocalList of Request.
type LocalListRequest struct {
	List CatalogList
}

func (m *LocalListRequest) encode(b []byte) []byte {
	b = appendCatalogList(b, m.List)
	return b
}

func (m *LocalListRequest) decode(r *reader, count int) {
	r.require(count, 1)
	m.List = readCatalogList(r)
	r.skip(count - 1)
}

func (*LocalListRequest) Tag() RequestTag { return RequestLocalList }
func (*LocalListRequest) fieldCount() int { return 1 }

// BeginUploadRequest is the variant BeginUpload of Request.
type BeginUploadRequest struct {
	Bucket  string
	Key     string
	Options Options
	TTLMs   Optional[uint64]
}

func (m *BeginUploadRequest) encode(b []byte) []byte {
	b = appendName(b, m.Bucket)
	b = appendName(b, m.Key)
	b = appendOptions(b, m.Options)
	b = appendOptional(b, m.TTLMs, appendU64)
	return b
}

func (m *BeginUploadRequest) decode(r *reader, count int) {
	r.require(count, 3)
	m.Bucket = readName(r)
	m.Key = readName(r)
	m.Options = readOptions(r)
	if count > 3 {
		m.TTLMs = readOptional(r, readU64)
	}
	r.skip(count - 4)
}

func (*BeginUploadRequest) Tag() RequestTag { return RequestBeginUpload }
func (*BeginUploadRequest) fieldCount() int { return 4 }

// PlacePartRequest is the variant PlacePart of Request.
type PlacePartRequest struct {
	Bucket  string
	Key     string
	Upload  uint64
	Number  uint32
	Options Options
}

func (m *PlacePartRequest) encode(b []byte) []byte {
	b = appendName(b, m.Bucket)
	b = appendName(b, m.Key)
	b = appendU64(b, m.Upload)
	b = appendU32(b, m.Number)
	b = appendOptions(b, m.Options)
	return b
}

func (m *PlacePartRequest) decode(r *reader, count int) {
	r.require(count, 5)
	m.Bucket = readName(r)
	m.Key = readName(r)
	m.Upload = readU64(r)
	m.Number = readU32(r)
	m.Options = readOptions(r)
	r.skip(count - 5)
}

func (*PlacePartRequest) Tag() RequestTag { return RequestPlacePart }
func (*PlacePartRequest) fieldCount() int { return 5 }

// PutPieceRequest is the variant PutPiece of Request.
type PutPieceRequest struct {
	Bucket  string
	Key     string
	Upload  uint64
	Place   PartPlace
	Piece   uint32
	Bytes   []byte
	Options Options
}

func (m *PutPieceRequest) encode(b []byte) []byte {
	b = appendName(b, m.Bucket)
	b = appendName(b, m.Key)
	b = appendU64(b, m.Upload)
	b = appendPartPlace(b, m.Place)
	b = appendU32(b, m.Piece)
	b = appendBytes(b, m.Bytes)
	b = appendOptions(b, m.Options)
	return b
}

func (m *PutPieceRequest) decode(r *reader, count int) {
	r.require(count, 7)
	m.Bucket = readName(r)
	m.Key = readName(r)
	m.Upload = readU64(r)
	m.Place = readPartPlace(r)
	m.Piece = readU32(r)
	m.Bytes = readBytes(r)
	m.Options = readOptions(r)
	r.skip(count - 7)
}

func (*PutPieceRequest) Tag() RequestTag { return RequestPutPiece }
func (*PutPieceRequest) fieldCount() int { return 7 }

// SealPartRequest is the variant SealPart of Request.
type SealPartRequest struct {
	Bucket  string
	Key     string
	Upload  uint64
	Place   PartPlace
	Length  uint32
	Options Options
}

func (m *SealPartRequest) encode(b []byte) []byte {
	b = appendName(b, m.Bucket)
	b = appendName(b, m.Key)
	b = appendU64(b, m.Upload)
	b = appendPartPlace(b, m.Place)
	b = appendU32(b, m.Length)
	b = appendOptions(b, m.Options)
	return b
}

func (m *SealPartRequest) decode(r *reader, count int) {
	r.require(count, 6)
	m.Bucket = readName(r)
	m.Key = readName(r)
	m.Upload = readU64(r)
	m.Place = readPartPlace(r)
	m.Length = readU32(r)
	m.Options = readOptions(r)
	r.skip(count - 6)
}

func (*SealPartRequest) Tag() RequestTag { return RequestSealPart }
func (*SealPartRequest) fieldCount() int { return 6 }

// FinishUploadRequest is the variant FinishUpload of Request.
type FinishUploadRequest struct {
	Bucket      string
	Key         string
	Upload      uint64
	Parts       []Part
	Replaces    Replaces
	Options     Options
	ExpiresAtMs Optional[uint64]
	TTLMs       Optional[uint64]
	About       About
}

func (m *FinishUploadRequest) encode(b []byte) []byte {
	b = appendName(b, m.Bucket)
	b = appendName(b, m.Key)
	b = appendU64(b, m.Upload)
	b = appendList(b, m.Parts, appendPart)
	b = appendReplaces(b, m.Replaces)
	b = appendOptions(b, m.Options)
	b = appendOptional(b, m.ExpiresAtMs, appendU64)
	b = appendOptional(b, m.TTLMs, appendU64)
	b = appendAbout(b, m.About)
	return b
}

func (m *FinishUploadRequest) decode(r *reader, count int) {
	r.require(count, 6)
	m.Bucket = readName(r)
	m.Key = readName(r)
	m.Upload = readU64(r)
	m.Parts = readList(r, readPart)
	m.Replaces = readReplaces(r)
	m.Options = readOptions(r)
	if count > 6 {
		m.ExpiresAtMs = readOptional(r, readU64)
	}
	if count > 7 {
		m.TTLMs = readOptional(r, readU64)
	}
	if count > 8 {
		m.About = readAbout(r)
	}
	r.skip(count - 9)
}

func (*FinishUploadRequest) Tag() RequestTag { return RequestFinishUpload }
func (*FinishUploadRequest) fieldCount() int { return 9 }

// AbortUploadRequest is the variant AbortUpload of Request.
type AbortUploadRequest UploadRequest

func (m *AbortUploadRequest) encode(b []byte) []byte      { return (*UploadRequest)(m).encode(b) }
func (m *AbortUploadRequest) decode(r *reader, count int) { (*UploadRequest)(m).decode(r, count) }

func (*AbortUploadRequest) Tag() RequestTag { return RequestAbortUpload }
func (*AbortUploadRequest) fieldCount() int { return 4 }

// GetRangeRequest is the variant GetRange of Request.
type GetRangeRequest struct {
	Bucket     string
	Key        string
	Upload     uint64
	Part       Part
	Offset     uint32
	Length     uint32
	Options    Options
	Unverified bool
}

func (m *GetRangeRequest) encode(b []byte) []byte {
	b = appendName(b, m.Bucket)
	b = appendName(b, m.Key)
	b = appendU64(b, m.Upload)
	b = appendPart(b, m.Part)
	b = appendU32(b, m.Offset)
	b = appendU32(b, m.Length)
	b = appendOptions(b, m.Options)
	b = appendBool(b, m.Unverified)
	return b
}

func (m *GetRangeRequest) decode(r *reader, count int) {
	r.require(count, 7)
	m.Bucket = readName(r)
	m.Key = readName(r)
	m.Upload = readU64(r)
	m.Part = readPart(r)
	m.Offset = readU32(r)
	m.Length = readU32(r)
	m.Options = readOptions(r)
	if count > 7 {
		m.Unverified = readBool(r)
	}
	r.skip(count - 8)
}

func (*GetRangeRequest) Tag() RequestTag { return RequestGetRange }
func (*GetRangeRequest) fieldCount() int { return 8 }

// DiscardPartsRequest is the variant DiscardParts of Request.
type DiscardPartsRequest UploadRequest

func (m *DiscardPartsRequest) encode(b []byte) []byte      { return (*UploadRequest)(m).encode(b) }
func (m *DiscardPartsRequest) decode(r *reader, count int) { (*UploadRequest)(m).decode(r, count) }

func (*DiscardPartsRequest) Tag() RequestTag { return RequestDiscardParts }
func (*DiscardPartsRequest) fieldCount() int { return 4 }

// GetVersionsRequest is the variant GetVersions of Request.
type GetVersionsRequest struct {
	Bucket   string
	Key      string
	Revision Optional[uint64]
	Options  Options
}

func (m *GetVersionsRequest) encode(b []byte) []byte {
	b = appendName(b, m.Bucket)
	b = appendName(b, m.Key)
	b = appendOptional(b, m.Revision, appendU64)
	b = appendOptions(b, m.Options)
	return b
}

func (m *GetVersionsRequest) decode(r *reader, count int) {
	r.require(count, 4)
	m.Bucket = readName(r)
	m.Key = readName(r)
	m.Revision = readOptional(r, readU64)
	m.Options = readOptions(r)
	r.skip(count - 4)
}

func (*GetVersionsRequest) Tag() RequestTag { return RequestGetVersions }
func (*GetVersionsRequest) fieldCount() int { return 4 }

// EditVersionRequest is the variant EditVersion of Request.
type EditVersionRequest struct {
	Bucket    string
	Key       string
	Revision  uint64
	Edit      VersionEdit
	Condition Optional[uint64]
	Options   Options
}

func (m *EditVersionRequest) encode(b []byte) []byte {
	b = appendName(b, m.Bucket)
	b = appendName(b, m.Key)
	b = appendU64(b, m.Revision)
	b = appendVersionEdit(b, m.Edit)
	b = appendOptional(b, m.Condition, appendU64)
	b = appendOptions(b, m.Options)
	return b
}

func (m *EditVersionRequest) decode(r *reader, count int) {
	r.require(count, 6)
	m.Bucket = readName(r)
	m.Key = readName(r)
	m.Revision = readU64(r)
	m.Edit = readVersionEdit(r)
	m.Condition = readOptional(r, readU64)
	m.Options = readOptions(r)
	r.skip(count - 6)
}

func (*EditVersionRequest) Tag() RequestTag { return RequestEditVersion }
func (*EditVersionRequest) fieldCount() int { return 6 }

// ListDigestsRequest is the variant ListDigests of Request.
type ListDigestsRequest List

func (m *ListDigestsRequest) encode(b []byte) []byte      { return (*List)(m).encode(b) }
func (m *ListDigestsRequest) decode(r *reader, count int) { (*List)(m).decode(r, count) }

func (*ListDigestsRequest) Tag() RequestTag { return RequestListDigests }
func (*ListDigestsRequest) fieldCount() int { return 8 }

// GetStateRequest is the variant GetState of Request.
type GetStateRequest struct {
	Bucket           string
	Key              string
	Stored           bool
	Options          Options
	ManifestsThrough Optional[uint64]
}

func (m *GetStateRequest) encode(b []byte) []byte {
	b = appendName(b, m.Bucket)
	b = appendName(b, m.Key)
	b = appendBool(b, m.Stored)
	b = appendOptions(b, m.Options)
	b = appendOptional(b, m.ManifestsThrough, appendU64)
	return b
}

func (m *GetStateRequest) decode(r *reader, count int) {
	r.require(count, 4)
	m.Bucket = readName(r)
	m.Key = readName(r)
	m.Stored = readBool(r)
	m.Options = readOptions(r)
	if count > 4 {
		m.ManifestsThrough = readOptional(r, readU64)
	}
	r.skip(count - 5)
}

func (*GetStateRequest) Tag() RequestTag { return RequestGetState }
func (*GetStateRequest) fieldCount() int { return 5 }

// BatchGetStateRequest is the variant BatchGetState of Request.
type BatchGetStateRequest struct {
	Bucket  string
	Keys    []string
	Stored  bool
	Options Options
}

func (m *BatchGetStateRequest) encode(b []byte) []byte {
	b = appendName(b, m.Bucket)
	b = appendList(b, m.Keys, appendName)
	b = appendBool(b, m.Stored)
	b = appendOptions(b, m.Options)
	return b
}

func (m *BatchGetStateRequest) decode(r *reader, count int) {
	r.require(count, 4)
	m.Bucket = readName(r)
	m.Keys = readList(r, readName)
	m.Stored = readBool(r)
	m.Options = readOptions(r)
	r.skip(count - 4)
}

func (*BatchGetStateRequest) Tag() RequestTag { return RequestBatchGetState }
func (*BatchGetStateRequest) fieldCount() int { return 4 }

// RecentKeysRequest is the variant RecentKeys of Request.
type RecentKeysRequest struct {
	Bucket   string
	Prefix   []byte
	Position *Position
	Options  Options
}

func (m *RecentKeysRequest) encode(b []byte) []byte {
	b = appendName(b, m.Bucket)
	b = appendBytes(b, m.Prefix)
	b = appendPointer(b, m.Position, appendPosition)
	b = appendOptions(b, m.Options)
	return b
}

func (m *RecentKeysRequest) decode(r *reader, count int) {
	r.require(count, 4)
	m.Bucket = readName(r)
	m.Prefix = readBytes(r)
	m.Position = readPointer(r, readPosition)
	m.Options = readOptions(r)
	r.skip(count - 4)
}

func (*RecentKeysRequest) Tag() RequestTag { return RequestRecentKeys }
func (*RecentKeysRequest) fieldCount() int { return 4 }

// Replaces is a choice of the protocol.
type Replaces interface {
	Tag() ReplacesTag
	variant
}

// ReplacesTag identifies a variant of Replaces, and stands for one without fields.
type ReplacesTag uint16

// The tags of Replaces.
const (
	ReplacesLatest     ReplacesTag = 1
	ReplacesNone       ReplacesTag = 2
	ReplacesContext    ReplacesTag = 3
	ReplacesRevision   ReplacesTag = 4
	ReplacesVersion    ReplacesTag = 5
	ReplacesOldVersion ReplacesTag = 6
)

func (t ReplacesTag) Tag() ReplacesTag     { return t }
func (ReplacesTag) fieldCount() int        { return 0 }
func (ReplacesTag) encode(b []byte) []byte { return b }

func appendReplaces(b []byte, m Replaces) []byte { return appendVariant(b, uint16(m.Tag()), m) }

func readReplaces(r *reader) Replaces {
	tag, count := r.choice()
	return decodeReplaces(r, tag, count)
}

func decodeReplaces(r *reader, tag uint16, count int) Replaces {
	switch ReplacesTag(tag) {
	case ReplacesContext:
		return readVariant(r, new(ContextReplaces), count)
	case ReplacesRevision:
		return readVariant(r, new(RevisionReplaces), count)
	case ReplacesVersion:
		return readVariant(r, new(VersionReplaces), count)
	case ReplacesOldVersion:
		return readVariant(r, new(OldVersionReplaces), count)
	case ReplacesLatest, ReplacesNone:
	default:
		r.fail("Replaces has the unknown tag %d", tag)
	}
	r.skip(count)
	return ReplacesTag(tag)
}

// ContextReplaces is the variant Context of Replaces.
type ContextReplaces struct {
	Context []byte
}

func (m *ContextReplaces) encode(b []byte) []byte {
	b = appendBytes(b, m.Context)
	return b
}

func (m *ContextReplaces) decode(r *reader, count int) {
	r.require(count, 1)
	m.Context = readBytes(r)
	r.skip(count - 1)
}

func (*ContextReplaces) Tag() ReplacesTag { return ReplacesContext }
func (*ContextReplaces) fieldCount() int  { return 1 }

// RevisionReplaces is the variant Revision of Replaces.
type RevisionReplaces struct {
	Revision uint64
}

func (m *RevisionReplaces) encode(b []byte) []byte {
	b = appendU64(b, m.Revision)
	return b
}

func (m *RevisionReplaces) decode(r *reader, count int) {
	r.require(count, 1)
	m.Revision = readU64(r)
	r.skip(count - 1)
}

func (*RevisionReplaces) Tag() ReplacesTag { return ReplacesRevision }
func (*RevisionReplaces) fieldCount() int  { return 1 }

// VersionReplaces is the variant Version of Replaces.
type VersionReplaces struct {
	IsNull   bool
	IsMarker bool
}

func (m *VersionReplaces) encode(b []byte) []byte {
	b = appendBool(b, m.IsNull)
	b = appendBool(b, m.IsMarker)
	return b
}

func (m *VersionReplaces) decode(r *reader, count int) {
	r.require(count, 2)
	m.IsNull = readBool(r)
	m.IsMarker = readBool(r)
	r.skip(count - 2)
}

func (*VersionReplaces) Tag() ReplacesTag { return ReplacesVersion }
func (*VersionReplaces) fieldCount() int  { return 2 }

// OldVersionReplaces is the variant OldVersion of Replaces.
type OldVersionReplaces struct {
	IsNull   bool
	IsMarker bool
	Beneath  uint64
}

func (m *OldVersionReplaces) encode(b []byte) []byte {
	b = appendBool(b, m.IsNull)
	b = appendBool(b, m.IsMarker)
	b = appendU64(b, m.Beneath)
	return b
}

func (m *OldVersionReplaces) decode(r *reader, count int) {
	r.require(count, 3)
	m.IsNull = readBool(r)
	m.IsMarker = readBool(r)
	m.Beneath = readU64(r)
	r.skip(count - 3)
}

func (*OldVersionReplaces) Tag() ReplacesTag { return ReplacesOldVersion }
func (*OldVersionReplaces) fieldCount() int  { return 3 }

// Options is a struct of the protocol.
type Options struct {
	Operation  [16]byte
	R          Optional[uint8]
	W          Optional[uint8]
	Strict     bool
	Sloppy     bool
	DeadlineMs uint32
	Retry      bool
}

func (m *Options) encode(b []byte) []byte {
	b = appendBytes16(b, m.Operation)
	b = appendOptional(b, m.R, appendU8)
	b = appendOptional(b, m.W, appendU8)
	b = appendBool(b, m.Strict)
	b = appendBool(b, m.Sloppy)
	b = appendU32(b, m.DeadlineMs)
	b = appendBool(b, m.Retry)
	return b
}

func (m *Options) decode(r *reader, count int) {
	r.require(count, 1)
	m.Operation = readBytes16(r)
	if count > 1 {
		m.R = readOptional(r, readU8)
	}
	if count > 2 {
		m.W = readOptional(r, readU8)
	}
	if count > 3 {
		m.Strict = readBool(r)
	}
	if m.Sloppy = true; count > 4 {
		m.Sloppy = readBool(r)
	}
	if m.DeadlineMs = 10000; count > 5 {
		m.DeadlineMs = readU32(r)
	}
	if count > 6 {
		m.Retry = readBool(r)
	}
	r.skip(count - 7)
}

func appendOptions(b []byte, m Options) []byte { return m.encode(appendArray(b, 7)) }

func readOptions(r *reader) (m Options) {
	m.decode(r, r.array())
	return m
}

// About is a struct of the protocol.
type About struct {
	WrittenMs   Optional[uint64]
	Description *Description
	Lock        *Lock
}

func (m *About) encode(b []byte) []byte {
	b = appendOptional(b, m.WrittenMs, appendU64)
	b = appendPointer(b, m.Description, appendDescription)
	b = appendPointer(b, m.Lock, appendLock)
	return b
}

func (m *About) decode(r *reader, count int) {
	r.require(count, 2)
	m.WrittenMs = readOptional(r, readU64)
	m.Description = readPointer(r, readDescription)
	if count > 2 {
		m.Lock = readPointer(r, readLock)
	}
	r.skip(count - 3)
}

func appendAbout(b []byte, m About) []byte { return m.encode(appendArray(b, 3)) }

func readAbout(r *reader) (m About) {
	m.decode(r, r.array())
	return m
}

// Description is a struct of the protocol.
type Description struct {
	ContentType Optional[string]
	Tags        []Tag
}

func (m *Description) encode(b []byte) []byte {
	b = appendOptional(b, m.ContentType, appendText)
	b = appendList(b, m.Tags, appendTag)
	return b
}

func (m *Description) decode(r *reader, count int) {
	r.require(count, 2)
	m.ContentType = readOptional(r, readText)
	m.Tags = readList(r, readTag)
	r.skip(count - 2)
}

func appendDescription(b []byte, m Description) []byte { return m.encode(appendArray(b, 2)) }

func readDescription(r *reader) (m Description) {
	m.decode(r, r.array())
	return m
}

// Tag is a struct of the protocol.
type Tag struct {
	Name  string
	Value string
}

func (m *Tag) encode(b []byte) []byte {
	b = appendText(b, m.Name)
	b = appendText(b, m.Value)
	return b
}

func (m *Tag) decode(r *reader, count int) {
	r.require(count, 2)
	m.Name = readText(r)
	m.Value = readText(r)
	r.skip(count - 2)
}

func appendTag(b []byte, m Tag) []byte { return m.encode(appendArray(b, 2)) }

func readTag(r *reader) (m Tag) {
	m.decode(r, r.array())
	return m
}

// Lock is a struct of the protocol.
type Lock struct {
	Retention *Retention
	Hold      bool
}

func (m *Lock) encode(b []byte) []byte {
	b = appendPointer(b, m.Retention, appendRetention)
	b = appendBool(b, m.Hold)
	return b
}

func (m *Lock) decode(r *reader, count int) {
	r.require(count, 2)
	m.Retention = readPointer(r, readRetention)
	m.Hold = readBool(r)
	r.skip(count - 2)
}

func appendLock(b []byte, m Lock) []byte { return m.encode(appendArray(b, 2)) }

func readLock(r *reader) (m Lock) {
	m.decode(r, r.array())
	return m
}

// Retention is a struct of the protocol.
type Retention struct {
	Mode    RetentionMode
	UntilMs uint64
}

func (m *Retention) encode(b []byte) []byte {
	b = appendRetentionMode(b, m.Mode)
	b = appendU64(b, m.UntilMs)
	return b
}

func (m *Retention) decode(r *reader, count int) {
	r.require(count, 2)
	m.Mode = readRetentionMode(r)
	m.UntilMs = readU64(r)
	r.skip(count - 2)
}

func appendRetention(b []byte, m Retention) []byte { return m.encode(appendArray(b, 2)) }

func readRetention(r *reader) (m Retention) {
	m.decode(r, r.array())
	return m
}

// RetentionMode is a choice without fields.
type RetentionMode uint16

// The tags of RetentionMode.
const (
	RetentionModeGovernance RetentionMode = 1
	RetentionModeCompliance RetentionMode = 2
)

func appendRetentionMode(b []byte, m RetentionMode) []byte {
	return appendU16(appendArray(b, 1), uint16(m))
}

func readRetentionMode(r *reader) RetentionMode {
	tag, count := r.choice()
	r.skip(count)
	return RetentionMode(tag)
}

// List is a struct of the protocol.
type List struct {
	Bucket    string
	Prefix    []byte
	After     Optional[string]
	Limit     uint32
	Partial   bool
	Options   Options
	Delimiter []byte
	Quorum    bool
}

func (m *List) encode(b []byte) []byte {
	b = appendName(b, m.Bucket)
	b = appendBytes(b, m.Prefix)
	b = appendOptional(b, m.After, appendName)
	b = appendU32(b, m.Limit)
	b = appendBool(b, m.Partial)
	b = appendOptions(b, m.Options)
	b = appendBytes(b, m.Delimiter)
	b = appendBool(b, m.Quorum)
	return b
}

func (m *List) decode(r *reader, count int) {
	r.require(count, 6)
	m.Bucket = readName(r)
	m.Prefix = readBytes(r)
	m.After = readOptional(r, readName)
	m.Limit = readU32(r)
	m.Partial = readBool(r)
	m.Options = readOptions(r)
	if count > 6 {
		m.Delimiter = readBytes(r)
	}
	if count > 7 {
		m.Quorum = readBool(r)
	}
	r.skip(count - 8)
}

// PutItem is a struct of the protocol.
type PutItem struct {
	Key         string
	Value       []byte
	Replaces    Replaces
	Operation   [16]byte
	ExpiresAtMs Optional[uint64]
	TTLMs       Optional[uint64]
}

func (m *PutItem) encode(b []byte) []byte {
	b = appendName(b, m.Key)
	b = appendBytes(b, m.Value)
	b = appendReplaces(b, m.Replaces)
	b = appendBytes16(b, m.Operation)
	b = appendOptional(b, m.ExpiresAtMs, appendU64)
	b = appendOptional(b, m.TTLMs, appendU64)
	return b
}

func (m *PutItem) decode(r *reader, count int) {
	r.require(count, 4)
	m.Key = readName(r)
	m.Value = readBytes(r)
	m.Replaces = readReplaces(r)
	m.Operation = readBytes16(r)
	if count > 4 {
		m.ExpiresAtMs = readOptional(r, readU64)
	}
	if count > 5 {
		m.TTLMs = readOptional(r, readU64)
	}
	r.skip(count - 6)
}

func appendPutItem(b []byte, m PutItem) []byte { return m.encode(appendArray(b, 6)) }

func readPutItem(r *reader) (m PutItem) {
	m.decode(r, r.array())
	return m
}

// Operation is a choice of the protocol.
type Operation interface {
	Tag() OperationTag
	variant
}

// OperationTag identifies a variant of Operation, and stands for one without fields.
type OperationTag uint16

// The tags of Operation.
const (
	OperationIncrement OperationTag = 1
	OperationDecrement OperationTag = 2
	OperationAdd       OperationTag = 3
	OperationRemove    OperationTag = 4
	OperationAssign    OperationTag = 5
	OperationFields    OperationTag = 6
	OperationClear     OperationTag = 7
	OperationJoin      OperationTag = 8
	OperationRestore   OperationTag = 9
)

func (t OperationTag) Tag() OperationTag    { return t }
func (OperationTag) fieldCount() int        { return 0 }
func (OperationTag) encode(b []byte) []byte { return b }

func appendOperation(b []byte, m Operation) []byte { return appendVariant(b, uint16(m.Tag()), m) }

func readOperation(r *reader) Operation {
	tag, count := r.choice()
	return decodeOperation(r, tag, count)
}

func decodeOperation(r *reader, tag uint16, count int) Operation {
	switch OperationTag(tag) {
	case OperationIncrement:
		return readVariant(r, new(IncrementOperation), count)
	case OperationDecrement:
		return readVariant(r, new(DecrementOperation), count)
	case OperationAdd:
		return readVariant(r, new(AddOperation), count)
	case OperationRemove:
		return readVariant(r, new(RemoveOperation), count)
	case OperationAssign:
		return readVariant(r, new(AssignOperation), count)
	case OperationFields:
		return readVariant(r, new(FieldsOperation), count)
	case OperationJoin:
		return readVariant(r, new(JoinOperation), count)
	case OperationRestore:
		return readVariant(r, new(RestoreOperation), count)
	case OperationClear:
	default:
		r.fail("Operation has the unknown tag %d", tag)
	}
	r.skip(count)
	return OperationTag(tag)
}

// IncrementOperation is the variant Increment of Operation.
type IncrementOperation struct {
	By uint64
}

func (m *IncrementOperation) encode(b []byte) []byte {
	b = appendU64(b, m.By)
	return b
}

func (m *IncrementOperation) decode(r *reader, count int) {
	r.require(count, 1)
	m.By = readU64(r)
	r.skip(count - 1)
}

func (*IncrementOperation) Tag() OperationTag { return OperationIncrement }
func (*IncrementOperation) fieldCount() int   { return 1 }

// DecrementOperation is the variant Decrement of Operation.
type DecrementOperation struct {
	By uint64
}

func (m *DecrementOperation) encode(b []byte) []byte {
	b = appendU64(b, m.By)
	return b
}

func (m *DecrementOperation) decode(r *reader, count int) {
	r.require(count, 1)
	m.By = readU64(r)
	r.skip(count - 1)
}

func (*DecrementOperation) Tag() OperationTag { return OperationDecrement }
func (*DecrementOperation) fieldCount() int   { return 1 }

// AddOperation is the variant Add of Operation.
type AddOperation struct {
	Elements [][]byte
}

func (m *AddOperation) encode(b []byte) []byte {
	b = appendList(b, m.Elements, appendBytes)
	return b
}

func (m *AddOperation) decode(r *reader, count int) {
	r.require(count, 1)
	m.Elements = readList(r, readBytes)
	r.skip(count - 1)
}

func (*AddOperation) Tag() OperationTag { return OperationAdd }
func (*AddOperation) fieldCount() int   { return 1 }

// RemoveOperation is the variant Remove of Operation.
type RemoveOperation struct {
	Elements [][]byte
}

func (m *RemoveOperation) encode(b []byte) []byte {
	b = appendList(b, m.Elements, appendBytes)
	return b
}

func (m *RemoveOperation) decode(r *reader, count int) {
	r.require(count, 1)
	m.Elements = readList(r, readBytes)
	r.skip(count - 1)
}

func (*RemoveOperation) Tag() OperationTag { return OperationRemove }
func (*RemoveOperation) fieldCount() int   { return 1 }

// AssignOperation is the variant Assign of Operation.
type AssignOperation struct {
	Value []byte
}

func (m *AssignOperation) encode(b []byte) []byte {
	b = appendBytes(b, m.Value)
	return b
}

func (m *AssignOperation) decode(r *reader, count int) {
	r.require(count, 1)
	m.Value = readBytes(r)
	r.skip(count - 1)
}

func (*AssignOperation) Tag() OperationTag { return OperationAssign }
func (*AssignOperation) fieldCount() int   { return 1 }

// FieldsOperation is the variant Fields of Operation.
type FieldsOperation struct {
	Changes []FieldChange
}

func (m *FieldsOperation) encode(b []byte) []byte {
	b = appendList(b, m.Changes, appendFieldChange)
	return b
}

func (m *FieldsOperation) decode(r *reader, count int) {
	r.require(count, 1)
	m.Changes = readList(r, readFieldChange)
	r.skip(count - 1)
}

func (*FieldsOperation) Tag() OperationTag { return OperationFields }
func (*FieldsOperation) fieldCount() int   { return 1 }

// JoinOperation is the variant Join of Operation.
type JoinOperation struct {
	State []byte
}

func (m *JoinOperation) encode(b []byte) []byte {
	b = appendBytes(b, m.State)
	return b
}

func (m *JoinOperation) decode(r *reader, count int) {
	r.require(count, 1)
	m.State = readBytes(r)
	r.skip(count - 1)
}

func (*JoinOperation) Tag() OperationTag { return OperationJoin }
func (*JoinOperation) fieldCount() int   { return 1 }

// RestoreOperation is the variant Restore of Operation.
type RestoreOperation struct {
	Stamped     []byte
	ExpiresAtMs Optional[uint64]
}

func (m *RestoreOperation) encode(b []byte) []byte {
	b = appendBytes(b, m.Stamped)
	b = appendOptional(b, m.ExpiresAtMs, appendU64)
	return b
}

func (m *RestoreOperation) decode(r *reader, count int) {
	r.require(count, 1)
	m.Stamped = readBytes(r)
	if count > 1 {
		m.ExpiresAtMs = readOptional(r, readU64)
	}
	r.skip(count - 2)
}

func (*RestoreOperation) Tag() OperationTag { return OperationRestore }
func (*RestoreOperation) fieldCount() int   { return 2 }

// FieldChange is a struct of the protocol.
type FieldChange struct {
	Name   []byte
	Change Operation
}

func (m *FieldChange) encode(b []byte) []byte {
	b = appendBytes(b, m.Name)
	b = appendOperation(b, m.Change)
	return b
}

func (m *FieldChange) decode(r *reader, count int) {
	r.require(count, 2)
	m.Name = readBytes(r)
	m.Change = readOperation(r)
	r.skip(count - 2)
}

func appendFieldChange(b []byte, m FieldChange) []byte { return m.encode(appendArray(b, 2)) }

func readFieldChange(r *reader) (m FieldChange) {
	m.decode(r, r.array())
	return m
}

// Bucket is a struct of the protocol.
type Bucket struct {
	Name     string
	Settings Settings
}

func (m *Bucket) encode(b []byte) []byte {
	b = appendName(b, m.Name)
	b = appendSettings(b, m.Settings)
	return b
}

func (m *Bucket) decode(r *reader, count int) {
	r.require(count, 2)
	m.Name = readName(r)
	m.Settings = readSettings(r)
	r.skip(count - 2)
}

func appendBucket(b []byte, m Bucket) []byte { return m.encode(appendArray(b, 2)) }

func readBucket(r *reader) (m Bucket) {
	m.decode(r, r.array())
	return m
}

// Settings is a struct of the protocol.
type Settings struct {
	Class       uint8
	Rule        MergeRule
	R           Optional[uint8]
	W           Optional[uint8]
	TTLMs       Optional[uint64]
	State       *State
	Revision    *Revision
	InlineBytes Optional[uint32]
	Lock        *BucketLock
	HasPolicy   bool
	Quota       *Quota
}

func (m *Settings) encode(b []byte) []byte {
	b = appendU8(b, m.Class)
	b = appendMergeRule(b, m.Rule)
	b = appendOptional(b, m.R, appendU8)
	b = appendOptional(b, m.W, appendU8)
	b = appendOptional(b, m.TTLMs, appendU64)
	b = appendPointer(b, m.State, appendState)
	b = appendPointer(b, m.Revision, appendRevision)
	b = appendOptional(b, m.InlineBytes, appendU32)
	b = appendPointer(b, m.Lock, appendBucketLock)
	b = appendBool(b, m.HasPolicy)
	b = appendPointer(b, m.Quota, appendQuota)
	return b
}

func (m *Settings) decode(r *reader, count int) {
	r.require(count, 5)
	m.Class = readU8(r)
	m.Rule = readMergeRule(r)
	m.R = readOptional(r, readU8)
	m.W = readOptional(r, readU8)
	m.TTLMs = readOptional(r, readU64)
	if count > 5 {
		m.State = readPointer(r, readState)
	}
	if count > 6 {
		m.Revision = readPointer(r, readRevision)
	}
	if count > 7 {
		m.InlineBytes = readOptional(r, readU32)
	}
	if count > 8 {
		m.Lock = readPointer(r, readBucketLock)
	}
	if count > 9 {
		m.HasPolicy = readBool(r)
	}
	if count > 10 {
		m.Quota = readPointer(r, readQuota)
	}
	r.skip(count - 11)
}

func appendSettings(b []byte, m Settings) []byte { return m.encode(appendArray(b, 11)) }

func readSettings(r *reader) (m Settings) {
	m.decode(r, r.array())
	return m
}

// State is a struct of the protocol.
type State struct {
	Versioning Versioning
	CreatedMs  uint64
	IsDeleted  bool
}

func (m *State) encode(b []byte) []byte {
	b = appendVersioning(b, m.Versioning)
	b = appendU64(b, m.CreatedMs)
	b = appendBool(b, m.IsDeleted)
	return b
}

func (m *State) decode(r *reader, count int) {
	r.require(count, 3)
	m.Versioning = readVersioning(r)
	m.CreatedMs = readU64(r)
	m.IsDeleted = readBool(r)
	r.skip(count - 3)
}

func appendState(b []byte, m State) []byte { return m.encode(appendArray(b, 3)) }

func readState(r *reader) (m State) {
	m.decode(r, r.array())
	return m
}

// Versioning is a choice without fields.
type Versioning uint16

// The tags of Versioning.
const (
	VersioningOff       Versioning = 1
	VersioningEnabled   Versioning = 2
	VersioningSuspended Versioning = 3
)

func appendVersioning(b []byte, m Versioning) []byte { return appendU16(appendArray(b, 1), uint16(m)) }

func readVersioning(r *reader) Versioning {
	tag, count := r.choice()
	r.skip(count)
	return Versioning(tag)
}

// Revision is a struct of the protocol.
type Revision struct {
	Catalog    uint32
	Generation uint64
	Number     uint64
	IsClosed   bool
}

func (m *Revision) encode(b []byte) []byte {
	b = appendU32(b, m.Catalog)
	b = appendU64(b, m.Generation)
	b = appendU64(b, m.Number)
	b = appendBool(b, m.IsClosed)
	return b
}

func (m *Revision) decode(r *reader, count int) {
	r.require(count, 4)
	m.Catalog = readU32(r)
	m.Generation = readU64(r)
	m.Number = readU64(r)
	m.IsClosed = readBool(r)
	r.skip(count - 4)
}

func appendRevision(b []byte, m Revision) []byte { return m.encode(appendArray(b, 4)) }

func readRevision(r *reader) (m Revision) {
	m.decode(r, r.array())
	return m
}

// BucketLock is a struct of the protocol.
type BucketLock struct {
	DefaultRetention *DefaultRetention
}

func (m *BucketLock) encode(b []byte) []byte {
	b = appendPointer(b, m.DefaultRetention, appendDefaultRetention)
	return b
}

func (m *BucketLock) decode(r *reader, count int) {
	r.require(count, 1)
	m.DefaultRetention = readPointer(r, readDefaultRetention)
	r.skip(count - 1)
}

func appendBucketLock(b []byte, m BucketLock) []byte { return m.encode(appendArray(b, 1)) }

func readBucketLock(r *reader) (m BucketLock) {
	m.decode(r, r.array())
	return m
}

// DefaultRetention is a struct of the protocol.
type DefaultRetention struct {
	Mode       RetentionMode
	DurationMs uint64
}

func (m *DefaultRetention) encode(b []byte) []byte {
	b = appendRetentionMode(b, m.Mode)
	b = appendU64(b, m.DurationMs)
	return b
}

func (m *DefaultRetention) decode(r *reader, count int) {
	r.require(count, 2)
	m.Mode = readRetentionMode(r)
	m.DurationMs = readU64(r)
	r.skip(count - 2)
}

func appendDefaultRetention(b []byte, m DefaultRetention) []byte { return m.encode(appendArray(b, 2)) }

func readDefaultRetention(r *reader) (m DefaultRetention) {
	m.decode(r, r.array())
	return m
}

// Quota is a struct of the protocol.
type Quota struct {
	Bytes    Optional[uint64]
	Versions Optional[uint64]
}

func (m *Quota) encode(b []byte) []byte {
	b = appendOptional(b, m.Bytes, appendU64)
	b = appendOptional(b, m.Versions, appendU64)
	return b
}

func (m *Quota) decode(r *reader, count int) {
	r.require(count, 2)
	m.Bytes = readOptional(r, readU64)
	m.Versions = readOptional(r, readU64)
	r.skip(count - 2)
}

func appendQuota(b []byte, m Quota) []byte { return m.encode(appendArray(b, 2)) }

func readQuota(r *reader) (m Quota) {
	m.decode(r, r.array())
	return m
}

// CatalogList is a choice without fields.
type CatalogList uint16

// The tags of CatalogList.
const (
	CatalogListBuckets       CatalogList = 1
	CatalogListTokens        CatalogList = 2
	CatalogListGatewayTokens CatalogList = 3
)

func appendCatalogList(b []byte, m CatalogList) []byte {
	return appendU16(appendArray(b, 1), uint16(m))
}

func readCatalogList(r *reader) CatalogList {
	tag, count := r.choice()
	r.skip(count)
	return CatalogList(tag)
}

// PartPlace is a struct of the protocol.
type PartPlace struct {
	ID        uint64
	Number    uint32
	Partition uint32
	Coding    Coding
	Holders   []NodeID
}

func (m *PartPlace) encode(b []byte) []byte {
	b = appendU64(b, m.ID)
	b = appendU32(b, m.Number)
	b = appendU32(b, m.Partition)
	b = appendCoding(b, m.Coding)
	b = appendList(b, m.Holders, appendNodeID)
	return b
}

func (m *PartPlace) decode(r *reader, count int) {
	r.require(count, 5)
	m.ID = readU64(r)
	m.Number = readU32(r)
	m.Partition = readU32(r)
	m.Coding = readCoding(r)
	m.Holders = readList(r, readNodeID)
	r.skip(count - 5)
}

func appendPartPlace(b []byte, m PartPlace) []byte { return m.encode(appendArray(b, 5)) }

func readPartPlace(r *reader) (m PartPlace) {
	m.decode(r, r.array())
	return m
}

// Coding is a struct of the protocol.
type Coding struct {
	Data       uint8
	Parity     uint8
	PieceBytes uint32
}

func (m *Coding) encode(b []byte) []byte {
	b = appendU8(b, m.Data)
	b = appendU8(b, m.Parity)
	b = appendU32(b, m.PieceBytes)
	return b
}

func (m *Coding) decode(r *reader, count int) {
	r.require(count, 3)
	m.Data = readU8(r)
	m.Parity = readU8(r)
	m.PieceBytes = readU32(r)
	r.skip(count - 3)
}

func appendCoding(b []byte, m Coding) []byte { return m.encode(appendArray(b, 3)) }

func readCoding(r *reader) (m Coding) {
	m.decode(r, r.array())
	return m
}

// Part is a struct of the protocol.
type Part struct {
	ID        uint64
	Partition uint32
	Coding    Coding
	Length    uint32
	Hash      [16]byte
}

func (m *Part) encode(b []byte) []byte {
	b = appendU64(b, m.ID)
	b = appendU32(b, m.Partition)
	b = appendCoding(b, m.Coding)
	b = appendU32(b, m.Length)
	b = appendBytes16(b, m.Hash)
	return b
}

func (m *Part) decode(r *reader, count int) {
	r.require(count, 5)
	m.ID = readU64(r)
	m.Partition = readU32(r)
	m.Coding = readCoding(r)
	m.Length = readU32(r)
	m.Hash = readBytes16(r)
	r.skip(count - 5)
}

func appendPart(b []byte, m Part) []byte { return m.encode(appendArray(b, 5)) }

func readPart(r *reader) (m Part) {
	m.decode(r, r.array())
	return m
}

// UploadRequest is a struct of the protocol.
type UploadRequest struct {
	Bucket  string
	Key     string
	Upload  uint64
	Options Options
}

func (m *UploadRequest) encode(b []byte) []byte {
	b = appendName(b, m.Bucket)
	b = appendName(b, m.Key)
	b = appendU64(b, m.Upload)
	b = appendOptions(b, m.Options)
	return b
}

func (m *UploadRequest) decode(r *reader, count int) {
	r.require(count, 4)
	m.Bucket = readName(r)
	m.Key = readName(r)
	m.Upload = readU64(r)
	m.Options = readOptions(r)
	r.skip(count - 4)
}

// VersionEdit is a choice of the protocol.
type VersionEdit interface {
	Tag() VersionEditTag
	variant
}

// VersionEditTag identifies a variant of VersionEdit, and stands for one without fields.
type VersionEditTag uint16

// The tags of VersionEdit.
const (
	VersionEditRemove          VersionEditTag = 1
	VersionEditRetag           VersionEditTag = 2
	VersionEditRetain          VersionEditTag = 3
	VersionEditHold            VersionEditTag = 4
	VersionEditRemoveBypassing VersionEditTag = 5
)

func (t VersionEditTag) Tag() VersionEditTag  { return t }
func (VersionEditTag) fieldCount() int        { return 0 }
func (VersionEditTag) encode(b []byte) []byte { return b }

func appendVersionEdit(b []byte, m VersionEdit) []byte { return appendVariant(b, uint16(m.Tag()), m) }

func readVersionEdit(r *reader) VersionEdit {
	tag, count := r.choice()
	return decodeVersionEdit(r, tag, count)
}

func decodeVersionEdit(r *reader, tag uint16, count int) VersionEdit {
	switch VersionEditTag(tag) {
	case VersionEditRetag:
		return readVariant(r, new(RetagVersionEdit), count)
	case VersionEditRetain:
		return readVariant(r, new(RetainVersionEdit), count)
	case VersionEditHold:
		return readVariant(r, new(HoldVersionEdit), count)
	case VersionEditRemove, VersionEditRemoveBypassing:
	default:
		r.fail("VersionEdit has the unknown tag %d", tag)
	}
	r.skip(count)
	return VersionEditTag(tag)
}

// RetagVersionEdit is the variant Retag of VersionEdit.
type RetagVersionEdit struct {
	Prefix string
	Tags   []Tag
}

func (m *RetagVersionEdit) encode(b []byte) []byte {
	b = appendText(b, m.Prefix)
	b = appendList(b, m.Tags, appendTag)
	return b
}

func (m *RetagVersionEdit) decode(r *reader, count int) {
	r.require(count, 2)
	m.Prefix = readText(r)
	m.Tags = readList(r, readTag)
	r.skip(count - 2)
}

func (*RetagVersionEdit) Tag() VersionEditTag { return VersionEditRetag }
func (*RetagVersionEdit) fieldCount() int     { return 2 }

// RetainVersionEdit is the variant Retain of VersionEdit.
type RetainVersionEdit struct {
	Retention *Retention
	Bypass    bool
}

func (m *RetainVersionEdit) encode(b []byte) []byte {
	b = appendPointer(b, m.Retention, appendRetention)
	b = appendBool(b, m.Bypass)
	return b
}

func (m *RetainVersionEdit) decode(r *reader, count int) {
	r.require(count, 2)
	m.Retention = readPointer(r, readRetention)
	m.Bypass = readBool(r)
	r.skip(count - 2)
}

func (*RetainVersionEdit) Tag() VersionEditTag { return VersionEditRetain }
func (*RetainVersionEdit) fieldCount() int     { return 2 }

// HoldVersionEdit is the variant Hold of VersionEdit.
type HoldVersionEdit struct {
	Hold bool
}

func (m *HoldVersionEdit) encode(b []byte) []byte {
	b = appendBool(b, m.Hold)
	return b
}

func (m *HoldVersionEdit) decode(r *reader, count int) {
	r.require(count, 1)
	m.Hold = readBool(r)
	r.skip(count - 1)
}

func (*HoldVersionEdit) Tag() VersionEditTag { return VersionEditHold }
func (*HoldVersionEdit) fieldCount() int     { return 1 }

// Position is a struct of the protocol.
type Position struct {
	Buffer uint64
	Offset uint64
}

func (m *Position) encode(b []byte) []byte {
	b = appendU64(b, m.Buffer)
	b = appendU64(b, m.Offset)
	return b
}

func (m *Position) decode(r *reader, count int) {
	r.require(count, 2)
	m.Buffer = readU64(r)
	m.Offset = readU64(r)
	r.skip(count - 2)
}

func appendPosition(b []byte, m Position) []byte { return m.encode(appendArray(b, 2)) }

func readPosition(r *reader) (m Position) {
	m.decode(r, r.array())
	return m
}
