import io.grpc.CallOptions;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.MethodDescriptor;
import io.grpc.ServerServiceDefinition;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import io.grpc.stub.ClientCalls;
import io.grpc.stub.ServerCallStreamObserver;
import io.grpc.stub.ServerCalls;
import io.grpc.stub.StreamObserver;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.io.UncheckedIOException;
import java.net.InetSocketAddress;
import java.nio.charset.StandardCharsets;
import java.util.HexFormat;
import java.util.Scanner;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;

/** A server and a client of grpc-java with default options. test_stock.py describes it. */
public final class Stock implements MethodDescriptor.Marshaller<byte[]> {
    @Override
    public InputStream stream(byte[] message) {
        return new ByteArrayInputStream(message);
    }

    @Override
    public byte[] parse(InputStream message) {
        try {
            return message.readAllBytes();
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    private static MethodDescriptor<byte[], byte[]> method(String name) {
        return MethodDescriptor.newBuilder(new Stock(), new Stock())
                .setType(MethodDescriptor.MethodType.UNARY).setFullMethodName("verdict.v1." + name).build();
    }

    private static void prepare(byte[] request, StreamObserver<byte[]> reply) {
        String text = new String(request, StandardCharsets.ISO_8859_1);
        if (text.contains("be denied")) {
            reply.onError(Status.PERMISSION_DENIED.asException());
            return;
        }
        if (text.contains("be slow")) {
            System.out.println("slow");
            new CompletableFuture<Void>().completeOnTimeout(null, 5, TimeUnit.SECONDS).join();
        }
        if (text.contains("use gzip")) {
            ((ServerCallStreamObserver<byte[]>) reply).setCompression("gzip");
        }
        agree(request, reply);
    }

    /** Replies with PREPARED or DONE. */
    private static void agree(byte[] request, StreamObserver<byte[]> reply) {
        reply.onNext(new byte[] {8, 1});
        reply.onCompleted();
    }

    public static void main(String[] arguments) throws IOException {
        var service = ServerServiceDefinition.builder("verdict.v1.Participant")
                .addMethod(method("Participant/Prepare"), ServerCalls.asyncUnaryCall(Stock::prepare))
                .addMethod(method("Participant/Commit"), ServerCalls.asyncUnaryCall(Stock::agree))
                .addMethod(method("Participant/Rollback"), ServerCalls.asyncUnaryCall(Stock::agree));
        var address = new InetSocketAddress("127.0.0.1", Integer.parseInt(arguments[0]));
        NettyServerBuilder.forAddress(address).addService(service.build()).build().start();
        var channel = Grpc.newChannelBuilder(arguments[1], InsecureChannelCredentials.create()).build();
        for (Scanner lines = new Scanner(System.in); lines.hasNextLine();) {
            try {
                byte[] reply = ClientCalls.blockingUnaryCall(channel, method("Transactions/Commit"),
                        CallOptions.DEFAULT.withCompression("gzip"), HexFormat.of().parseHex(lines.nextLine()));
                System.out.println("reply " + HexFormat.of().formatHex(reply));
            } catch (StatusRuntimeException error) {
                System.out.println("status " + error.getStatus().getCode().value());
            }
        }
    }
}
