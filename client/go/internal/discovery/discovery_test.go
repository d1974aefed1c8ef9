package discovery

import (
	"encoding/binary"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"unicode/utf16"

	"kvorum.internal/kvorum.git/client/go/internal/transport"
)

const (
	listed     = "01000000000000000000000000000000@127.0.0.1:1"
	remembered = "02000000000000000000000000000000@db2:2"
	config     = "cluster = 'prod'\r\nca = 'ca.pem'\r\ntoken_file = 'token'\r\nendpoints = ['" + listed + "']\r\n"
)

var token = "kvorum_0123456789abcdef_" + strings.Repeat("5ec2", 16)

// setUp sets the variables, writes the files of the usual config folder, and returns that folder.
func setUp(t *testing.T, endpoints, token string, files map[string]string) string {
	home := t.TempDir()
	t.Setenv("XDG_CONFIG_HOME", home)
	t.Setenv(endpointsVariable, endpoints)
	t.Setenv(tokenVariable, token)
	folder := filepath.Join(home, "kvorum")
	os.Mkdir(folder, 0o700)
	for name, text := range files {
		if err := os.WriteFile(filepath.Join(folder, name), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return folder
}

func expect(t *testing.T, given Settings, path, endpoints, token, cluster string) Settings {
	t.Helper()
	found, err := Complete(given, path)
	want, _ := transport.ParseEndpoints(endpoints)
	if err != nil || !slices.Equal(found.Endpoints, want) || found.Token != token || found.Cluster != cluster {
		t.Errorf("found %+v, %v", found, err)
	}
	return found
}

func TestTheConfigFileIsReadInEveryEncoding(t *testing.T) {
	wide := func(order binary.ByteOrder) func(string) string {
		return func(text string) string {
			encoded, _ := binary.Append(nil, order, utf16.Encode([]rune("\ufeff"+text)))
			return string(encoded)
		}
	}
	marked := func(text string) string { return "\ufeff" + text }
	for _, encode := range []func(string) string{strings.Clone, marked, wide(binary.LittleEndian), wide(binary.BigEndian)} {
		folder := setUp(t, "", "", map[string]string{"config.toml": encode(config), "token": encode(` "` + token + "\"\r\n")})
		if found := expect(t, Settings{}, "", listed, token, "prod"); found.Identity.CA != filepath.Join(folder, "ca.pem") {
			t.Errorf("the CA is %s", found.Identity.CA)
		}
	}
}

func TestRememberedMembersCountUntilTheEndpointsAreEdited(t *testing.T) {
	for configured, want := range map[string]string{listed: listed + "," + remembered, "db9:9": listed} {
		members := "configured = ['" + configured + "']\nmembers = ['" + listed + "', '" + remembered + "', 'db3:3']"
		setUp(t, "", "", map[string]string{"config.toml": config, "token": token, "config.toml.members": members})
		expect(t, Settings{}, "", want, token, "prod")
	}
}

func TestTheFilesTokenGoesOnlyToListedOrVerifiedNodes(t *testing.T) {
	files := map[string]string{"config.toml": config, "token": token}
	setUp(t, "127.0.0.1:1, db5:5", "", files)
	expect(t, Settings{}, "", listed+",db5:5,tls://127.0.0.1:1", token, "prod")
	folder := setUp(t, "127.0.0.1:5", "", files)
	expect(t, Settings{}, "", "127.0.0.1:5", "", "")
	expect(t, Settings{}, filepath.Join(folder, "config.toml"), "127.0.0.1:5", token, "prod")
}

func TestAGivenAuthorityDoesNotVouchForTheFilesToken(t *testing.T) {
	members := "configured = ['" + listed + "']\nmembers = ['" + remembered + "']"
	files := map[string]string{"config.toml": config, "token": token, "config.toml.members": members}
	given := Settings{Identity: transport.IdentityFiles{CA: "staging.pem"}}
	for _, unlisted := range []string{"db5:5", "tls://127.0.0.1:5", "tls://127.0.0.1:1", listed + ",db5:5"} {
		folder := setUp(t, unlisted, "", files)
		expect(t, given, "", unlisted, "", "")
		expect(t, given, filepath.Join(folder, "config.toml"), unlisted, token, "prod")
	}
	setUp(t, "", "", files)
	expect(t, given, "", listed+","+remembered, token, "prod")
	setUp(t, "127.0.0.1:1", "", files)
	expect(t, given, "", listed, token, "prod")
}

func TestACompletedEndpointIsAlsoTriedWithoutItsNodeID(t *testing.T) {
	const both = listed + ",tls://127.0.0.1:1"
	setUp(t, "127.0.0.1:1", "", map[string]string{"config.toml": config, "token": token})
	expect(t, Settings{}, "", both, token, "prod")
	expect(t, Settings{Identity: transport.IdentityFiles{CA: "own.pem"}, Token: token}, "", both, token, "prod")
	t.Setenv(endpointsVariable, listed)
	expect(t, Settings{}, "", listed, token, "prod")
}

func TestGivenEndpointsIgnoreTheEnvironment(t *testing.T) {
	setUp(t, "db5:5", token, map[string]string{"config.toml": "not TOML"})
	given := Settings{Endpoints: []transport.Endpoint{{Host: "db1", Port: 1}}}
	expect(t, given, "", "db1:1", "", "")
	folder := setUp(t, "db5:5", strings.ReplaceAll(token, "5ec2", "0000"), map[string]string{"config.toml": config, "token": token})
	expect(t, given, filepath.Join(folder, "config.toml"), "db1:1", token, "prod")
}

func TestNoTokenGoesToAGuessedPort(t *testing.T) {
	setUp(t, "", "", nil)
	if found, err := Complete(Settings{}, ""); err != nil || found.Endpoints[0].Address() != "127.0.0.1:7401" {
		t.Errorf("found %+v, %v", found, err)
	}
	setUp(t, "", token, nil)
	if _, err := Complete(Settings{}, ""); err == nil {
		t.Error("a token was accepted without an endpoint")
	}
}

func TestAWrongSettingIsExplainedWithoutItsSecret(t *testing.T) {
	for text, advice := range map[string]string{
		"token = '" + token + "'":        `setting "token" is unknown`,
		token + " = 1":                   "a secret stands",
		config + "Endpoints = []":        `setting "Endpoints" is unknown`,
		config + "revoked = ''":          "revoked must be a text that is not empty",
		config + "key = '" + token + "'": "key must name a file",
		"":                               "needs endpoints",
		"endpoints = [['db1:1']]":        "needs endpoints",
		"endpoints = ['']":               "a host and a port",
		"\nca = " + token:                "line 2 is not valid TOML",
		"endpoints = '" + token + "'":    "a list of texts",
		"token_file = '" + token + "'":   "must name a file",
		config:                           "not an access token",
		"cluster = '\xff'":               "save it as UTF-8",
	} {
		folder := setUp(t, "", "", map[string]string{"config.toml": text, "token": token + "0"})
		_, err := Complete(Settings{}, "")
		message := fmt.Sprint(err)
		if !strings.Contains(message, advice) || !strings.Contains(message, folder) || strings.Contains(message, "5ec2") {
			t.Errorf("%s: %v", text, err)
		}
	}
}

func TestABrokenSourceDoesNotLeadToTheNextOne(t *testing.T) {
	setUp(t, ",", "", map[string]string{"config.toml": config, "token": token})
	if found, err := Complete(Settings{}, ""); err == nil {
		t.Errorf("a comma has led to %s", found.Origin)
	}
}

func TestOnlyAnAbsentConfigFileLeadsToTheDevPorts(t *testing.T) {
	const folder, file = "home/kvorum", "home/kvorum/config.toml"
	for name, test := range map[string]struct {
		directory, link, target string
		isAbsent                bool
	}{
		"no folder":                 {directory: "other", isAbsent: true},
		"an empty folder":           {directory: folder, isAbsent: true},
		"a link to an empty folder": {directory: "home/empty", link: folder, target: "empty", isAbsent: true},
		"a file as the folder":      {directory: "home", link: folder, target: os.DevNull, isAbsent: true},
		"a directory":               {directory: file},
		"a link to a directory":     {directory: folder, link: file, target: "."},
		"a dangling link":           {directory: folder, link: file, target: "missing"},
		"a dangling folder":         {directory: "home", link: folder, target: "missing"},
		"a dangling home":           {directory: "other", link: "home", target: "missing"},
		"a loop":                    {directory: "home", link: folder, target: "kvorum"},
	} {
		root := setUp(t, "", "", nil)
		t.Setenv("XDG_CONFIG_HOME", filepath.Join(root, "home")+"/")
		if err := os.MkdirAll(filepath.Join(root, test.directory), 0o700); err != nil {
			t.Fatal(err)
		}
		if test.link != "" {
			link(t, test.target, filepath.Join(root, test.link))
		}
		if found, err := Complete(Settings{}, ""); (err == nil) != test.isAbsent {
			t.Errorf("%s: the endpoints are from %q, %v", name, found.Origin, err)
		}
		t.Setenv(endpointsVariable, "db1:1")
		expect(t, Settings{}, "", "db1:1", "", "")
	}
}

func link(t *testing.T, target, path string) {
	if err := os.Symlink(target, path); err != nil {
		t.Fatal(err)
	}
}

func TestAPathIsRelativeToTheFolderThatALinkLeadsTo(t *testing.T) {
	folder := setUp(t, "", "", map[string]string{"config.toml": strings.Replace(config, "'token'", "'../kvorum/token'", 1), "token": token})
	linked := filepath.Join(t.TempDir(), "linked")
	link(t, folder, linked)
	expect(t, Settings{}, filepath.Join(linked, "config.toml"), listed, token, "prod")
}

func TestAGivenAuthorityKeepsTheFilesRevocationList(t *testing.T) {
	folder := setUp(t, "", "", map[string]string{"config.toml": config + "revoked = 'revoked.pem'", "token": token})
	found := expect(t, Settings{Identity: transport.IdentityFiles{CA: "own.pem"}}, "", listed, token, "prod")
	if found.Identity != (transport.IdentityFiles{CA: "own.pem", Revoked: filepath.Join(folder, "revoked.pem")}) {
		t.Errorf("the files are %+v", found.Identity)
	}
}

func TestMembersOfALaterLayoutAreRememberedForEveryEndpoint(t *testing.T) {
	for layout, want := range map[string]int{"": 0, "has_later_layout = true": 2} {
		members := "configured = ['" + listed + "']\nmembers = ['" + listed + "', '" + remembered + "']\n" + layout
		setUp(t, "db5:5", "", map[string]string{"config.toml": config, "token": token, "config.toml.members": members})
		if found := expect(t, Settings{}, "", "db5:5", token, "prod"); len(found.Grown.Members) != want {
			t.Errorf("with %q the members are %v", layout, found.Grown.Members)
		}
	}
}
