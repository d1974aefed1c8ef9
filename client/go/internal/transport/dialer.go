package transport

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

const (
	// greetingPatience limits the handshake and the greeting, which take up to three round trips. A node waits as long for them.
	greetingPatience = 5 * time.Second
	// dialPatience also covers the lookup of a name. A resolver waits five seconds for each name server that is down.
	dialPatience = 12 * time.Second
	// longestRoundTrip allows for a satellite. A slower greeting was delayed by its node, and says nothing about the link.
	longestRoundTrip = time.Second
	// portAdvice names both causes, because a port forward to a stopped node accepts a connection and then closes it.
	portAdvice = "check that the node is running and that this is its client port"
)

// A Dialer opens connections.
type Dialer struct {
	// Identity is nil if the client can only use plaintext.
	Identity *Identity
	// Token may be nil. It is a pointer, so that printing a client or a bucket cannot show it.
	Token *string
}

// A RefusedError says that a node has refused the greeting or the client's certificate.
type RefusedError struct {
	Refusal wire.Error
}

func (e *RefusedError) Error() string { return "the node refused the connection" }

// ErrNoTLS says that the handshake ended before the peer had shown a certificate.
var ErrNoTLS = errors.New("the port does not answer in TLS: " + portAdvice)

// Dial connects and exchanges greetings. The caller must then run [Conn.Serve].
func (d Dialer) Dial(ctx context.Context, endpoint Endpoint) (*Conn, error) {
	// TLS comes first even on loopback, so that a node with TLS never gets the token in plaintext.
	conn, err := d.dial(ctx, endpoint, endpoint.Security == Plain || endpoint.Security == Either && d.Identity == nil)
	if errors.Is(err, ErrNoTLS) && endpoint.Security == Either && endpoint.IsLoopback() {
		conn, err = d.dial(ctx, endpoint, true)
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", endpoint.Address(), err)
	}
	return conn, nil
}

func (d Dialer) dial(ctx context.Context, endpoint Endpoint, isPlain bool) (*Conn, error) {
	errNotLoopback := errors.New("plaintext is for loopback only: to use TLS, set " + caSetting)
	if isPlain && !endpoint.IsLoopback() {
		return nil, errNotLoopback
	}
	if !isPlain && d.Identity == nil {
		return nil, errors.New("an endpoint with tls:// or a node id uses TLS: set " + caSetting)
	}
	socket, err := (&net.Dialer{Timeout: dialPatience}).DialContext(ctx, "tcp", endpoint.Address())
	if failed, ok := errors.AsType[*net.OpError](err); ok {
		// The outer error only repeats the address.
		return nil, failed.Err
	} else if err != nil {
		return nil, err
	}
	if isPlain && !socket.RemoteAddr().(*net.TCPAddr).IP.IsLoopback() {
		socket.Close()
		return nil, errNotLoopback
	}
	ctx, cancel := context.WithTimeout(ctx, greetingPatience)
	defer cancel()
	stop := context.AfterFunc(ctx, func() { socket.Close() })
	conn, err := d.open(newMeteredSocket(socket), endpoint.Node, isPlain)
	if !stop() {
		conn, err = nil, errors.New("no greeting arrived in time")
	}
	if err != nil {
		socket.Close()
	}
	return conn, err
}

func (d Dialer) open(socket *meteredSocket, node wire.NodeID, isPlain bool) (*Conn, error) {
	var stream net.Conn = socket
	if !isPlain {
		secure := tls.Client(socket, d.Identity.config(&node))
		if err := secure.Handshake(); isForeignProtocol(err) {
			return nil, fmt.Errorf("%w (%v)", ErrNoTLS, err)
		} else if err != nil {
			return nil, err
		}
		stream = secure
	}
	greetedAt := time.Now()
	welcome, err := d.greet(stream)
	switch {
	case err == nil && node != wire.NodeID{} && welcome.Node != node:
		return nil, fmt.Errorf("another node answered: %s", welcome.Node)
	case err == nil:
		conn := newConn(socket, stream, welcome)
		conn.RoundTrip = min(time.Since(greetedAt), longestRoundTrip)
		return conn, nil
	case isPlain && (isForeignProtocol(err) || errors.Is(err, wire.ErrMalformed)):
		hint := "if the node uses TLS, set " + caSetting + "; otherwise " + portAdvice
		if d.Identity != nil {
			hint = portAdvice + ", and leave out plain:// if it uses TLS"
		}
		return nil, fmt.Errorf("%s (no greeting in plaintext: %v)", hint, err)
	}
	if _, alert, ok := strings.Cut(err.Error(), "remote error: tls: "); ok {
		if reason, ok := certificateAlerts[alert]; ok {
			return nil, &RefusedError{&wire.UnauthenticatedError{Reason: reason}}
		}
	}
	return nil, err
}

// certificateAlerts are those with which a node refuses the client's certificate. The package tls has no type for a received alert.
var certificateAlerts = map[string]wire.AccessRefusal{
	"revoked certificate":           wire.AccessRefusalRevoked,
	"expired certificate":           wire.AccessRefusalExpired,
	"certificate required":          wire.AccessRefusalNothing,
	"bad certificate":               wire.AccessRefusalWrong,
	"unsupported certificate":       wire.AccessRefusalWrong,
	"unknown certificate":           wire.AccessRefusalWrong,
	"unknown certificate authority": wire.AccessRefusalWrong,
	// This one answers a certificate from another authority of the same name.
	"error decrypting message": wire.AccessRefusalWrong,
}

// isForeignProtocol reports whether the peer has closed the connection or has answered in another protocol.
func isForeignProtocol(err error) bool {
	_, isNoRecord := errors.AsType[tls.RecordHeaderError](err)
	failed, ok := errors.AsType[*net.OpError](err)
	return isNoRecord || errors.Is(err, io.EOF) || ok && failed.Op == "read"
}

func (d Dialer) greet(stream net.Conn) (*wire.WelcomeGreeting, error) {
	hello := &wire.HelloGreeting{
		ProtocolMin: wire.ProtocolVersion,
		ProtocolMax: wire.ProtocolVersion,
		Features:    wire.Features,
	}
	if d.Token != nil {
		hello.Auth = []byte(*d.Token)
	}
	// If this write fails, the read may still find the alert that says why.
	_, _ = stream.Write(wire.AppendGreeting(nil, hello))
	body, err := wire.ReadBody(stream)
	if err != nil {
		return nil, err
	}
	greeting, err := wire.DecodeGreeting(body)
	if err != nil {
		return nil, err
	}
	if refused, ok := greeting.(*wire.RefusedGreeting); ok {
		return nil, &RefusedError{refused.Error}
	}
	welcome, ok := greeting.(*wire.WelcomeGreeting)
	if !ok || welcome.Protocol != wire.ProtocolVersion {
		return nil, errors.New("the greeting is not a welcome for this protocol version")
	}
	return welcome, nil
}
