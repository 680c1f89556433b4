package verdict

import (
	"bytes"
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"verdict/internal/rpc"
)

// Config describes how to reach a cluster. The zero value takes everything from the environment.
type Config struct {
	// Nodes are addresses such as 127.0.0.1:7401, which is the default without VERDICT_NODES.
	// The client learns the other members from them.
	Nodes []string
	// TLS is by default that of [LoadTLS] with VERDICT_CA, VERDICT_CERT, VERDICT_KEY and VERDICT_SERVER_NAME.
	TLS *tls.Config
	// Token is by default VERDICT_TOKEN.
	Token string
	// Insecure allows a token for other machines, and [Server.Serve] beyond loopback, without TLS.
	Insecure bool
	// IgnoreEnvironment disables these variables.
	IgnoreEnvironment bool
	// Timeout is how long a call is repeated. The default is ten seconds.
	Timeout time.Duration
	// DisableBranchNames keeps branches from showing their transaction in their database, as in application_name.
	// The cluster then cannot end their deadlocks, or free their locks after a timeout.
	DisableBranchNames bool
	// Logger gets warnings, and the errors of participants. The default is [slog.Default].
	Logger *slog.Logger
}

func (c *Config) complete() (err error) {
	env := func(name string) string {
		if c.IgnoreEnvironment {
			return ""
		}
		return strings.TrimSpace(os.Getenv("VERDICT_" + name))
	}
	if c.Nodes = slices.Clone(c.Nodes); len(c.Nodes) == 0 {
		c.Nodes = strings.Split(cmp.Or(env("NODES"), "127.0.0.1:7401"), ",")
	}
	for i, node := range c.Nodes {
		c.Nodes[i] = strings.TrimSpace(node)
		host, port, _ := net.SplitHostPort(c.Nodes[i])
		if number, err := strconv.ParseUint(port, 10, 16); err != nil || number == 0 || strings.ContainsAny(host, "/ ,") {
			return fmt.Errorf("%q is not the address of a node, such as 127.0.0.1:7401", node)
		}
	}
	c.Token, c.Timeout = cmp.Or(strings.TrimSpace(c.Token), env("TOKEN")), cmp.Or(c.Timeout, 10*time.Second)
	if strings.ContainsFunc(c.Token, func(r rune) bool { return r <= ' ' || r > '~' }) {
		return errors.New("the token has a character that no token has")
	}
	if c.Timeout < 0 {
		return errors.New("the timeout is negative")
	}
	if c.TLS == nil && env("CA")+env("CERT")+env("KEY")+env("SERVER_NAME") != "" {
		c.TLS, err = LoadTLS(env("CA"), env("CERT"), env("KEY"), env("SERVER_NAME"))
	}
	if i := slices.IndexFunc(c.Nodes, func(node string) bool { return !c.mayCall(node) }); i >= 0 && err == nil {
		return rpc.ExposedToken(c.Nodes[i])
	}
	return err
}

// mayCall is false if others on the network could read the token.
func (c *Config) mayCall(node string) bool {
	return c.Token == "" || c.TLS != nil || c.Insecure || rpc.IsLocal(node)
}

// LoadTLS reads the files of `verdict init` and `verdict certs create`. A client with a token needs no certificate and key.
// serverName is the name in the certificates of all nodes: nodes.shop for the cluster shop.
func LoadTLS(caFile, certFile, keyFile, serverName string) (*tls.Config, error) {
	if caFile == "" || serverName == "" {
		return nil, errors.New("TLS needs both the authority (VERDICT_CA) and the nodes' name (VERDICT_SERVER_NAME)")
	}
	authority, err := readPEM(caFile)
	if err != nil {
		return nil, err
	}
	config := &tls.Config{RootCAs: x509.NewCertPool(), ServerName: serverName}
	if !config.RootCAs.AppendCertsFromPEM(authority) {
		return nil, fmt.Errorf("%s has no certificate in PEM format", caFile)
	}
	if certFile+keyFile != "" {
		cert, certErr := readPEM(certFile)
		key, keyErr := readPEM(keyFile)
		pair, err := tls.X509KeyPair(cert, key)
		if err = cmp.Or(certErr, keyErr, err); err != nil {
			return nil, fmt.Errorf("cannot use the certificate %q with the key %q: %w", certFile, keyFile, err)
		}
		config.Certificates = []tls.Certificate{pair}
	}
	return config, nil
}

// readPEM drops the byte-order marks that editors on Windows add. A file that was joined from several has them in the middle.
func readPEM(file string) ([]byte, error) {
	data, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	if !utf8.Valid(data) {
		return nil, fmt.Errorf("%s is not UTF-8", file)
	}
	return bytes.ReplaceAll(data, []byte("\ufeff"), nil), nil
}
