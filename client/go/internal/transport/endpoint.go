package transport

import (
	"encoding/hex"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"regexp"
	"strconv"
	"strings"

	"kvorum.internal/kvorum.git/client/go/internal/textfile"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

// Security says whether a connection uses TLS.
type Security uint8

const (
	// Either is TLS, or plaintext for a loopback address that does not speak TLS.
	Either Security = iota
	// Plain is for loopback addresses only.
	Plain
	// TLS never falls back to plaintext.
	TLS
)

// An Endpoint is a node's client port.
type Endpoint struct {
	Host string
	Port uint16
	// Node is the node that must answer there. The zero value accepts any node.
	Node     wire.NodeID
	Security Security
}

var (
	hostPattern  = regexp.MustCompile(`^[\pL\pN._-]+$`)
	tokenPattern = regexp.MustCompile(`(?i)kvorum_[0-9a-f]{16}\w*`)
	// A scheme or an address is shown in an error, but not what stands between them, which may be a password.
	userPattern = regexp.MustCompile(`^(\w+://)?.*@`)
)

// ParseEndpoints parses endpoints with commas or blanks between them, and perhaps quotes around some.
func ParseEndpoints(text string) ([]Endpoint, error) {
	var endpoints []Endpoint
	isSeparator := func(character rune) bool {
		return textfile.IsBlank(character) || strings.ContainsRune(`,'"`, character)
	}
	for word := range strings.FieldsFuncSeq(text, isSeparator) {
		endpoint, err := ParseEndpoint(word)
		if err != nil {
			return nil, err
		}
		endpoints = append(endpoints, endpoint)
	}
	return endpoints, nil
}

// ParseEndpoint parses [quic://|tls://|plain://][ID@]HOST:PORT. It treats QUIC as TLS on the same port.
func ParseEndpoint(text string) (Endpoint, error) {
	text = strings.Trim(textfile.Bare(text), "/")
	endpoint, err := parseEndpoint(text)
	if err != nil {
		return Endpoint{}, fmt.Errorf("endpoint %q: %w", WithoutSecrets(text), err)
	}
	return endpoint, nil
}

// WithoutSecrets returns an invalid endpoint as it may be shown.
func WithoutSecrets(text string) string {
	return tokenPattern.ReplaceAllString(userPattern.ReplaceAllString(text, "${1}...@"), "kvorum_...")
}

func parseEndpoint(text string) (endpoint Endpoint, err error) {
	if scheme, rest, ok := strings.Cut(text, "://"); ok {
		switch text = rest; strings.ToLower(scheme) {
		case "plain":
			endpoint.Security = Plain
		case "tls", "quic":
			endpoint.Security = TLS
		default:
			return endpoint, errors.New("the scheme must be quic://, tls:// or plain://, or none, as in 10.0.0.1:7401")
		}
	}
	if id, rest, ok := strings.Cut(text, "@"); ok {
		if endpoint.Node, ok = parseNodeID(id); !ok {
			return endpoint, errors.New("the text before '@' must be a node id of 32 hex digits, not all zero: ID@HOST:PORT")
		}
		if text = rest; endpoint.Security == Either {
			endpoint.Security = TLS
		}
	}
	host, port, err := net.SplitHostPort(text)
	number, portErr := strconv.ParseUint(port, 10, 16)
	if err != nil || portErr != nil || number == 0 {
		return endpoint, errors.New("expected a host and a port from 1 to 65535, as in 10.0.0.1:7401 or [fd00::1]:7401")
	}
	if _, err := netip.ParseAddr(host); err != nil && (!hostPattern.MatchString(host) || tokenPattern.MatchString(host)) {
		return endpoint, errors.New("the host must be a DNS name, an IPv4 address, or an IPv6 address in brackets")
	}
	endpoint.Host, endpoint.Port = host, uint16(number)
	return endpoint, nil
}

func parseNodeID(digits string) (wire.NodeID, bool) {
	id, err := hex.DecodeString(digits)
	if err != nil || len(id) != len(wire.NodeID{}) {
		return wire.NodeID{}, false
	}
	return wire.NodeID(id), wire.NodeID(id) != wire.NodeID{}
}

// NamesNode reports whether only one node may answer at the endpoint.
func (e Endpoint) NamesNode() bool { return e.Node != wire.NodeID{} }

// IsLoopback reports whether the host is a loopback address or localhost.
func (e Endpoint) IsLoopback() bool {
	address, err := netip.ParseAddr(e.Host)
	return err == nil && address.IsLoopback() || strings.EqualFold(e.Host, "localhost")
}

// Address returns HOST:PORT.
func (e Endpoint) Address() string { return net.JoinHostPort(e.Host, strconv.Itoa(int(e.Port))) }
