package kvorum

import (
	"bufio"
	"context"
	"encoding/json/v2"
	"errors"
	"log"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"
)

// patience is how long a test waits for anything that must happen. Only a failing test waits that long.
const patience = time.Minute

// devEndpoints are those of the cluster that all tests share.
var devEndpoints []string

func TestMain(m *testing.M) {
	if os.Getenv("KV") == "" {
		log.Fatal("set KV to the path of the kv binary")
	}
	dev := exec.Command(os.Getenv("KV"), "dev", "--nodes", "3", "--port-base", "0", "--json")
	output := must(dev.StdoutPipe())
	stop := start(dev)
	defer stop()
	var ready struct {
		Endpoints []string `json:"endpoints"`
	}
	check(json.Unmarshal(must(bufio.NewReader(output).ReadBytes('\n')), &ready))
	devEndpoints = ready.Endpoints
	client := must(Connect(context.Background(), Config{Endpoints: devEndpoints, Timeout: patience}))
	for name, settings := range map[string]BucketSettings{
		"counters":  {Rule: RuleCounter},
		"registers": {Rule: RuleConsensus},
		"histories": {Rule: RuleConsensus, Versioning: true},
	} {
		must(client.CreateBucket(context.Background(), name, settings))
	}
	client.Close()
	m.Run()
}

// start runs a server. A shell stops it at the end of a pipe that only this process holds open, so it ends even after a panic.
func start(server *exec.Cmd) (stop func()) {
	check(server.Start())
	guard := exec.Command("sh", "-c", "read line; kill $0", strconv.Itoa(server.Process.Pid))
	pipe := must(guard.StdinPipe())
	check(guard.Start())
	return func() {
		pipe.Close()
		guard.Wait()
		server.Wait()
	}
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

// connect uses the shared cluster, unless endpoints are given.
func connect(t testing.TB, endpoints ...string) *Client {
	if len(endpoints) == 0 {
		endpoints = devEndpoints
	}
	client := must(Connect(t.Context(), Config{Endpoints: endpoints, Timeout: patience}))
	t.Cleanup(func() { client.Close() })
	return client
}

// newKey returns a key that no other test or run has used.
func newKey(t testing.TB) string { return t.Name() + "/" + NewOperationID().String() }

// expectError checks that an error matches all targets, and that it leaves a write in doubt only if ErrOutcomeUnknown is among them.
func expectError(t *testing.T, err error, targets ...error) *Error {
	t.Helper()
	failure, ok := errors.AsType[*Error](err)
	if !ok {
		t.Fatalf("got %v, want an *Error that matches %v", err, targets)
	}
	for _, target := range targets {
		if !errors.Is(err, target) {
			t.Fatalf("%q does not match %q", err, target)
		}
	}
	if failure.MaybeApplied != slices.Contains(targets, error(ErrOutcomeUnknown)) {
		t.Fatalf("MaybeApplied is %v: %v", failure.MaybeApplied, err)
	}
	return failure
}

func expectNoMatch(t *testing.T, err error, targets ...error) {
	t.Helper()
	for _, target := range targets {
		if errors.Is(err, target) {
			t.Errorf("%q matches %q", err, target)
		}
	}
}

func expectText(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Errorf("%q does not say %q", err, text)
	}
}

func expectValue(t *testing.T, bucket *Bucket, key, want string) {
	t.Helper()
	if got, err := must(bucket.Get(t.Context(), key, WithStrict())).Bytes(); err != nil || string(got) != want {
		t.Fatalf("the value is %.100q, %v; want %.100q", got, err, want)
	}
}

// eventually repeats a check until it passes.
func eventually(t *testing.T, check func() error) {
	t.Helper()
	end, ticks := time.Now().Add(patience), time.Tick(20*time.Millisecond)
	for err := check(); err != nil; err = check() {
		if (<-ticks).After(end) {
			t.Fatal(err)
		}
	}
}
