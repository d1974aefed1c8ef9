package kvorum

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/cluster"
	"kvorum.internal/kvorum.git/client/go/internal/discovery"
	"kvorum.internal/kvorum.git/client/go/internal/textfile"
	"kvorum.internal/kvorum.git/client/go/internal/transport"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

const defaultTimeout = 10 * time.Second

// Config says where the cluster is, and how the client proves its rights.
//
// Without Endpoints, the client finds the cluster as kv does: from KVORUM_ENDPOINTS, then ~/.config/kvorum/config.toml, then the ports
// of kv dev. The file and KVORUM_TOKEN then also supply the credentials that are not given here.
type Config struct {
	// Endpoints have the form [tls://|plain://][ID@]HOST:PORT. One that answers is enough. An empty list that is not nil is an error.
	// A bare loopback address may use plaintext, for kv dev. With tls:// or an ID it never does.
	Endpoints []string
	// File is a config file of kv to use in place of the usual one. Its credentials apply to all endpoints.
	File string

	// CAFile holds the cluster's certificate authority in PEM. Every address that is not loopback needs it.
	CAFile string
	// CertificateFile and KeyFile hold a client certificate and its private key in PEM.
	CertificateFile, KeyFile string
	// RevokedFile is a copy of the authority's revoked.pem. The nodes on that list are refused.
	// It may contain only whole X509 CRL blocks and plain text.
	RevokedFile string
	// Token is an access token, in place of a certificate.
	Token string

	// Cluster is the cluster's name. If it is set, nodes of other clusters are refused.
	Cluster string
	// Timeout limits each request, including its retries. The default is 10 seconds, and the maximum a minute.
	Timeout time.Duration
}

// Format implements [fmt.Formatter], and hides the token.
func (c Config) Format(state fmt.State, verb rune) {
	fmt.Fprintf(state, fmt.FormatString(state, verb), c.shown())
}

// LogValue implements [slog.LogValuer], and hides the token.
func (c Config) LogValue() slog.Value { return slog.AnyValue(c.shown()) }

// MarshalJSON hides the token, because a logger encodes a struct or a slice that contains a Config as JSON.
func (c Config) MarshalJSON() ([]byte, error) { return json.Marshal(c.shown()) }

// A shownConfig has no secrets, and none of the methods of a Config.
type shownConfig Config

func (c Config) shown() shownConfig {
	const hidden = "(hidden)"
	if c.Token != "" {
		c.Token = hidden
	}
	for _, path := range []*string{&c.File, &c.CAFile, &c.CertificateFile, &c.KeyFile, &c.RevokedFile} {
		if textfile.LooksSecret(*path) {
			*path = hidden
		}
	}
	c.Endpoints = slices.Clone(c.Endpoints)
	for index, text := range c.Endpoints {
		// A valid endpoint has no room for a token or a password.
		if _, err := transport.ParseEndpoints(text); err != nil {
			c.Endpoints[index] = transport.WithoutSecrets(text)
		}
	}
	return shownConfig(c)
}

// A Client is a handle to a cluster. It is safe for concurrent use, and one is enough for a program.
type Client struct {
	cluster *cluster.Cluster
}

// Connect fetches the members from the first endpoint that answers. The context limits only that: the client lives until [Client.Close].
func Connect(ctx context.Context, config Config) (*Client, error) {
	resolved, origin, err := config.resolve()
	if err != nil {
		return nil, newError(subject{op: "connect"}, nil, &refusedLocally{code: ErrInvalidArgument, cause: err})
	}
	connected, err := cluster.Connect(ctx, resolved)
	if err != nil {
		failure := cluster.AsFailure(err)
		failure.Cause = fmt.Errorf("%w (endpoints from %s)", failure.Cause, origin)
		return nil, newError(subject{op: "connect"}, nil, failure)
	}
	return &Client{connected}, nil
}

func (c Config) resolve() (resolved cluster.Config, origin string, err error) {
	if resolved.Timeout = cmp.Or(c.Timeout, defaultTimeout); !isValidTimeout(resolved.Timeout) {
		return resolved, "", fmt.Errorf("Config.Timeout is %v, but must be from 1ms to 1m", c.Timeout)
	}
	given := discovery.Settings{
		Origin:   "Config.Endpoints",
		Identity: transport.IdentityFiles{CA: c.CAFile, Certificate: c.CertificateFile, Key: c.KeyFile, Revoked: c.RevokedFile},
		Token:    c.Token,
		Cluster:  c.Cluster,
	}
	if given.Endpoints, err = transport.ParseEndpoints(strings.Join(c.Endpoints, ",")); err != nil {
		return resolved, "", err
	}
	if c.Endpoints != nil && len(given.Endpoints) == 0 {
		// An unset variable must not lead to the cluster of the config file.
		return resolved, "", errors.New("Config.Endpoints names no endpoint: give HOST:PORT, or nil to search as kv does")
	}
	found, err := discovery.Complete(given, c.File)
	if err != nil {
		return resolved, "", err
	}
	resolved.Seeds, resolved.Name, resolved.Dialer.Token = found.Endpoints, found.Cluster, new(found.Token)
	resolved.GrownMembers, resolved.MembersFile = found.Grown.Members, found.Grown.File
	resolved.GrownFrom = found.Grown.Configured
	resolved.Dialer.Identity, err = found.Identity.Load()
	return resolved, found.Origin, err
}

func isValidTimeout(timeout time.Duration) bool {
	return timeout >= time.Millisecond && timeout <= wire.LongestDeadline
}

// Close closes all connections, and waits for the client's goroutines. It always returns nil, and may be called again.
//
// Calls in progress and later ones fail with [ErrClosed]. Watches end.
// Close waits up to three seconds for an interrupted upload to remove its parts, and for an acquisition to release its lease.
// Leases are lost, and stay held until they expire: release them first.
func (c *Client) Close() error {
	c.cluster.Close()
	return nil
}

// Bucket returns a handle to a bucket. Only a request finds out whether it exists. The bucket "default" always does.
func (c *Client) Bucket(name string) *Bucket {
	return &Bucket{cluster: c.cluster, name: name, nameError: checkBucketName(name)}
}
