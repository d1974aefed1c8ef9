package kvorum

import (
	"bytes"
	"encoding/base64"
	"encoding/pem"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

var unknownToken = "kvorum_0123456789abcdef_" + strings.Repeat("5ec2", 16)

// findFile returns the path of the file that a setting in a folder's config.toml names.
func findFile(folder, setting string) string {
	_, rest, _ := strings.Cut(string(must(os.ReadFile(filepath.Join(folder, "config.toml")))), "\n"+setting+" = \"")
	name, _, _ := strings.Cut(rest, `"`)
	return filepath.Join(folder, name)
}

func TestASecureNodeExplainsWhatAClientLacks(t *testing.T) {
	t.Parallel()
	address, folder, token := startSecureNode(t)
	config := Config{Endpoints: []string{"tls://" + address}, CAFile: findFile(folder, "ca"), Token: token, Timeout: patience}
	client := must(Connect(t.Context(), config))
	defer client.Close()
	expectText(t, errorOf(client.Bucket("default").Put(t.Context(), "k", nil)), "right write on the bucket default, or on a prefix")

	foreign := filepath.Join(t.TempDir(), "cluster")
	runProgram(t, exec.Command(os.Getenv("KV"), "cluster", "init", "--node=n1=127.0.0.1:1", "--partitions=64", "--out="+foreign))
	foreign = filepath.Join(foreign, "client")
	for _, refused := range []Config{
		{},
		{Token: unknownToken},
		{CertificateFile: findFile(foreign, "certificate"), KeyFile: findFile(foreign, "key")},
	} {
		refused.Endpoints, refused.CAFile, refused.Timeout = config.Endpoints, config.CAFile, patience
		_, err := Connect(t.Context(), refused)
		expectError(t, err, ErrUnauthenticated)
		expectNoMatch(t, err, ErrUnreachable)
	}
	_, err := Connect(t.Context(), Config{Endpoints: []string{address}, Timeout: patience})
	expectText(t, err, address+": if the node uses TLS, set Config.CAFile")
}

func TestAnHTTPPortGetsAHintFirst(t *testing.T) {
	t.Parallel()
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	defer listener.Close()
	go func() {
		if socket, err := listener.Accept(); err == nil {
			defer socket.Close()
			io.WriteString(socket, "HTTP/1.1 400 Bad Request\r\n\r\n")
			io.Copy(io.Discard, socket)
		}
	}()
	address := listener.Addr().String()
	_, err := Connect(t.Context(), Config{Endpoints: []string{address}, Timeout: patience})
	expectText(t, err, address+": if the node uses TLS, set Config.CAFile")
}

func TestANodeIDForKVDevGetsAHint(t *testing.T) {
	t.Parallel()
	const hint = "For kv dev, leave out the node id."
	folder := filepath.Join(t.TempDir(), "cluster")
	runProgram(t, exec.Command(os.Getenv("KV"), "cluster", "init", "--node=n1=127.0.0.1:1", "--partitions=64", "--out="+folder))
	id, ca := strings.Repeat("1", 32)+"@", findFile(filepath.Join(folder, "client"), "ca")
	for prefix, hints := range map[string]int{id: 1, "tls://": 0} {
		endpoints := []string{prefix + devEndpoints[0], prefix + devEndpoints[1]}
		_, err := Connect(t.Context(), Config{Endpoints: endpoints, CAFile: ca, Timeout: patience})
		if expectError(t, err, ErrUnreachable); strings.Count(err.Error(), hint) != hints {
			t.Errorf("expected %d hints: %v", hints, err)
		}
	}
}

func TestAnEmptyListOfEndpointsDoesNotStartASearch(t *testing.T) {
	t.Setenv("XDG_CONFIG_HOME", t.TempDir())
	t.Setenv("KVORUM_ENDPOINTS", devEndpoints[0])
	for _, endpoints := range [][]string{{}, {""}} {
		expectError(t, errorOf(Connect(t.Context(), Config{Endpoints: endpoints})), ErrInvalidArgument)
	}
}

func TestPrintingShowsNoSecret(t *testing.T) {
	t.Parallel()
	const key = "-----BEGIN PRIVATE KEY-----\n5ec2\n-----END PRIVATE KEY-----"
	config := Config{Endpoints: []string{"db1:7401", unknownToken + "@db2:7401"}, Token: unknownToken, KeyFile: key}
	resolved, _, err := Config{Endpoints: devEndpoints, Token: unknownToken}.resolve()
	check(err)
	var printed strings.Builder
	for _, verb := range []string{"%v", "%+v", "%#v", "%s", "%d"} {
		// A client holds the resolved settings behind a pointer, which fmt follows after a wrong verb.
		for _, value := range []any{config, &config, struct{ settings any }{&resolved}} {
			fmt.Fprintf(&printed, verb+"\n", value)
		}
	}
	logger := slog.New(slog.NewJSONHandler(&printed, nil))
	logger.Info("connecting", "config", config, "field", struct{ KV Config }{config}, "list", []*Config{&config})
	if !strings.HasPrefix(config.Endpoints[1], unknownToken) {
		t.Error("printing has changed the endpoints")
	}
	for _, mistaken := range []Config{{File: unknownToken}, {Endpoints: devEndpoints, CAFile: key}} {
		_, err := Connect(t.Context(), mistaken)
		expectText(t, err, "the name of its file")
		fmt.Fprintln(&printed, err)
	}
	if text := printed.String(); strings.Contains(text, "5ec25ec2") || strings.Contains(text, "PRIVATE") || !strings.Contains(text, "db1") {
		t.Error(text)
	}
}

func TestASecretInBase64IsNotShownAsAPath(t *testing.T) {
	t.Parallel()
	der := bytes.Repeat([]byte("0\xff\xfe"), 16)
	for _, secret := range [][]byte{pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}), der, []byte(unknownToken)} {
		encoded := base64.StdEncoding.EncodeToString(secret)
		config := Config{Endpoints: devEndpoints, CAFile: encoded}
		_, err := Connect(t.Context(), config)
		if expectText(t, err, "the name of its file"); strings.Contains(fmt.Sprint(config, err), encoded) {
			t.Errorf("%v: %v", config, err)
		}
	}
	path := strings.Repeat("/missing", 10)
	expectText(t, errorOf(Connect(t.Context(), Config{Endpoints: devEndpoints, CAFile: path})), path)
}
