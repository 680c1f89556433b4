package rpc

import (
	"fmt"
	"net"
	"strings"
)

// IsLocal reports whether a connection to a node stays on this machine. No name is resolved: its answer could change.
func IsLocal(address string) bool {
	host, _, err := net.SplitHostPort(address)
	return err == nil && (host == "" || strings.EqualFold(host, "localhost") || net.ParseIP(host).IsLoopback())
}

// ExposedToken explains why a node is not called.
func ExposedToken(address string) error {
	return fmt.Errorf("the token would go to %s without TLS: set VERDICT_CA and VERDICT_SERVER_NAME, or Config.Insecure", address)
}
