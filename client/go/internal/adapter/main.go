// Adapter lets the suite in client/conformance drive this client. The README there describes its JSON lines.
package main

import (
	"bufio"
	"context"
	"encoding/json/v2"
	"errors"
	"fmt"
	"log"
	"os"
	"sync"
	"time"

	kvorum "kvorum.internal/kvorum.git/client/go"
)

// mostLineBytes leaves room for a full batch in hex.
const mostLineBytes = 256 << 20

type object = map[string]any

// An adapter holds what the requests refer to by name.
type adapter struct {
	clients, sessions, leases sync.Map
	output                    sync.Mutex
}

func main() {
	ctx, cancel := context.WithCancel(context.Background())
	var a adapter
	var running sync.WaitGroup
	lines := bufio.NewScanner(os.Stdin)
	lines.Buffer(nil, mostLineBytes)
	for lines.Scan() {
		var r request
		if err := json.Unmarshal(lines.Bytes(), &r); err != nil {
			log.Fatal(err)
		}
		running.Go(func() { a.answer(ctx, &r) })
	}
	if err := lines.Err(); err != nil {
		log.Fatal(err)
	}
	cancel()
	running.Wait()
	for _, client := range a.clients.Range {
		client.(*kvorum.Client).Close()
	}
}

func (a *adapter) answer(ctx context.Context, r *request) {
	response := outcome(a.run(ctx, r))
	response["id"] = r.ID
	line, err := json.Marshal(response)
	if err != nil {
		log.Fatal(err)
	}
	a.output.Lock()
	defer a.output.Unlock()
	os.Stdout.Write(append(line, '\n'))
}

func (a *adapter) run(ctx context.Context, r *request) (object, error) {
	if r.Op == "connect" {
		return object{}, a.connect(ctx, r)
	}
	found, ok := a.clients.Load(r.Client)
	if !ok {
		return nil, fmt.Errorf("there is no client %q", r.Client)
	}
	c := call{request: r, adapter: a, client: found.(*kvorum.Client), options: r.options()}
	c.bucket = c.client.Bucket(r.Bucket)
	if r.Session != "" {
		session, _ := a.sessions.LoadOrStore([2]string{r.Client, r.Session}, new(kvorum.Session))
		c.options = append(c.options, kvorum.WithSession(session.(*kvorum.Session)))
	}
	// The deadline of a transfer applies to each of its requests.
	if r.DeadlineMs != 0 && r.Op != "upload" && r.Op != "download" {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, milliseconds(r.DeadlineMs))
		defer cancel()
	}
	operation, ok := operations[r.Op]
	if !ok {
		return nil, fmt.Errorf("there is no operation %q", r.Op)
	}
	return operation(c, ctx)
}

func (a *adapter) connect(ctx context.Context, r *request) error {
	client, err := kvorum.Connect(ctx, kvorum.Config{
		Endpoints:       r.Endpoints,
		CAFile:          r.CA,
		CertificateFile: r.Certificate,
		KeyFile:         r.Key,
		RevokedFile:     r.Revoked,
		Token:           r.Token,
		Timeout:         milliseconds(r.DeadlineMs),
	})
	if err == nil {
		a.clients.Store(r.Client, client)
	}
	return err
}

func milliseconds(count int64) time.Duration { return time.Duration(count) * time.Millisecond }

func outcome(result object, err error) object {
	if err == nil {
		return object{"result": result}
	}
	described := object{"message": err.Error(), "not_applied": !errors.Is(err, kvorum.ErrOutcomeUnknown)}
	if failure, ok := errors.AsType[*kvorum.Error](err); ok {
		if failure.Code != 0 {
			described["code"] = int(failure.Code)
		}
		if failure.Detail != 0 {
			described["detail"] = failure.Detail
		}
		if failure.Code == kvorum.ErrConditionFailed {
			described["revision"] = fmt.Sprint(failure.Revision)
		}
		if failure.Operation != (kvorum.OperationID{}) {
			described["operation"] = failure.Operation
		}
	}
	return object{"error": described}
}
