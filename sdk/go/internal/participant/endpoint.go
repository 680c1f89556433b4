package participant

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"regexp"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"

	"verdict/internal/rpc"
	pb "verdict/v1"
)

var nodeURI = regexp.MustCompile(`^spiffe://[^/]+/node/[0-9]+$`)

// Serve closes the listener. security is that of the client, or nil.
func (s *Server) Serve(listener net.Listener, security *tls.Config) error {
	defer listener.Close()
	var options []grpc.ServerOption
	if security != nil {
		if security.RootCAs == nil || security.Certificates == nil {
			return errors.New("verdict: Serve needs RootCAs and Certificates in the client's TLS")
		}
		options = append(options, grpc.Creds(credentials.NewTLS(&tls.Config{
			Certificates: security.Certificates, ClientCAs: security.RootCAs,
			ClientAuth: tls.RequireAndVerifyClientCert, VerifyConnection: requireNode,
		})))
	}
	server := grpc.NewServer(options...)
	pb.RegisterParticipantServer(server, endpoint{server: s})
	stop := func() {
		<-s.leaving.Done()
		defer context.AfterFunc(s.ctx, server.Stop)()
		server.GracefulStop()
	}
	if !s.spawn(stop) {
		return rpc.ErrClosed
	}
	return server.Serve(listener)
}

func requireNode(state tls.ConnectionState) error {
	for _, uri := range state.PeerCertificates[0].URIs {
		if nodeURI.MatchString(uri.String()) {
			return nil
		}
	}
	return errors.New("only nodes of the cluster may call a participant")
}

type endpoint struct {
	pb.UnimplementedParticipantServer
	server *Server
}

func (e endpoint) ask(ctx context.Context, ask *pb.Ask) (*pb.Reply, error) {
	replies := make(chan *pb.Reply, 1)
	e.server.answer(ask, func(reply *pb.Reply, _ bool) { replies <- reply })
	select {
	case reply := <-replies:
		return reply, status.Error(codes.Code(reply.GetNotAnswered().GetCode()), reply.GetNotAnswered().GetText())
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func (e endpoint) Prepare(ctx context.Context, request *pb.PrepareRequest) (*pb.PrepareResponse, error) {
	reply, err := e.ask(ctx, &pb.Ask{Body: &pb.Ask_Prepare{Prepare: request}})
	return reply.GetPrepare(), err
}

func (e endpoint) Commit(ctx context.Context, request *pb.SettleRequest) (*pb.SettleResponse, error) {
	reply, err := e.ask(ctx, &pb.Ask{Body: &pb.Ask_Commit{Commit: request}})
	return reply.GetSettle(), err
}

func (e endpoint) Rollback(ctx context.Context, request *pb.SettleRequest) (*pb.SettleResponse, error) {
	reply, err := e.ask(ctx, &pb.Ask{Body: &pb.Ask_Rollback{Rollback: request}})
	return reply.GetSettle(), err
}

func (e endpoint) CommitOnePhase(ctx context.Context, request *pb.OnePhaseRequest) (*pb.OnePhaseResponse, error) {
	reply, err := e.ask(ctx, &pb.Ask{Body: &pb.Ask_CommitOnePhase{CommitOnePhase: request}})
	return reply.GetCommitOnePhase(), err
}

func (e endpoint) Recover(ctx context.Context, request *pb.RecoverRequest) (*pb.RecoverResponse, error) {
	reply, err := e.ask(ctx, &pb.Ask{Body: &pb.Ask_Recover{Recover: request}})
	return reply.GetRecover(), err
}
