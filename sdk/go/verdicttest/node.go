// Package verdicttest starts a real Verdict node for the tests of an application.
package verdicttest

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"verdict"
	"verdict/internal/xids"
)

const (
	startTimeout = time.Minute
	portAttempts = 10
)

// A Node is a cluster of one node on 127.0.0.1.
type Node struct {
	// Address is such as 127.0.0.1:20123.
	Address string
	// Client ignores the environment.
	Client *verdict.Client

	t        testing.TB
	folder   string
	process  *os.Process
	exited   chan struct{}
	exitCode int
}

// Start runs VERDICT_BINARY, or `verdict` on the PATH, until the test ends. A failed test shows the node's log.
//
// resources maps each name to "stream", "signal", "timer", the URL of a participant, or a URL that begins with
// postgres:// or mysql://. config has more lines of the node's TOML.
func Start(t testing.TB, resources map[string]string, config ...string) *Node {
	t.Helper()
	n := &Node{t: t, folder: t.TempDir()}
	t.Cleanup(func() {
		if n.Kill(); t.Failed() {
			t.Logf("the log of the Verdict node:\n%s", n.Log())
		}
	})
	var lines []string
	for name, target := range resources {
		scheme, _, _ := strings.Cut(target, "://")
		if kind := map[string]string{"postgres": "postgres", "postgresql": "postgres", "mysql": "mysql"}[scheme]; kind != "" {
			file := fmt.Sprint(len(lines), ".dsn")
			n.write(file, target)
			lines, target = append(lines, fmt.Sprintf("databases.%q.dsn_file = %q", name, file)), kind
		}
		lines = append(lines, fmt.Sprintf("resources.%q = %q", name, target))
	}
	for attempt := 1; ; attempt++ {
		// Below the ports of outgoing connections, so that it is still free at a restart.
		n.Address = fmt.Sprint("127.0.0.1:", 10_000+rand.N(22_000))
		head := fmt.Sprintf("cluster = 'test'\nnode = 1\ndata = 'data-%d'\nnodes.1 = %q\n", attempt, n.Address)
		n.write("node.toml", head+strings.Join(slices.Concat(lines, config), "\n"))
		if n.launch() {
			break
		} else if attempt == portAttempts || !n.mayHaveLostPort() {
			t.Fatal("verdicttest: the node did not start")
		}
	}
	var err error
	n.Client, err = verdict.NewClient(verdict.Config{Nodes: []string{n.Address}, IgnoreEnvironment: true})
	n.check(err)
	t.Cleanup(func() { n.check(n.Client.Close()) })
	n.waitForService()
	return n
}

func (n *Node) check(err error) {
	if n.t.Helper(); err != nil {
		n.t.Fatal("verdicttest:", err)
	}
}

func (n *Node) write(name, text string) {
	n.check(os.WriteFile(filepath.Join(n.folder, name), []byte(text), 0o600))
}

// mayHaveLostPort reports whether the node has ended with the exit code for a taken port. An invalid configuration has another.
func (n *Node) mayHaveLostPort() bool {
	select {
	case <-n.exited:
		return n.exitCode == 1
	default:
		return false
	}
}

// launch reports whether the node listens.
func (n *Node) launch() bool {
	binary := cmp.Or(os.Getenv("VERDICT_BINARY"), "verdict")
	command := exec.Command(binary, "serve", "--exit-with-parent", "--config", filepath.Join(n.folder, "node.toml"))
	// Such variables would override the file.
	command.Env = slices.DeleteFunc(os.Environ(), func(each string) bool { return strings.HasPrefix(each, "VERDICT_") })
	log, err := os.Create(filepath.Join(n.folder, "log"))
	n.check(err)
	defer log.Close()
	command.Stdout, command.Stderr = log, log
	// The node ends when this pipe does.
	_, err = command.StdinPipe()
	n.check(err)
	if err := command.Start(); err != nil {
		n.t.Fatalf("verdicttest: %v: put `verdict` on the PATH, or set VERDICT_BINARY", err)
	}
	exited := make(chan struct{})
	n.process, n.exited = command.Process, exited
	go func() { command.Wait(); n.exitCode = command.ProcessState.ExitCode(); close(exited) }()
	for timeout := time.After(startTimeout); !strings.Contains(n.Log(), "listening"); {
		select {
		case <-exited:
			return false
		case <-timeout:
			return false
		case <-time.After(10 * time.Millisecond):
		}
	}
	return true
}

func (n *Node) waitForService() {
	ctx, cancel := context.WithTimeout(context.Background(), startTimeout)
	defer cancel()
	for ; ; time.Sleep(10 * time.Millisecond) {
		if _, err := n.Client.Lookup(ctx, xids.Plain(time.Now().UnixMilli(), xids.Random())); err == nil || ctx.Err() != nil {
			n.check(err)
			return
		}
	}
}

// Kill ends the node as a crash would.
func (n *Node) Kill() {
	if n.process != nil {
		n.process.Kill()
		<-n.exited
	}
}

// Restart starts the node again with its address and its data, and returns when it serves.
func (n *Node) Restart() {
	n.t.Helper()
	if n.Kill(); !n.launch() {
		n.t.Fatal("verdicttest: the node did not start again")
	}
	n.waitForService()
}

// Log returns what the node has logged since its last start.
func (n *Node) Log() string {
	text, _ := os.ReadFile(filepath.Join(n.folder, "log"))
	return string(text)
}
