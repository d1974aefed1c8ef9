package kvorum

import (
	"cmp"
	"context"
	"errors"
	"math"
	"strconv"

	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

// A CRDT is a value that the cluster merges itself: a [Counter], [Set], [Register] or [Map], or else an [UnknownCRDT].
type CRDT interface{ isCRDT() }

// A Counter is an integer in which all concurrent changes count. Together they can take it beyond an int64.
type Counter struct {
	Negative  bool
	Magnitude uint64
}

// A Set has unique elements in ascending order. An add wins over a concurrent remove.
type Set []string

// A Register has one value, several after concurrent assignments, or none after it was cleared.
type Register [][]byte

// A Map has named fields in ascending order. A name appears twice if it was created concurrently with two types.
type Map []MapField

// A MapField is a named [Counter], [Set] or [Register].
type MapField struct {
	Name  string
	Value CRDT
}

// An UnknownCRDT stands for a type of a later version. Its number is the tag in the protocol.
type UnknownCRDT int

func (Counter) isCRDT()     {}
func (Set) isCRDT()         {}
func (Register) isCRDT()    {}
func (Map) isCRDT()         {}
func (UnknownCRDT) isCRDT() {}

// Int64 returns the counter's value, and whether it fits. If it does not, the result is the nearest int64.
func (c Counter) Int64() (value int64, fits bool) {
	if c.Negative {
		return -int64(min(c.Magnitude, 1<<63)), c.Magnitude <= 1<<63
	}
	return int64(min(c.Magnitude, math.MaxInt64)), c.Magnitude <= math.MaxInt64
}

// String returns the counter's value in decimal.
func (c Counter) String() string {
	if c.Negative {
		return "-" + strconv.FormatUint(c.Magnitude, 10)
	}
	return strconv.FormatUint(c.Magnitude, 10)
}

// Field returns the value of the first field with this name, or nil.
func (m Map) Field(name string) CRDT {
	for _, field := range m {
		if field.Name == name {
			return field.Value
		}
	}
	return nil
}

func newCRDT(joined wire.Joined) CRDT {
	switch told := joined.(type) {
	case nil:
		return nil
	case *wire.CounterJoined:
		return Counter(*told)
	case *wire.RegisterJoined:
		return Register(told.Values)
	case *wire.SetJoined:
		set := make(Set, len(told.Elements))
		for index, element := range told.Elements {
			set[index] = string(element)
		}
		return set
	case *wire.MapJoined:
		fields := make(Map, len(told.Fields))
		for index, field := range told.Fields {
			fields[index] = MapField{string(field.Name), newCRDT(field.Value)}
		}
		return fields
	}
	return UnknownCRDT(joined.Tag())
}

// A Change is an operation on a CRDT, for [Bucket.Apply].
type Change struct {
	operation wire.Operation
	err       error
}

// Increment adds to a counter. A negative amount subtracts.
func Increment(amount int64) Change {
	if amount < 0 {
		return Decrement(-uint64(amount))
	}
	return Change{operation: &wire.IncrementOperation{By: uint64(amount)}}
}

// Decrement subtracts from a counter.
func Decrement(amount uint64) Change { return Change{operation: &wire.DecrementOperation{By: amount}} }

// Add adds 1 to 1,024 elements to a set.
func Add(elements ...string) Change {
	return Change{&wire.AddOperation{Elements: toBytes(elements)}, checkItems(len(elements))}
}

// Remove removes 1 to 1,024 elements from a set. A missing element is no error.
func Remove(elements ...string) Change {
	return Change{&wire.RemoveOperation{Elements: toBytes(elements)}, checkItems(len(elements))}
}

// Assign sets a register.
func Assign(value []byte) Change { return Change{operation: &wire.AssignOperation{Value: value}} }

// Clear removes a field of a map. Use it in [Field].
func Clear() Change { return Change{operation: wire.OperationClear} }

// A FieldChange is the change of one field of a map, for [Fields].
type FieldChange struct {
	name   string
	change Change
}

// Field names the field that a change applies to. The change determines the type of a new field.
func Field(name string, change Change) FieldChange { return FieldChange{name, change} }

var errNestedMap error = &refusedLocally{
	code: ErrInvalidArgument, detail: int(wire.ArgumentRule),
	cause: errors.New("maps cannot be nested: a field is a counter, a set or a register"),
}

// Fields changes 1 to 1,024 fields of a map atomically. Each may appear once. Maps cannot be nested.
func Fields(fields ...FieldChange) Change {
	operation, err := &wire.FieldsOperation{}, checkItems(len(fields))
	for _, field := range fields {
		if _, isMap := field.change.operation.(*wire.FieldsOperation); isMap {
			err = cmp.Or(err, errNestedMap)
		}
		err = cmp.Or(err, field.change.check())
		operation.Changes = append(operation.Changes, wire.FieldChange{Name: []byte(field.name), Change: field.change.operation})
	}
	return Change{operation, err}
}

func (c Change) check() error {
	if c.operation == nil {
		return invalid("the change is empty: make it with a function such as Increment")
	}
	return c.err
}

func checkItems(count int) error { return checkCount(wire.LimitItems, count, wire.OperationItems) }

func toBytes(elements []string) [][]byte {
	converted := make([][]byte, len(elements))
	for index, element := range elements {
		converted[index] = []byte(element)
	}
	return converted
}

// An ApplyResult says that a change is durable on the requested number of nodes.
type ApplyResult struct {
	// Counter is the coordinator's value after the change. It is nil for other types, and if the token has no right to read.
	Counter *Counter
	// Owners, Fallbacks and MaybeRepeated are as in [WriteResult].
	Owners, Fallbacks int
	MaybeRepeated     bool
}

// Apply changes the CRDT of a key. The change must match the bucket's [Rule]. A missing key starts as 0 or empty.
// [Bucket.Get] returns the value in [ReadResult.CRDT].
func (b *Bucket) Apply(ctx context.Context, key string, change Change, options ...Option) (ApplyResult, error) {
	s, err := b.prepare(forApply, key, options)
	request := &wire.UpdateRequest{Bucket: b.name, Key: key, Change: change.operation, Options: s.request}
	var done *wire.UpdateResponse
	if err = cmp.Or(err, change.check()); err == nil {
		done, err = b.do[*wire.UpdateResponse](ctx, request, &s)
	}
	if err != nil {
		return ApplyResult{}, b.writeError("change", key, &request.Options, err)
	}
	counter, _ := done.Value.(*wire.CounterJoined)
	return ApplyResult{(*Counter)(counter), int(done.AckedOwners), int(done.AckedFallbacks), !done.RetryChecked}, nil
}
