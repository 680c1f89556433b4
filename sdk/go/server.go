package verdict

import (
	"context"
	"fmt"
	"net"
	"reflect"

	"verdict/internal/participant"
)

// A Server answers the cluster's calls to participants. Several processes can serve a resource if they share its database.
type Server struct {
	client *Client
	inner  *participant.Server
}

// NewServer checks the participants' databases, and creates their tables. Then call Attach or Serve.
func (c *Client) NewServer(ctx context.Context, participants ...Participant) (*Server, error) {
	if len(participants) == 0 {
		return nil, invalid("a server needs a participant")
	}
	byName := map[string]participant.Participant{}
	for _, each := range participants {
		if !reflect.Indirect(reflect.ValueOf(each)).IsValid() {
			return nil, invalid("a participant is nil")
		}
		name, opened, err := each.open(ctx, c)
		if err != nil && name != "" {
			return nil, fmt.Errorf("verdict: cannot open the branch table of %s: %w", name, err)
		} else if err != nil {
			return nil, err
		}
		if byName[name] != nil {
			return nil, invalid("two participants need different names, and both have %s", name)
		}
		byName[name] = opened
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.servers == nil {
		return nil, ErrClosed
	}
	s := &Server{c, participant.NewServer(c.caller, byName, c.log())}
	c.servers[s] = true
	return s, nil
}

// Attach connects to the cluster, in which each resource is a "stream". It returns when the stream is open, when the
// cluster refuses it, or when ctx ends. An open stream is replaced whenever it breaks, until Close.
func (s *Server) Attach(ctx context.Context) error {
	return publicError(XID{}, s.inner.Attach(ctx))
}

// Serve answers gRPC calls until Close, for resources that the cluster has with an address.
// With TLS it presents the client's certificate, and accepts only nodes. Beyond loopback it needs TLS, or [Config.Insecure].
func (s *Server) Serve(listener net.Listener) error {
	if listener == nil {
		return invalid("the listener is nil")
	}
	address, isTCP := listener.Addr().(*net.TCPAddr)
	if isTCP && !address.IP.IsLoopback() && s.client.tls == nil && !s.client.isInsecure {
		listener.Close()
		return invalid("without TLS, any program that reaches %v could commit or cancel branches: set Config.TLS, use Attach, or set Config.Insecure", address)
	}
	return s.inner.Serve(listener, s.client.tls)
}

// Close takes no more calls. It cancels the context of running ones after two seconds, and waits until they return.
func (s *Server) Close() {
	s.inner.Close()
	s.client.mu.Lock()
	defer s.client.mu.Unlock()
	delete(s.client.servers, s)
}
