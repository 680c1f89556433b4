package dev.verdict.program;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.Gson;
import dev.verdict.spring.VerdictGrpc;
import io.grpc.MethodDescriptor;
import io.grpc.ServerServiceDefinition;
import io.grpc.Status;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import io.grpc.stub.ServerCalls;
import io.grpc.stub.StreamObserver;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.io.UncheckedIOException;
import java.net.InetSocketAddress;
import java.util.Map;
import org.springframework.beans.factory.annotation.Value;

/** The gRPC server. It ends with the process. */
class GrpcEndpoint {
    private static final class Text implements MethodDescriptor.Marshaller<String> {
        @Override
        public InputStream stream(String text) {
            return new ByteArrayInputStream(text.getBytes(UTF_8));
        }

        @Override
        public String parse(InputStream bytes) {
            try {
                return new String(bytes.readAllBytes(), UTF_8);
            } catch (IOException error) {
                throw new UncheckedIOException(error);
            }
        }
    }

    static final MethodDescriptor<String, String> RUN = MethodDescriptor.newBuilder(new Text(), new Text())
            .setType(MethodDescriptor.MethodType.UNARY).setFullMethodName("scenario.Service/Run").build();
    private static final Map<Integer, Status> CODES = Map.of(404, Status.NOT_FOUND, 503, Status.UNAVAILABLE);

    private final Gson json = new Gson();
    private final Steps steps;

    GrpcEndpoint(Steps steps, VerdictGrpc verdict, @Value("${grpc.port}") int port) throws IOException {
        this.steps = steps;
        NettyServerBuilder.forAddress(new InetSocketAddress("127.0.0.1", port))
                .addService(ServerServiceDefinition.builder(RUN.getServiceName())
                        .addMethod(RUN, ServerCalls.asyncUnaryCall(this::run)).build())
                .intercept(verdict.serverInterceptor()).build().start();
    }

    private void run(String body, StreamObserver<String> reply) {
        try {
            steps.run(json.fromJson(body, Step.class).steps());
            reply.onNext("");
            reply.onCompleted();
        } catch (Steps.Ended ended) {
            reply.onError(CODES.get(ended.status).asException());
        }
    }
}
