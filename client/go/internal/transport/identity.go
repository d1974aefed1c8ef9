package transport

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"regexp"
	"strings"

	"kvorum.internal/kvorum.git/client/go/internal/textfile"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

const (
	alpn           = "kvorum-client/1"
	nodeNameSuffix = ".node.kvorum.internal"
	// caSetting tells a user where to name the certificate authority.
	caSetting = "Config.CAFile, or ca in the config file"
)

var (
	wholeListPattern = regexp.MustCompile(`-----BEGIN X509 CRL-----[^-]*-----END X509 CRL-----`)
	// listRemainsPattern finds the remains of a list that is damaged or in UTF-16: a NUL, a piece of a marker, or a line of base64.
	listRemainsPattern = regexp.MustCompile(`\x00|CRL-|-END|-BEGIN|[A-Za-z0-9+/]{60}`)
)

// IdentityFiles are the paths of the PEM files of an [Identity].
type IdentityFiles struct {
	CA, Certificate, Key, Revoked string
}

// An Identity is the cluster's certificate authority, which is the only trusted root, and perhaps a client certificate.
type Identity struct {
	roots       *x509.CertPool
	certificate tls.Certificate
	// revoked holds serial numbers.
	revoked map[string]bool
}

// Load reads the files. It returns nil if none is named.
func (files IdentityFiles) Load() (*Identity, error) {
	if files == (IdentityFiles{}) {
		return nil, nil
	}
	switch {
	case files.Certificate != "" && files.Key == "":
		return nil, errors.New("the client certificate has no key: set Config.KeyFile, or key in the config file")
	case files.Certificate == "" && files.Key != "":
		return nil, errors.New("the key has no client certificate: set Config.CertificateFile, or certificate in the config file")
	case files.CA == "":
		return nil, errors.New("a client certificate or a revocation list needs the cluster's authority: set " + caSetting)
	}
	identity := &Identity{roots: x509.NewCertPool(), revoked: map[string]bool{}}
	err := identity.loadRoots(files.CA)
	if err != nil {
		return nil, err
	}
	if files.Certificate != "" {
		if identity.certificate, err = loadKeyPair(files.Certificate, files.Key); err != nil {
			return nil, err
		}
	}
	if files.Revoked != "" {
		if err := identity.loadRevoked(files.Revoked); err != nil {
			return nil, err
		}
	}
	return identity, nil
}

func loadKeyPair(certificatePath, keyPath string) (tls.Certificate, error) {
	certificate, certificateErr := textfile.ReadPEM(certificatePath)
	key, keyErr := textfile.ReadPEM(keyPath)
	if err := errors.Join(certificateErr, keyErr); err != nil {
		return tls.Certificate{}, err
	}
	pair, err := tls.X509KeyPair(textfile.TidyPEM(certificate), textfile.TidyPEM(key))
	if err != nil {
		// The library's error may quote parts of the key's file.
		return pair, fmt.Errorf("%s and %s must be a certificate and its own private key, in PEM", certificatePath, keyPath)
	}
	return pair, nil
}

// decodeBlocks returns the PEM blocks of one kind in a text. There must be at least one, and all must be intact.
func decodeBlocks(text, kind, what string) (blocks [][]byte, err error) {
	for block, rest := pem.Decode(textfile.TidyPEM(text)); block != nil; block, rest = pem.Decode(rest) {
		if block.Type == kind {
			blocks = append(blocks, block.Bytes)
		}
	}
	// The PEM decoder passes over a damaged block in silence.
	if len(blocks) == 0 || len(blocks) != strings.Count(text, "BEGIN "+kind) || len(blocks) != strings.Count(text, "END "+kind) {
		return nil, fmt.Errorf("a %s is missing or damaged: expected PEM from BEGIN %s to END %[2]s", what, kind)
	}
	return blocks, nil
}

func (i *Identity) loadRoots(path string) error {
	text, err := textfile.ReadPEM(path)
	if err != nil {
		return err
	}
	blocks, err := decodeBlocks(text, "CERTIFICATE", "CA certificate")
	if err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	for _, block := range blocks {
		root, err := x509.ParseCertificate(block)
		if err != nil {
			return fmt.Errorf("%s: a CA certificate is damaged: %w", path, err)
		}
		i.roots.AddCert(root)
	}
	return nil
}

// loadRevoked does not check the lists' signatures: the file is as trusted as that of the CA, and can only refuse more nodes.
// It refuses anything that may be a damaged list, because passing over one would admit a revoked node.
func (i *Identity) loadRevoked(path string) error {
	text, err := textfile.ReadPEM(path)
	if err != nil {
		return err
	}
	blocks, err := decodeBlocks(text, "X509 CRL", "revocation list")
	if err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	if listRemainsPattern.MatchString(wholeListPattern.ReplaceAllString(text, "\n")) {
		return fmt.Errorf("%s: a revocation list is damaged or in another encoding: expected only X509 CRL blocks and plain text", path)
	}
	for _, block := range blocks {
		list, err := x509.ParseRevocationList(block)
		if err == nil && len(list.Raw) != len(block) {
			err = errors.New("other bytes follow it in its block")
		}
		if err != nil {
			return fmt.Errorf("%s: the revocation list is damaged: %w", path, err)
		}
		for _, entry := range list.RevokedCertificateEntries {
			i.revoked[entry.SerialNumber.String()] = true
		}
	}
	return nil
}

// config returns the settings for one connection to a node. If the node's id is zero, the handshake fills it in.
func (i *Identity) config(node *wire.NodeID) *tls.Config {
	config := &tls.Config{
		MinVersion: tls.VersionTLS13,
		NextProtos: []string{alpn},
		// The built-in check needs the name in advance. VerifyConnection runs the same verifier, before the client sends its certificate.
		InsecureSkipVerify:   true,
		VerifyConnection:     func(state tls.ConnectionState) error { return i.verify(state.PeerCertificates, node) },
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &i.certificate, nil },
	}
	if *node != (wire.NodeID{}) {
		config.ServerName = node.String() + nodeNameSuffix
	}
	return config
}

func (i *Identity) verify(chain []*x509.Certificate, node *wire.NodeID) error {
	leaf, intermediates := chain[0], x509.NewCertPool()
	for _, certificate := range chain[1:] {
		intermediates.AddCert(certificate)
	}
	if *node == (wire.NodeID{}) {
		var ok bool
		if *node, ok = certifiedNode(leaf); !ok {
			return errors.New("its certificate is not that of a node")
		}
	}
	options := x509.VerifyOptions{Roots: i.roots, Intermediates: intermediates, DNSName: node.String() + nodeNameSuffix}
	if _, err := leaf.Verify(options); err != nil {
		return err
	}
	if i.revoked[leaf.SerialNumber.String()] {
		return errors.New("its certificate is revoked")
	}
	return nil
}

func certifiedNode(leaf *x509.Certificate) (wire.NodeID, bool) {
	for _, name := range leaf.DNSNames {
		if digits, ok := strings.CutSuffix(name, nodeNameSuffix); ok {
			return parseNodeID(digits)
		}
	}
	return wire.NodeID{}, false
}
