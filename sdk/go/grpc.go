package verdict

import (
	"cmp"
	"context"
	"io"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// UnaryClientInterceptor is [Transport] for gRPC. Pass it to [grpc.WithChainUnaryInterceptor].
func UnaryClientInterceptor(
	ctx context.Context, method string, request, response any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption,
) error {
	return interceptUnary(ctx, false, method, request, func(ctx context.Context, more ...grpc.CallOption) error {
		return invoke(ctx, method, request, response, conn, append(more, options...)...)
	})
}

// OptionalUnaryClientInterceptor is [OptionalTransport] for gRPC.
func OptionalUnaryClientInterceptor(
	ctx context.Context, method string, request, response any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption,
) error {
	return interceptUnary(ctx, true, method, request, func(ctx context.Context, more ...grpc.CallOption) error {
		return invoke(ctx, method, request, response, conn, append(more, options...)...)
	})
}

func interceptUnary(
	ctx context.Context, isOptional bool, method string, request any, invoke func(context.Context, ...grpc.CallOption) error,
) error {
	call, err := beginCall(ctx, method, isOptional, func() string { return identifyGRPC(method, request) })
	if err != nil {
		return err
	} else if call == nil {
		return invoke(ctx)
	}
	var trailers metadata.MD
	var reached peer.Peer
	err = invoke(call.withMetadata(ctx), grpc.Trailer(&trailers), grpc.Peer(&reached))
	if status.Code(err) == codes.Unavailable && reached.Addr == nil {
		call.failToConnect(err)
		return err
	}
	return call.finishGRPC(ctx, err, trailers)
}

func identifyGRPC(method string, request any) string {
	message, ok := request.(proto.Message)
	if !ok {
		return ""
	}
	body, err := proto.MarshalOptions{Deterministic: true}.Marshal(message)
	if err != nil {
		return ""
	}
	return method + "\n" + string(body)
}

func (c *outgoingCall) withMetadata(ctx context.Context) context.Context {
	headers, _ := metadata.FromOutgoingContext(ctx)
	headers = headers.Copy()
	headers.Delete(callerHeader)
	for name, value := range c.headers {
		headers.Set(name, value)
	}
	return metadata.NewOutgoingContext(ctx, headers)
}

// finishGRPC returns the error for the application.
func (c *outgoingCall) finishGRPC(ctx context.Context, err error, trailers metadata.MD) error {
	r, found := grpcReply(err), trailers.Get(votesHeader)
	// The client itself makes such a status, as after a timeout.
	if r.kind == statusFailure && found == nil {
		c.fail(err, nil)
	} else if failure := c.finish(ctx, r, found); failure != nil && err == nil {
		return status.Error(codes.Aborted, failure.Error())
	}
	return err
}

func grpcReply(err error) reply {
	switch status.Code(err) {
	case codes.OK:
		return reply{kind: statusSuccess}
	case codes.Canceled, codes.Unknown, codes.DeadlineExceeded, codes.ResourceExhausted, codes.Aborted, codes.Unimplemented,
		codes.Internal, codes.Unavailable, codes.DataLoss:
		return reply{kind: statusFailure, err: err}
	}
	return reply{kind: statusError, err: err}
}

// StreamClientInterceptor is like [UnaryClientInterceptor]. The transaction commits only if the stream was read to its end.
func StreamClientInterceptor(
	ctx context.Context, kind *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	return interceptStream(ctx, false, method, kind, func(ctx context.Context) (grpc.ClientStream, error) {
		return open(ctx, kind, conn, method, options...)
	})
}

// OptionalStreamClientInterceptor is like [StreamClientInterceptor], and opens a stream outside of a transaction as it is.
func OptionalStreamClientInterceptor(
	ctx context.Context, kind *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	return interceptStream(ctx, true, method, kind, func(ctx context.Context) (grpc.ClientStream, error) {
		return open(ctx, kind, conn, method, options...)
	})
}

func interceptStream(
	ctx context.Context, isOptional bool, method string, kind *grpc.StreamDesc, open func(context.Context) (grpc.ClientStream, error),
) (grpc.ClientStream, error) {
	call, err := beginCall(ctx, method, isOptional, func() string { return "" })
	if err != nil {
		return nil, err
	} else if call == nil {
		return open(ctx)
	}
	stream, err := open(call.withMetadata(ctx))
	if err != nil {
		call.fail(err, nil)
		return nil, err
	}
	return &clientStream{ClientStream: stream, ctx: ctx, call: call, hasOneReply: !kind.ServerStreams}, nil
}

type clientStream struct {
	grpc.ClientStream
	// The stream's own context ends with it.
	ctx         context.Context
	call        *outgoingCall
	hasOneReply bool
	end         sync.Once
}

func (s *clientStream) RecvMsg(message any) error {
	err := s.ClientStream.RecvMsg(message)
	if err == nil && !s.hasOneReply {
		return nil
	}
	s.end.Do(func() {
		if err != io.EOF {
			err = s.call.finishGRPC(s.ctx, err, s.Trailer())
		} else {
			err = cmp.Or(s.call.finishGRPC(s.ctx, nil, s.Trailer()), io.EOF)
		}
	})
	return err
}

// UnaryServerInterceptor is [Client.Middleware] for gRPC, with ABORTED for 409. Pass it to [grpc.ChainUnaryInterceptor].
func (c *Client) UnaryServerInterceptor(
	ctx context.Context, request any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler,
) (response any, err error) {
	err = c.serveGRPC(ctx, func(ctx context.Context) (err error) {
		response, err = handle(ctx, request)
		return err
	})
	return response, err
}

// StreamServerInterceptor is like [Client.UnaryServerInterceptor]. It holds back only the status.
func (c *Client) StreamServerInterceptor(service any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
	return c.serveGRPC(stream.Context(), func(ctx context.Context) error { return handle(service, serverStream{stream, ctx}) })
}

// UnaryServerInterceptor is [Client.UnaryServerInterceptor] with the client of the request's first work.
func UnaryServerInterceptor(ctx context.Context, request any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
	return (*Client)(nil).UnaryServerInterceptor(ctx, request, info, handle)
}

// StreamServerInterceptor is [Client.StreamServerInterceptor] with the client of the request's first work.
func StreamServerInterceptor(service any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
	return (*Client)(nil).StreamServerInterceptor(service, stream, info, handle)
}

type serverStream struct {
	grpc.ServerStream
	ctx context.Context
}

func (s serverStream) Context() context.Context { return s.ctx }

func (c *Client) serveGRPC(ctx context.Context, handle func(context.Context) error) error {
	r, err := readRequest(c, func(name string) []string { return metadata.ValueFromIncomingContext(ctx, name) })
	if err != nil {
		return status.Error(codes.InvalidArgument, err.Error())
	} else if r == nil {
		return handle(ctx)
	}
	found := r.serve(ctx, func(ctx context.Context) reply {
		err = handle(ctx)
		return grpcReply(err)
	})
	// This fails if the stream has ended, and then the call does not count.
	grpc.SetTrailer(ctx, metadata.Pairs(votesHeader, found.format(r.scope.xid, r.path)))
	// A caller that reads no votes would be free to commit after a mere error.
	kind := grpcReply(err).kind
	if found.form != formPrepared && (kind == statusSuccess || kind == statusError && r.cluster == nil) {
		return status.Error(codes.Aborted, found.text)
	}
	return err
}
