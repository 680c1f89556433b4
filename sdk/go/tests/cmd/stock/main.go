// Command stock is a server and a client of grpc-go with default options. tests/grpc/test_stock.py describes it.
package main

import (
	"bufio"
	"context"
	"encoding/hex"
	"fmt"
	"net"
	"os"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "verdict/v1"
)

type participant struct {
	pb.UnimplementedParticipantServer
}

func (participant) Prepare(ctx context.Context, request *pb.PrepareRequest) (*pb.PrepareResponse, error) {
	switch string(request.Payload) {
	case "be denied":
		return nil, status.Error(codes.PermissionDenied, "")
	case "be slow":
		fmt.Println("slow")
		time.Sleep(5 * time.Second)
	case "use gzip":
		check(grpc.SetSendCompressor(ctx, gzip.Name))
	}
	return &pb.PrepareResponse{Vote: pb.Vote_PREPARED}, nil
}

func (participant) Commit(context.Context, *pb.SettleRequest) (*pb.SettleResponse, error) {
	return &pb.SettleResponse{Settlement: pb.Settlement_DONE}, nil
}

func (p participant) Rollback(ctx context.Context, request *pb.SettleRequest) (*pb.SettleResponse, error) {
	return p.Commit(ctx, request)
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func main() {
	server, listener := grpc.NewServer(), must(net.Listen("tcp", "127.0.0.1:"+os.Args[1]))
	pb.RegisterParticipantServer(server, participant{})
	go func() { check(server.Serve(listener)) }()
	client := pb.NewTransactionsClient(must(grpc.NewClient(os.Args[2], grpc.WithTransportCredentials(insecure.NewCredentials()))))
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var request pb.CommitRequest
		check(proto.Unmarshal(must(hex.DecodeString(lines.Text())), &request))
		if reply, err := client.Commit(context.Background(), &request, grpc.UseCompressor(gzip.Name)); err != nil {
			fmt.Println("status", int(status.Code(err)))
		} else {
			fmt.Printf("reply %x\n", must(proto.Marshal(reply)))
		}
	}
}
