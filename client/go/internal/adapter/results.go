package main

import (
	"fmt"

	kvorum "kvorum.internal/kvorum.git/client/go"
)

func describeWrite(result kvorum.WriteResult, err error) (object, error) {
	return object{
		"context":       hexBytes(result.Context),
		"revision":      fmt.Sprint(result.Revision),
		"replaced":      result.Replaced,
		"acked_owners":  result.Owners,
		"retry_checked": !result.MaybeRepeated,
	}, err
}

func describeRead(result kvorum.ReadResult, err error) (object, error) {
	return object{
		"context":  hexBytes(result.Context),
		"revision": fmt.Sprint(result.Revision()),
		"complete": result.Complete,
		"versions": convert(result.Values, describeValue),
		"merged":   describeCRDT(result.CRDT),
	}, err
}

func describeValue(value kvorum.Value) object {
	described := object{"value": hexBytes(value.Bytes), "size": value.Size, "written_ms": nil, "content_type": nil, "tags": value.Tags}
	if !value.Written.IsZero() {
		described["written_ms"] = value.Written.UnixMilli()
	}
	if value.ContentType != "" {
		described["content_type"] = value.ContentType
	}
	return described
}

func describeCRDT(value kvorum.CRDT) any {
	switch value := value.(type) {
	case kvorum.Counter:
		return []any{kvorum.RuleCounter, value.String()}
	case kvorum.Set:
		return []any{kvorum.RuleSet, convert(value, func(element string) hexBytes { return hexBytes(element) })}
	case kvorum.Register:
		return []any{kvorum.RuleRegister, convert(value, func(assigned []byte) hexBytes { return assigned })}
	case kvorum.Map:
		describeField := func(field kvorum.MapField) any { return []any{hexBytes(field.Name), describeCRDT(field.Value)} }
		return []any{kvorum.RuleMap, convert(value, describeField)}
	}
	return nil
}

func describeOutcomes[T any](outcomes []kvorum.Outcome[T], describe func(T, error) (object, error)) object {
	return object{"outcomes": convert(outcomes, func(item kvorum.Outcome[T]) object { return outcome(describe(item.Result, item.Err)) })}
}
