package transport

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/binary"
	"encoding/pem"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"
	"unicode/utf16"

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

// revoke makes a revocation list with one entry.
func revoke(revoked, authority *tls.Certificate) []byte {
	entries := []x509.RevocationListEntry{{SerialNumber: revoked.Leaf.SerialNumber, RevocationTime: time.Now()}}
	list := &x509.RevocationList{Number: big.NewInt(1), RevokedCertificateEntries: entries}
	return must(x509.CreateRevocationList(rand.Reader, list, authority.Leaf, authority.PrivateKey.(ed25519.PrivateKey)))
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
	files := IdentityFiles{
		// This is how a PEM file looks after it has passed through an environment variable.
		CA:      save(t, `"`+strings.ReplaceAll(toPEM("CERTIFICATE", authority.Leaf.Raw), "\n", `\n`)+`"`),
		Revoked: save(t, toPEM("X509 CRL", revoke(revoked, authority))),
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

func TestAPortThatOnlyClosesMayLeadToAStoppedNode(t *testing.T) {
	identity := must(IdentityFiles{CA: save(t, toPEM("CERTIFICATE", issue("authority", nil).Leaf.Raw))}.Load())
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	defer listener.Close()
	go func() {
		for socket, err := listener.Accept(); err == nil; socket, err = listener.Accept() {
			socket.Close()
		}
	}()
	for scheme, dialer := range map[string]Dialer{"tls://": {Identity: identity}, "": {Identity: identity}, "plain://": {}} {
		_, err := dialer.Dial(t.Context(), must(ParseEndpoint(scheme+listener.Addr().String())))
		if err == nil || !strings.Contains(err.Error(), "the node is running") {
			t.Errorf("%q: %v", scheme, err)
		}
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
	for _, rest := range []string{whole[:100], whole[100:]} {
		if _, err := (IdentityFiles{CA: save(t, whole+rest)}).Load(); err == nil {
			t.Errorf("the second certificate was passed over: %s", rest)
		}
	}
}

func TestNoListInARevocationFileIsPassedOver(t *testing.T) {
	const begin, end = "-----BEGIN X509 CRL-----\n", "-----END X509 CRL-----\n"
	authority := issue("authority", nil)
	firstDER, secondDER := revoke(issue("first", authority), authority), revoke(issue("second", authority), authority)
	first, second, ca := toPEM("X509 CRL", firstDER), toPEM("X509 CRL", secondDER), toPEM("CERTIFICATE", authority.Leaf.Raw)
	load := func(text string) (*Identity, error) {
		return IdentityFiles{CA: save(t, ca), Revoked: save(t, text)}.Load()
	}
	wide := func(text string) string {
		return string(must(binary.Append(nil, binary.LittleEndian, utf16.Encode([]rune(text)))))
	}
	for name, text := range map[string]string{
		"comments":    "# Größere Liste\n" + first + "\n----- the CRL of May -----\n\ufeff" + second,
		"no new line": strings.TrimSpace(first) + second,
		"escapes":     strconv.Quote(strings.ReplaceAll(first+second, "\n", "\r\n")),
		"UTF-16":      wide("\ufeff" + first + "\ufeff" + second),
	} {
		if identity, err := load(text); err != nil || len(identity.revoked) != 2 {
			t.Errorf("%s: not both lists were read: %v", name, err)
		}
	}
	for name, text := range map[string]string{
		"no BEGIN":           first + strings.TrimPrefix(second, begin),
		"no END":             first + strings.TrimSuffix(second, end),
		"neither":            first + strings.TrimSuffix(strings.TrimPrefix(second, begin), end),
		"a cut BEGIN":        first + begin[:12],
		"a cut END":          first + end[12:],
		"four dashes":        first + strings.ReplaceAll(second, "-----", "----"),
		"another label":      first + strings.ReplaceAll(second, "X509 CRL", "CRL"),
		"a certificate":      first + ca,
		"one block for both": toPEM("X509 CRL", slices.Concat(firstDER, secondDER)),
		"UTF-16 after UTF-8": first + wide(second),
		"UTF-8 after UTF-16": wide("\ufeff"+first) + second + strings.Repeat("\n", len(second)%2),
	} {
		if _, err := load(text); err == nil {
			t.Errorf("%s: the file was accepted", name)
		}
	}
}
