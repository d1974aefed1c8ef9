package transport

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

var someNode = wire.NodeID{1}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// issue makes a certificate for a name. Without an issuer, it makes a CA.
func issue(name string, issuer *tls.Certificate) *tls.Certificate {
	public, private, _ := ed25519.GenerateKey(nil)
	template := &x509.Certificate{Subject: pkix.Name{CommonName: name}, NotAfter: time.Now().Add(time.Hour), DNSNames: []string{name}}
	if issuer == nil {
		template.IsCA, template.BasicConstraintsValid, template.KeyUsage = true, true, x509.KeyUsageCertSign|x509.KeyUsageCRLSign
		issuer = &tls.Certificate{Leaf: template, PrivateKey: private}
	}
	der := must(x509.CreateCertificate(rand.Reader, template, issuer.Leaf, public, issuer.PrivateKey))
	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: private, Leaf: must(x509.ParseCertificate(der))}
}

func save(t *testing.T, text string) string {
	path := filepath.Join(t.TempDir(), "file.pem")
	must(0, os.WriteFile(path, []byte(text), 0o600))
	return path
}

func toPEM(kind string, der []byte) string {
	return string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}))
}

// serve welcomes every client as someNode, over TLS if it has a config. It counts the greetings.
func serve(t *testing.T, config *tls.Config) (Endpoint, *atomic.Int32) {
	listener, greetings := must(net.Listen("tcp", "127.0.0.1:0")), new(atomic.Int32)
	endpoint := must(ParseEndpoint(listener.Addr().String()))
	if config != nil {
		listener = tls.NewListener(listener, config)
	}
	t.Cleanup(func() { listener.Close() })
	go func() {
		for socket, err := listener.Accept(); err == nil; socket, err = listener.Accept() {
			if _, err := wire.ReadBody(socket); err == nil {
				greetings.Add(1)
				socket.Write(wire.AppendGreeting(nil, &wire.WelcomeGreeting{Protocol: wire.ProtocolVersion, Node: someNode}))
			}
			socket.Close()
		}
	}()
	return endpoint, greetings
}

func TestOnlyAVerifiedNodeGetsAGreeting(t *testing.T) {
	authority, name := issue("authority", nil), someNode.String()+nodeNameSuffix
	revoked := issue(name, authority)
	entries := []x509.RevocationListEntry{{SerialNumber: revoked.Leaf.SerialNumber, RevocationTime: time.Now()}}
	list := &x509.RevocationList{Number: big.NewInt(1), RevokedCertificateEntries: entries}
	signed := must(x509.CreateRevocationList(rand.Reader, list, authority.Leaf, authority.PrivateKey.(ed25519.PrivateKey)))
	files := IdentityFiles{
		// This is how a PEM file looks after it has passed through an environment variable.
		CA:      save(t, `"`+strings.ReplaceAll(toPEM("CERTIFICATE", authority.Leaf.Raw), "\n", `\n`)+`"`),
		Revoked: save(t, toPEM("X509 CRL", signed)),
	}
	dialer := Dialer{Identity: must(files.Load())}
	for _, test := range []struct {
		certificate *tls.Certificate
		wanted      wire.NodeID
		version     uint16
		failure     string
	}{
		{certificate: issue(name, authority), wanted: someNode},
		{certificate: issue(name, authority)},
		{certificate: issue(name, authority), wanted: wire.NodeID{2}, failure: "certificate is valid for"},
		{certificate: issue(name, authority), version: tls.VersionTLS12, failure: "protocol version"},
		{certificate: issue("client.kvorum.internal", authority), failure: "not that of a node"},
		{certificate: issue(name, issue("foreign", nil)), failure: "unknown authority"},
		{certificate: revoked, failure: "revoked"},
	} {
		endpoint, greetings := serve(t, &tls.Config{Certificates: []tls.Certificate{*test.certificate}, MaxVersion: test.version})
		endpoint.Node, endpoint.Security = test.wanted, TLS
		conn, err := dialer.Dial(t.Context(), endpoint)
		if err == nil {
			conn.Close()
		}
		isGreeted := greetings.Load() > 0
		if isGreeted != (test.failure == "") || err != nil && !strings.Contains(err.Error(), test.failure) {
			t.Errorf("expected the failure %q: greeted %v, %v", test.failure, isGreeted, err)
		}
	}
}

func TestPlaintextIsOnlyForBareLoopbackEndpoints(t *testing.T) {
	identity := must(IdentityFiles{CA: save(t, toPEM("CERTIFICATE", issue("authority", nil).Leaf.Raw))}.Load())
	endpoint, greetings := serve(t, nil)
	// The unspecified address is not loopback, but leads to this test's listener.
	elsewhere := Endpoint{Host: "0.0.0.0", Port: endpoint.Port, Security: Plain}
	named := Endpoint{Host: endpoint.Host, Port: endpoint.Port, Node: someNode, Security: TLS}
	for _, dialer := range []Dialer{{}, {Identity: identity}} {
		for _, refused := range []Endpoint{elsewhere, named, must(ParseEndpoint("tls://" + endpoint.Address()))} {
			if _, err := dialer.Dial(t.Context(), refused); err == nil || greetings.Load() > 0 {
				t.Fatalf("%+v was greeted in plaintext", refused)
			}
		}
		must(dialer.Dial(t.Context(), endpoint)).Close()
		greetings.Store(0)
	}
}

func TestAWrongFileIsNamedButNotShown(t *testing.T) {
	authority := save(t, toPEM("CERTIFICATE", issue("authority", nil).Leaf.Raw))
	wrong := save(t, "-----BEGIN 5ec2e7-----\nAAAA\n-----END 5ec2e7-----")
	mistakes := []IdentityFiles{{CA: wrong}, {CA: authority, Revoked: wrong}, {CA: authority, Certificate: authority, Key: wrong}}
	for _, files := range mistakes {
		if _, err := files.Load(); err == nil || !strings.Contains(err.Error(), wrong) || strings.Contains(err.Error(), "5ec2e7") {
			t.Errorf("%+v: %v", files, err)
		}
	}
}

func TestAnAuthorityThatIsCutOffIsRefused(t *testing.T) {
	whole := toPEM("CERTIFICATE", issue("authority", nil).Leaf.Raw)
	must(IdentityFiles{CA: save(t, whole+whole)}.Load())
	if _, err := (IdentityFiles{CA: save(t, whole+whole[:100])}).Load(); err == nil {
		t.Error("the second certificate was passed over")
	}
}
