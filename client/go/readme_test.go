package kvorum

import (
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

const exampleProgram = `package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"time"

	kvorum "kvorum.internal/kvorum.git/client/go"
)

func main() {
	if err := run(context.Background()); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context) error {
%s
return nil
}
`

func runProgram(t *testing.T, command *exec.Cmd) string {
	var complaints strings.Builder
	command.Stderr = &complaints
	output, err := command.Output()
	if err != nil {
		t.Fatalf("%s: %v\n%s", command, err, &complaints)
	}
	return string(output)
}

// freePorts returns the first of three free ports, below those of outgoing connections.
func freePorts() int {
	for {
		base, free := 10_000+4*rand.IntN(5_000), 0
		for port := base; port < base+3; port++ {
			if listener, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", port)); err == nil {
				listener.Close()
				free++
			}
		}
		if free == 3 {
			return base
		}
	}
}

// startSecureNode runs a cluster of one node with TLS. It returns its address, the folder with the client's files, and a token.
func startSecureNode(t *testing.T) (address, folder, token string) {
	kv, root, port := os.Getenv("KV"), filepath.Join(t.TempDir(), "cluster"), freePorts()
	runProgram(t, exec.Command(kv, "cluster", "init", fmt.Sprint("--node=n1=127.0.0.1:", port), "--partitions=64", "--out="+root))
	t.Cleanup(start(exec.Command(kv, "node", "start", filepath.Join(root, "n1"))))
	address, folder = fmt.Sprint("127.0.0.1:", port+1), filepath.Join(root, "client")
	eventually(t, func() error {
		create := exec.Command(kv, "auth", "create", "readme", "--bucket=*:read", "--config="+filepath.Join(folder, "config.toml"))
		create.Env = append(os.Environ(), "KVORUM_ENDPOINTS=", "KVORUM_TOKEN=")
		output, err := create.Output()
		token = regexp.MustCompile(`kvorum_\w{81}`).FindString(string(output))
		return err
	})
	return address, folder, token
}

// The examples run as one program. A comment after a Println is what it must print.
func TestTheExamplesOfTheReadmePrintWhatItSays(t *testing.T) {
	t.Parallel()
	readme := string(must(os.ReadFile("README.md")))
	var body, want strings.Builder
	for index, example := range regexp.MustCompile("(?s)```go\n(.*?)```").FindAllStringSubmatch(readme, -1) {
		// The first example declares the client for all others.
		if index == 0 {
			body.WriteString(example[1])
		} else {
			body.WriteString("{\n" + example[1] + "}\n")
		}
	}
	for _, printed := range regexp.MustCompile(`fmt\.Println\(.*\) // (.*\n)`).FindAllStringSubmatch(readme, -1) {
		want.WriteString(printed[1])
	}
	address, folder, token := startSecureNode(t)
	addresses := strings.NewReplacer("127.0.0.1:7401", devEndpoints[0], "db1:7401", address)
	source, program := filepath.Join(t.TempDir(), "main.go"), filepath.Join(folder, "examples")
	check(os.WriteFile(source, fmt.Appendf(nil, exampleProgram, addresses.Replace(body.String())), 0o600))
	runProgram(t, exec.Command("go", "build", "-o", program, source))

	home := t.TempDir()
	check(os.Symlink(folder, filepath.Join(home, "kvorum")))
	run := exec.Command(program)
	run.Dir, run.Env = folder, []string{"XDG_CONFIG_HOME=" + home, "KVORUM_TOKEN=" + token}
	if got := runProgram(t, run); got != want.String() {
		t.Errorf("got:\n%s\nwant:\n%s", got, &want)
	}
}
