package verdict

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/http/httptrace"
	"sync/atomic"
)

// Transport sends the transaction in a request's context along, and refuses a request without one. base may be nil. Use it only
// for your own services.
//
// It reads each response into memory. After a call that fails, or has the status 408, 429 or at least 500, the transaction
// cannot commit.
func Transport(base http.RoundTripper) http.RoundTripper { return newTransport(base, false) }

// OptionalTransport is like [Transport], and sends a request outside of a transaction as it is.
func OptionalTransport(base http.RoundTripper) http.RoundTripper { return newTransport(base, true) }

func newTransport(base http.RoundTripper, isOptional bool) transport {
	if base == nil {
		base = http.DefaultTransport
	}
	return transport{base, isOptional}
}

type transport struct {
	base       http.RoundTripper
	isOptional bool
}

func (t transport) RoundTrip(request *http.Request) (*http.Response, error) {
	call, err := t.begin(request)
	if err != nil {
		if request.Body != nil {
			request.Body.Close()
		}
		return nil, err
	}
	if call == nil {
		return t.base.RoundTrip(request)
	}
	response, err := t.send(request, call)
	if err != nil {
		return nil, err
	}
	found := response.Header.Values(votesHeader)
	if err := holdBody(response); err != nil {
		call.fail(err, found)
		return nil, err
	}
	if err := call.finish(request.Context(), httpReply(response.StatusCode, response.Header), found); err != nil {
		return nil, err
	}
	return response, nil
}

func (t transport) begin(request *http.Request) (*outgoingCall, error) {
	from, s := request.Response, positionOf(request.Context()).scope
	if s != nil && from != nil && from.Request != nil && from.Request.URL.Host != request.URL.Host {
		return nil, s.fail(invalid("a transaction follows no redirect to another host"))
	}
	// The query may have secrets.
	target := request.URL.Host + request.URL.EscapedPath()
	return beginCall(request.Context(), target, t.isOptional, func() string { return identifyHTTP(request) })
}

// send ends the call if it returns an error.
func (t transport) send(request *http.Request, call *outgoingCall) (*http.Response, error) {
	// net/http repeats a request whose connection was idle, so the last error does not show that none has arrived.
	var hasConnected atomic.Bool
	trace := &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { hasConnected.Store(true) }}
	sent := request.Clone(httptrace.WithClientTrace(request.Context(), trace))
	if sent.Header == nil {
		sent.Header = http.Header{}
	}
	sent.Header.Del(callerHeader)
	for name, value := range call.headers {
		sent.Header.Set(name, value)
	}
	response, err := t.base.RoundTrip(sent)
	var network *net.OpError
	if errors.As(err, &network) && network.Op == "dial" && !hasConnected.Load() {
		call.failToConnect(err)
	} else if err != nil {
		call.fail(err, nil)
	}
	return response, err
}

func identifyHTTP(request *http.Request) string {
	digest := sha256.New()
	fmt.Fprintln(digest, cmp.Or(request.Method, http.MethodGet), request.URL)
	if request.Body != nil && request.Body != http.NoBody {
		if request.GetBody == nil {
			return ""
		}
		body, err := request.GetBody()
		if err != nil {
			return ""
		}
		defer body.Close()
		if _, err := io.Copy(digest, body); err != nil {
			return ""
		}
	}
	return string(digest.Sum(nil))
}

func holdBody(response *http.Response) error {
	if response.Body == nil {
		return nil
	}
	defer response.Body.Close()
	if response.StatusCode == http.StatusSwitchingProtocols {
		return invalid("a call in a transaction cannot switch protocols")
	}
	body, err := io.ReadAll(response.Body)
	response.Body = io.NopCloser(bytes.NewReader(body))
	return err
}

func httpReply(status int, header http.Header) reply {
	if status < http.StatusMultipleChoices {
		return reply{kind: statusSuccess}
	}
	r := reply{kind: statusError, err: fmt.Errorf("status %d", status)}
	r.isRedirect = status < http.StatusBadRequest && header.Get("Location") != ""
	if status >= http.StatusInternalServerError || status == http.StatusRequestTimeout || status == http.StatusTooManyRequests {
		r.kind = statusFailure
	}
	return r
}

// Middleware makes a request a part of its caller's transaction, through the request's context. Other requests pass as they are.
// It replies to malformed headers with 400.
//
// It keeps the response in memory until the handler has returned and the work is prepared. If the work cannot commit, it replaces
// a status below 400 with 409.
func (c *Client) Middleware(next http.Handler) http.Handler {
	if next == nil {
		next = http.DefaultServeMux
	}
	return http.HandlerFunc(func(w http.ResponseWriter, incoming *http.Request) {
		r, err := readRequest(c, incoming.Header.Values)
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		} else if r == nil {
			next.ServeHTTP(w, incoming)
			return
		}
		held := &heldResponse{header: w.Header().Clone()}
		found := r.serve(incoming.Context(), func(ctx context.Context) reply {
			next.ServeHTTP(held, incoming.WithContext(ctx))
			held.WriteHeader(http.StatusOK)
			return httpReply(held.status, held.header)
		})
		r.respond(w, held, found)
	})
}

// Middleware is [Client.Middleware] with the client of the request's first work.
func Middleware(next http.Handler) http.Handler { return (*Client)(nil).Middleware(next) }

func (r *request) respond(w http.ResponseWriter, held *heldResponse, found votes) {
	header, isRefused := found.format(r.scope.xid, r.path), found.form != formPrepared
	switch {
	// A caller that reads no votes would be free to commit after 409.
	case isRefused && r.cluster == nil && held.status < http.StatusInternalServerError:
		w.Header().Set(votesHeader, header)
		http.Error(w, found.text, http.StatusBadGateway)
	case isRefused && held.status < http.StatusBadRequest:
		w.Header().Set(votesHeader, header)
		http.Error(w, found.text, http.StatusConflict)
	default:
		clear(w.Header())
		maps.Copy(w.Header(), held.header)
		w.Header().Set(votesHeader, header)
		w.WriteHeader(held.status)
		w.Write(held.body)
	}
}

type heldResponse struct {
	header http.Header
	status int
	body   []byte
}

func (r *heldResponse) Header() http.Header { return r.header }

// Flush exists because some frameworks assert that it does.
func (r *heldResponse) Flush() { r.WriteHeader(http.StatusOK) }

func (r *heldResponse) WriteHeader(status int) {
	if r.status == 0 && status >= http.StatusOK {
		r.status = status
	}
}

func (r *heldResponse) Write(data []byte) (int, error) {
	r.WriteHeader(http.StatusOK)
	r.body = append(r.body, data...)
	return len(data), nil
}
