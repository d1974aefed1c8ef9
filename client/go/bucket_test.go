package kvorum

import (
	"bytes"
	"errors"
	"math"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

func errorOf[T any](_ T, err error) error { return err }

func TestBadInputIsExplainedAndNotSent(t *testing.T) {
	t.Parallel()
	relay, client := startRelay(t)
	ctx, bucket := t.Context(), client.Bucket("default")
	for advice, err := range map[string]error{
		"this one has 0":               errorOf(bucket.Put(ctx, "", nil)),
		"this one has 4097":            errorOf(bucket.Get(ctx, strings.Repeat("k", 4097))),
		"a bucket's name":              errorOf(client.Bucket("Carts").Delete(ctx, "k")),
		"WithTTL does not apply":       errorOf(bucket.Get(ctx, "k", WithTTL(time.Hour))),
		"IfAbsent does not apply":      errorOf(bucket.Update(ctx, "k", nil, IfAbsent())),
		"only one of":                  errorOf(bucket.Put(ctx, "k", nil, AsSibling(), IfAbsent())),
		"must not be negative":         errorOf(bucket.Put(ctx, "k", nil, WithTTL(-1))),
		"is 60ns, but must be 0 or":    errorOf(bucket.Put(ctx, "k", nil, WithTTL(60))),
		"item 0: the time to live":     errorOf(bucket.PutBatch(ctx, []BatchItem{{Key: "k", Options: []Option{WithTTL(60)}}})),
		"is 3.6µs, but must be 0":      errorOf(client.CreateBucket(ctx, "b", BucketSettings{TTL: 3600})),
		"of a lease is 30ns":           errorOf(bucket.Acquire(ctx, "k", WithTTL(30))),
		`put "" in bucket "default": `: errorOf(bucket.Put(ctx, "", nil)),
		`get "k" in bucket "": `:       errorOf(client.Bucket("").Get(ctx, "k")),
		`create bucket "": `:           errorOf(client.CreateBucket(ctx, "", BucketSettings{})),
		"maps cannot be nested":        errorOf(bucket.Apply(ctx, "k", Fields(Field("f", Fields(Field("g", Increment(1))))))),
		"the state must be nil":        errorOf(bucket.Watch("", []byte{})),
		"the complete bytes":           errorOf(bucket.Watch("", wire.EncodeWatchState(map[string][16]byte{"": {1}}))),
		"must be UTF-8":                errorOf(bucket.Put(ctx, "k", nil, WithTags(map[string]string{"a": "\xff"}))),
		"id is zero":                   errorOf(bucket.Put(ctx, "k", nil, WithOperation(OperationID{}))),
		"from 1ms to 1m":               errorOf(bucket.Get(ctx, "k", WithTimeout(10))),
		"the change is empty":          errorOf(bucket.Apply(ctx, "k", Fields(Field("f", Change{})))),
		"item 1: a key has":            errorOf(bucket.GetBatch(ctx, []string{"k", ""})),
		"at least one item":            errorOf(bucket.GetBatch(ctx, nil)),
		"reader is nil":                errorOf(bucket.Upload(ctx, "k", nil)),
		"reversed":                     errorOf(bucket.Open(ctx, "k", WithRange(2, 1))),
		"Watch.State":                  errorOf(bucket.Watch("", []byte("{}"))),
		"at least 1s":                  errorOf(bucket.Acquire(ctx, "k", WithTTL(time.Millisecond))),
		"N must be from 1 to 5":        errorOf(client.CreateBucket(ctx, "b", BucketSettings{N: 6})),
		"names no endpoint":            errorOf(Connect(ctx, Config{Endpoints: []string{""}})),
		"not an access token":          errorOf(Connect(ctx, Config{Endpoints: []string{relay.address}, Token: "secret"})),
		"Config.CertificateFile":       errorOf(Connect(ctx, Config{Endpoints: []string{relay.address}, KeyFile: "client.key"})),
		"Config.KeyFile":               errorOf(Connect(ctx, Config{Endpoints: []string{relay.address}, CertificateFile: "c.pem"})),
		"Config.CAFile":                errorOf(Connect(ctx, Config{Endpoints: []string{relay.address}, RevokedFile: "r.pem"})),
	} {
		if expectError(t, err, ErrInvalidArgument); !strings.Contains(err.Error(), advice) {
			t.Errorf("%q does not say %q", err, advice)
		}
	}
	if sent := relay.requests[wire.Request](); len(sent) > 0 {
		t.Errorf("%T was sent", sent[0])
	}
}

func TestBytesNeedsExactlyOneSmallValue(t *testing.T) {
	t.Parallel()
	ctx, bucket, key := t.Context(), connect(t).Bucket("default"), newKey(t)
	expectError(t, errorOf(must(bucket.Get(ctx, key)).Bytes()), ErrNotFound)
	expectError(t, errorOf(bucket.Delete(ctx, key)), ErrNotFound)
	must(bucket.Put(ctx, key, []byte("a")))
	expectError(t, errorOf(must(bucket.Stat(ctx, key)).Bytes()), ErrInvalidArgument)
	must(bucket.Put(ctx, key, []byte("a"), AsSibling()))
	expectError(t, errorOf(must(bucket.Get(ctx, key)).Bytes()), ErrSiblings)
	must(bucket.Merge(ctx, key, func(siblings [][]byte) ([]byte, error) { return bytes.Join(siblings, nil), nil }))
	expectValue(t, bucket, key, "aa")
}

func TestMergeKeepsAWriteThatItHasNotSeen(t *testing.T) {
	t.Parallel()
	ctx, bucket, key := t.Context(), connect(t).Bucket("default"), newKey(t)
	must(bucket.Merge(ctx, key, func([][]byte) ([]byte, error) { return nil, errorOf(bucket.Put(ctx, key, []byte("concurrent"))) }))
	if read := must(bucket.Get(ctx, key)); len(read.Values) != 2 {
		t.Errorf("the key has %d values", len(read.Values))
	}
}

func TestUpdateStartsOverKeepsMetadataAndStopsAtTheCallersError(t *testing.T) {
	t.Parallel()
	ctx, bucket, key := t.Context(), connect(t).Bucket("registers"), newKey(t)
	must(bucket.Update(ctx, key, func(old []byte) ([]byte, error) {
		if old == nil {
			must(bucket.Put(ctx, key, []byte{}, WithContentType("text/plain"), WithTags(map[string]string{"a": "b", ":etag": "c"})))
			return []byte("lost"), nil
		}
		return append(old, '!'), nil
	}))
	own := errors.New("not today")
	expectError(t, errorOf(bucket.Update(ctx, key, func([]byte) ([]byte, error) { return nil, own })), own)
	value := must(bucket.Get(ctx, key)).Values[0]
	if string(value.Bytes) != "!" || value.ContentType != "text/plain" || len(value.Tags) != 1 {
		t.Errorf("the value is %+v", value)
	}
}

func TestAFailedBatchIsRetriedUnderOneID(t *testing.T) {
	t.Parallel()
	relay, client := startRelay(t)
	ctx, bucket := t.Context(), client.Bucket("default")
	items := []BatchItem{
		{newKey(t), []byte("a"), []Option{AsSibling()}},
		{newKey(t), []byte("b"), []Option{AsSibling(), WithContentType("x/y")}},
	}
	relay.once(func(e *exchange, _ *wire.BatchPutRequest) {
		e.forward()
		e.answer(wire.ResponseDone)
	})
	failure := expectError(t, errorOf(bucket.PutBatch(ctx, items)), ErrOutcomeUnknown)
	must(bucket.PutBatch(ctx, items, WithRetry(failure.Operation)))
	read := must(bucket.GetBatch(ctx, []string{items[0].Key, items[1].Key}, WithR(3)))
	if len(read[0].Result.Values) != 1 || len(read[1].Result.Values) != 1 || read[1].Result.Values[0].ContentType != "x/y" {
		t.Errorf("the keys have %+v", read)
	}
}

func TestOnlyTheStaleItemsOfABatchAreSentAgainAndDoubtCoversAll(t *testing.T) {
	t.Parallel()
	relay, client := startRelay(t)
	items := []BatchItem{{Key: newKey(t)}, {Key: newKey(t)}}
	refusals := &wire.BatchPutResponse{Outcomes: []wire.PutOutcome{
		&wire.FailedPutOutcome{Error: wire.ErrorDiskFull},
		&wire.FailedPutOutcome{Error: &wire.StaleOperationError{TimeUs: uint64(time.Now().UnixMicro())}},
	}}
	relay.once(func(e *exchange, _ *wire.BatchPutRequest) { e.answer(refusals) })
	outcomes := must(client.Bucket("registers").PutBatch(t.Context(), items))
	if expectError(t, outcomes[0].Err, ErrDiskFull); outcomes[1].Err != nil || outcomes[1].Result.Revision == 0 {
		t.Errorf("the stale item has %+v", outcomes[1])
	}
	relay.play(func(e *exchange) {
		if e.request.(*wire.BatchPutRequest).Options.Retry {
			e.answer(refusals)
		} else {
			e.cut()
		}
	})
	for _, outcome := range must(client.Bucket("registers").PutBatch(t.Context(), items)) {
		expectError(t, outcome.Err, ErrOutcomeUnknown)
	}
}

func TestABatchOverOneFrameIsRefusedAndTheConnectionSurvives(t *testing.T) {
	t.Parallel()
	_, client := startRelay(t)
	items := slices.Repeat([]BatchItem{{Key: "k", Value: make([]byte, wire.ValueBytes)}}, 17)
	expectText(t, expectError(t, errorOf(client.Bucket("default").PutBatch(t.Context(), items)), ErrTooLarge), "bytes in the request")
	expectText(t, errorOf(client.Bucket("default").GetBatch(t.Context(), make([]string, 2000))), "2000 items in the batch")
	must(client.Bucket("default").Get(t.Context(), "k"))
}

func TestEachRequestOfASessionHasTheTokenOfTheOneBefore(t *testing.T) {
	t.Parallel()
	relay, client := startRelay(t)
	relay.play(func(e *exchange) {
		token := append(slices.Clone(e.request.(*wire.InSessionRequest).Session), '+')
		e.answer(&wire.InSessionResponse{Session: token, Response: &wire.GetResponse{}})
	})
	session := ResumeSession([]byte("start"))
	var callers sync.WaitGroup
	for range 8 {
		callers.Go(func() { must(client.Bucket("default").Get(t.Context(), "k", WithSession(session))) })
	}
	if callers.Wait(); string(session.Token()) != "start++++++++" {
		t.Errorf("the token is %q", session.Token())
	}
}

func TestAListingFetchesNoPageAfterTheLoopEnds(t *testing.T) {
	t.Parallel()
	relay, client := startRelay(t)
	relay.play(func(e *exchange) {
		e.answer(&wire.ListResponse{Items: []wire.Item{{Key: "b"}}, Prefixes: []string{"a/"}, Next: wire.Some("b")})
	})
	var keys []string
	for entry, err := range client.Bucket("default").List(t.Context(), "") {
		if keys = append(keys, must(entry, err).Key); len(keys) == 3 {
			break
		}
	}
	if pages := relay.requests[*wire.ListRequest](); len(pages) != 2 || pages[1].After.Value != "b" || keys[0] != "a/" {
		t.Errorf("%d pages have given %q", len(pages), keys)
	}
}

func TestACounterBeyondAnInt64SaysSo(t *testing.T) {
	if value, fits := (Counter{Negative: true, Magnitude: 1 << 63}).Int64(); value != math.MinInt64 || !fits {
		t.Errorf("the lowest counter is %d, %v", value, fits)
	}
	if value, fits := (Counter{Magnitude: 1 << 63}).Int64(); value != math.MaxInt64 || fits {
		t.Errorf("2^63 is %d, %v", value, fits)
	}
}

func TestUpdateAndMergeWriteOnlyWhatTheyCanReadAgain(t *testing.T) {
	t.Parallel()
	ctx, bucket, key := t.Context(), connect(t).Bucket("registers"), newKey(t)
	write := func(size int) []error {
		return []error{
			errorOf(bucket.Update(ctx, key, func([]byte) ([]byte, error) { return make([]byte, size), nil })),
			errorOf(bucket.Merge(ctx, key, func([][]byte) ([]byte, error) { return make([]byte, size), nil })),
		}
	}
	check(errors.Join(write(wire.ValueBytes)...))
	for _, err := range write(wire.ValueBytes + 1) {
		expectError(t, err, ErrTooLarge)
	}
	must(bucket.Put(ctx, key, make([]byte, wire.ValueBytes+1)))
	for _, err := range write(1) {
		expectText(t, expectError(t, err, ErrLargeValue), "Put with Replacing")
	}
	expectError(t, errorOf(bucket.TryAcquire(ctx, key)), ErrLeaseHeld)
	must(bucket.Put(ctx, key, nil, Replacing(must(bucket.Get(ctx, key, WithLargeValues())).Context)))
}

func TestAnUncertainUpdateAdvisesAReadAndARefusedRetryKeepsTheDoubt(t *testing.T) {
	t.Parallel()
	relay, client := startRelay(t)
	ctx, bucket, key, retry := t.Context(), client.Bucket("registers"), newKey(t), WithRetry(NewOperationID())
	relay.once(func(e *exchange, _ *wire.PutRequest) { e.answer(wire.ResponseDone) })
	failure := expectError(t, errorOf(bucket.Update(ctx, key, func([]byte) ([]byte, error) { return nil, nil })), ErrOutcomeUnknown)
	expectText(t, failure, "read the key")
	for _, err := range []error{
		errorOf(bucket.Update(ctx, key, nil, retry)),
		errorOf(bucket.Merge(ctx, key, nil, retry)),
		errorOf(bucket.Put(ctx, key, nil, WithRetry(failure.Operation))),
		errorOf(bucket.PutBatch(ctx, []BatchItem{{Key: key, Options: []Option{retry}}})),
	} {
		if expectError(t, err, ErrInvalidArgument, ErrOutcomeUnknown).Operation != (OperationID{}) {
			t.Errorf("%q offers an id that no attempt has had", err)
		}
	}
}

func TestAWriteAgainstTheRuleIsToldWhatTheBucketTakes(t *testing.T) {
	t.Parallel()
	ctx, client := t.Context(), connect(t)
	for advice, err := range map[string]error{
		"rule counter takes only":   errorOf(client.Bucket("counters").Put(ctx, "k", nil)),
		"Increment or Decrement":    errorOf(client.Bucket("counters").Apply(ctx, "k", Add("a"))),
		"rule siblings takes Put":   errorOf(client.Bucket("default").Apply(ctx, "k", Increment(1))),
		"Add or Remove, and no TTL": errorOf(client.CreateBucket(ctx, "expiring", BucketSettings{Rule: RuleSet, TTL: time.Hour})),
	} {
		expectText(t, expectError(t, err, ErrInvalidArgument), advice)
	}
}

func TestADeleteOfNothingIsAsDocumented(t *testing.T) {
	t.Parallel()
	ctx, client, key := t.Context(), connect(t), newKey(t)
	plain, versioned := client.Bucket("default"), client.Bucket("histories")
	expectNoMatch(t, expectError(t, errorOf(plain.Delete(ctx, key)), ErrNotFound), ErrInvalidArgument)
	written := must(plain.Put(ctx, key, nil))
	expectError(t, errorOf(plain.Delete(ctx, key, Replacing(nil))), ErrNotFound)
	for range 2 {
		must(plain.Delete(ctx, key, Replacing(written.Context)))
	}
	expectError(t, errorOf(versioned.Delete(ctx, key, Replacing(nil))), ErrNotFound)
	must(versioned.Delete(ctx, key))
	if versions := must(versioned.Versions(ctx, key)); len(versions) != 1 || !versions[0].IsMarker {
		t.Errorf("the versions are %+v", versions)
	}
}

func TestAConsensusBucketIgnoresRAndHasNoSiblings(t *testing.T) {
	t.Parallel()
	ctx, bucket, key := t.Context(), connect(t).Bucket("registers"), newKey(t)
	must(bucket.Put(ctx, key, nil, AsSibling()))
	expectError(t, errorOf(bucket.Put(ctx, key, nil, AsSibling())), ErrConditionFailed)
	if !must(bucket.Get(ctx, key, WithR(1))).Exists() {
		t.Error("the read has missed the write")
	}
}
