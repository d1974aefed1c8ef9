package discovery

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/pelletier/go-toml/v2"

	"kvorum.internal/kvorum.git/client/go/internal/textfile"
	"kvorum.internal/kvorum.git/client/go/internal/transport"
)

// A configFile is the client's config.toml. The zero value stands for a missing one.
type configFile struct {
	path      string
	endpoints []transport.Endpoint
	identity  transport.IdentityFiles
	tokenFile string
	cluster   string
}

// usualPath returns where kv keeps its settings. Relative paths in these variables do not count.
func usualPath() string {
	if folder := os.Getenv("XDG_CONFIG_HOME"); filepath.IsAbs(folder) {
		return filepath.Join(folder, "kvorum", "config.toml")
	}
	if home, err := os.UserHomeDir(); err == nil && filepath.IsAbs(home) {
		return filepath.Join(home, ".config", "kvorum", "config.toml")
	}
	return ""
}

func readConfigFile(named string) (*configFile, error) {
	file := &configFile{path: cmp.Or(named, usualPath())}
	if found, err := os.Stat(file.path); named == "" && (err != nil || found.IsDir()) {
		return &configFile{}, nil
	}
	var raw struct {
		Cluster     string   `toml:"cluster"`
		Endpoints   []string `toml:"endpoints"`
		CA          string   `toml:"ca"`
		Certificate string   `toml:"certificate"`
		Key         string   `toml:"key"`
		Revoked     string   `toml:"revoked"`
		TokenFile   string   `toml:"token_file"`
	}
	text, err := textfile.Read(file.path)
	if err != nil {
		return nil, err
	}
	if err := toml.NewDecoder(strings.NewReader(text)).DisallowUnknownFields().Decode(&raw); err != nil {
		return nil, fmt.Errorf("%s: %s", file.path, describeTOMLError(err))
	}
	if file.endpoints, err = transport.ParseEndpoints(strings.Join(raw.Endpoints, ",")); err != nil {
		return nil, fmt.Errorf("%s: %w", file.path, err)
	}
	file.cluster, file.tokenFile = raw.Cluster, file.resolve(raw.TokenFile)
	file.identity = transport.IdentityFiles{
		CA:          file.resolve(raw.CA),
		Certificate: file.resolve(raw.Certificate),
		Key:         file.resolve(raw.Key),
		Revoked:     file.resolve(raw.Revoked),
	}
	if strings.HasPrefix(raw.TokenFile, "kvorum_") && len(raw.TokenFile) > 64 {
		return nil, fmt.Errorf("%s: token_file must name a file that holds the token, not the token itself", file.path)
	}
	return file, nil
}

// describeTOMLError gives only the line, because the parser's message may quote a secret.
func describeTOMLError(err error) string {
	const settings = "the settings are endpoints (a list of texts), and the texts cluster, ca, certificate, key, revoked and token_file"
	if unknown, ok := errors.AsType[*toml.StrictMissingError](err); ok {
		line, _ := unknown.Errors[0].Position()
		return fmt.Sprintf("line %d has an unknown setting: %s", line, settings)
	}
	if invalid, ok := errors.AsType[*toml.DecodeError](err); ok {
		line, _ := invalid.Position()
		return fmt.Sprintf("line %d is not valid TOML, or has the wrong type: %s", line, settings)
	}
	return "it is not valid TOML: " + settings
}

func (f *configFile) resolve(path string) string {
	if path == "" || filepath.IsAbs(path) {
		return path
	}
	return filepath.Join(filepath.Dir(f.path), path)
}

// withNodeIDs gives each bare endpoint the node id that the file lists for its address.
func (f *configFile) withNodeIDs(endpoints []transport.Endpoint) []transport.Endpoint {
	completed := slices.Clone(endpoints)
	for index, endpoint := range endpoints {
		same := slices.IndexFunc(f.endpoints, func(listed transport.Endpoint) bool { return listed.Address() == endpoint.Address() })
		if same >= 0 && endpoint.Security == transport.Either {
			completed[index] = f.endpoints[same]
		}
	}
	return completed
}

// isForeign reports whether the file does not list an endpoint, and the node there may stay unverified.
func (f *configFile) isForeign(endpoint transport.Endpoint) bool {
	isVerified := endpoint.Security == transport.TLS || f.identity.CA != "" && !endpoint.IsLoopback()
	return !isVerified && !slices.Contains(f.endpoints, endpoint)
}

// rememberedMembers returns the other members that kv has saved for this file, unless its endpoints have changed since.
func (f *configFile) rememberedMembers() []transport.Endpoint {
	path, err := filepath.EvalSymlinks(f.path)
	if err != nil || f.identity.CA == "" {
		return nil
	}
	var saved struct{ Configured, Members []string }
	if text, err := textfile.Read(path + ".members"); err != nil || toml.Unmarshal([]byte(text), &saved) != nil {
		return nil
	}
	configured, _ := transport.ParseEndpoints(strings.Join(saved.Configured, ","))
	if !slices.Equal(configured, f.endpoints) {
		return nil
	}
	members, _ := transport.ParseEndpoints(strings.Join(saved.Members, ","))
	return slices.DeleteFunc(members, func(member transport.Endpoint) bool {
		return member.Security != transport.TLS || !member.NamesNode() || slices.Contains(configured, member)
	})
}

func (f *configFile) readToken() (string, error) {
	if f.tokenFile == "" {
		return "", nil
	}
	text, err := textfile.Read(f.tokenFile)
	if err != nil {
		return "", fmt.Errorf("the token_file of %s: %w", f.path, err)
	}
	token, err := parseToken(text)
	if err == nil && token == "" {
		err = errors.New("it is empty, but must hold an access token")
	}
	if err != nil {
		return "", fmt.Errorf("%s: %w", f.tokenFile, err)
	}
	return token, nil
}
