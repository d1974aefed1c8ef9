package main

import (
	"cmp"
	"encoding/hex"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"fmt"
	"strconv"

	kvorum "kvorum.internal/kvorum.git/client/go"
)

// hexBytes are bytes that are hex in JSON.
type hexBytes []byte

func (b hexBytes) MarshalText() ([]byte, error) { return hex.AppendEncode(nil, b), nil }

func (b *hexBytes) UnmarshalText(text []byte) (err error) {
	*b, err = hex.AppendDecode(nil, text)
	return err
}

// A request has the fields of all operations, and also serves as an item of a batch.
type request struct {
	ID     int64  `json:"id"`
	Op     string `json:"op"`
	Client string `json:"client"`
	Bucket string `json:"bucket"`
	// Key is a path in connect, and hex otherwise.
	Key   string   `json:"key"`
	Value hexBytes `json:"value"`

	Endpoints   []string `json:"endpoints"`
	CA          string   `json:"ca"`
	Certificate string   `json:"certificate"`
	Revoked     string   `json:"revoked"`
	Token       string   `json:"token"`

	Rule       kvorum.Rule `json:"rule"`
	N          int         `json:"n"`
	Versioning bool        `json:"versioning"`

	Context    *hexBytes `json:"context"`
	Sibling    bool      `json:"sibling"`
	IfRevision *uint64   `json:"if_revision,string"`

	R           *int               `json:"r"`
	W           *int               `json:"w"`
	Strict      bool               `json:"strict"`
	DeadlineMs  int64              `json:"deadline_ms"`
	Operation   kvorum.OperationID `json:"operation"`
	Retry       bool               `json:"retry"`
	Session     string             `json:"session"`
	TTLMs       *int64             `json:"ttl_ms"`
	ContentType string             `json:"content_type"`
	Tags        map[string]string  `json:"tags"`

	Items []request `json:"items"`
	// Keys is a number in load, and a list otherwise.
	Keys      jsontext.Value `json:"keys"`
	Prefix    hexBytes       `json:"prefix"`
	Limit     int            `json:"limit"`
	Delimiter hexBytes       `json:"delimiter"`
	Quorum    bool           `json:"quorum"`
	Change    []any          `json:"change"`
	Revision  uint64         `json:"revision,string"`
	Size      int64          `json:"size"`
	Start     int64          `json:"start"`
	End       *int64         `json:"end"`
	Events    int            `json:"events"`
	State     hexBytes       `json:"state"`
	Wait      bool           `json:"wait"`

	Kind       string `json:"kind"`
	Requests   int64  `json:"requests"`
	InFlight   int    `json:"in_flight"`
	ValueBytes int    `json:"value_bytes"`
}

func (r *request) key() string { return unhex(r.Key) }

func (r *request) options() (options []kvorum.Option) {
	add := func(isGiven bool, option kvorum.Option) {
		if isGiven {
			options = append(options, option)
		}
	}
	add(r.Context != nil, kvorum.Replacing(kvorum.CausalContext(orZero(r.Context))))
	add(r.Sibling, kvorum.AsSibling())
	add(r.IfRevision != nil, kvorum.IfRevision(orZero(r.IfRevision)))
	add(r.R != nil, kvorum.WithR(orZero(r.R)))
	add(r.W != nil, kvorum.WithW(orZero(r.W)))
	add(r.Strict, kvorum.WithStrict())
	add(r.DeadlineMs != 0, kvorum.WithTimeout(milliseconds(r.DeadlineMs)))
	add(r.Operation != kvorum.OperationID{}, kvorum.WithOperation(r.Operation))
	add(r.Retry, kvorum.WithRetry(cmp.Or(r.Operation, kvorum.NewOperationID())))
	add(r.TTLMs != nil, kvorum.WithTTL(milliseconds(orZero(r.TTLMs))))
	add(r.ContentType != "", kvorum.WithContentType(r.ContentType))
	add(r.Tags != nil, kvorum.WithTags(r.Tags))
	add(r.Delimiter != nil, kvorum.WithDelimiter(string(r.Delimiter)))
	add(r.Quorum, kvorum.WithQuorum())
	return options
}

func orZero[T any](pointer *T) T { return *cmp.Or(pointer, new(T)) }

// must stops the adapter if the driver has sent something that its README does not allow.
func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func unhex(digits any) string { return string(must(hex.DecodeString(digits.(string)))) }

func parseKeys[T any](keys jsontext.Value) (parsed T) {
	must(0, json.Unmarshal(keys, &parsed))
	return parsed
}

func parseChange(change []any) kvorum.Change {
	switch tag := change[0].(float64); tag {
	case 1:
		return kvorum.Increment(must(strconv.ParseInt(change[1].(string), 10, 64)))
	case 2:
		return kvorum.Decrement(must(strconv.ParseUint(change[1].(string), 10, 64)))
	case 3:
		return kvorum.Add(convert(change[1].([]any), unhex)...)
	case 4:
		return kvorum.Remove(convert(change[1].([]any), unhex)...)
	case 5:
		return kvorum.Assign([]byte(unhex(change[1])))
	case 6:
		return kvorum.Fields(convert(change[1].([]any), func(field any) kvorum.FieldChange {
			pair := field.([]any)
			return kvorum.Field(unhex(pair[0]), parseChange(pair[1].([]any)))
		})...)
	case 7:
		return kvorum.Clear()
	default:
		panic(fmt.Sprint("there is no change with the tag ", tag))
	}
}

func convert[From, To any](list []From, change func(From) To) []To {
	converted := make([]To, len(list))
	for index, element := range list {
		converted[index] = change(element)
	}
	return converted
}
