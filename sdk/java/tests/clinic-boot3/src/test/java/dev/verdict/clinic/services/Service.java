package dev.verdict.clinic.services;

import static org.junit.jupiter.api.Assertions.assertEquals;

import com.google.protobuf.StringValue;
import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.spring.VerdictGrpc;
import dev.verdict.spring.VerdictHttp;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ManagedChannel;
import io.grpc.ManagedChannelBuilder;
import io.grpc.MethodDescriptor;
import io.grpc.Server;
import io.grpc.ServerCallHandler;
import io.grpc.ServerServiceDefinition;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import io.grpc.protobuf.ProtoUtils;
import io.grpc.stub.ClientCalls;
import io.grpc.stub.ServerCalls;
import jakarta.persistence.EntityManager;
import jakarta.persistence.PersistenceContext;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentHashMap;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Import;
import org.springframework.transaction.annotation.Isolation;
import org.springframework.transaction.annotation.Propagation;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.event.TransactionalEventListener;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestTemplate;

/** A service that runs a test's code in its requests, over HTTP and gRPC. */
@EnableAutoConfiguration
@RestController
@Import(Service.Methods.class)
public class Service implements AutoCloseable {
    static final MethodDescriptor<StringValue, StringValue> RUN = MethodDescriptor.newBuilder(
            ProtoUtils.marshaller(StringValue.of("")), ProtoUtils.marshaller(StringValue.of("")))
            .setType(MethodDescriptor.MethodType.UNARY).setFullMethodName("shop/Run").build();
    static final MethodDescriptor<StringValue, StringValue> STREAM = RUN.toBuilder()
            .setType(MethodDescriptor.MethodType.SERVER_STREAMING).setFullMethodName("shop/Stream").build();
    private static final Map<String, Runnable> WORK = new ConcurrentHashMap<>();

    public final Methods methods;
    public final VerdictTransactionManager manager;
    @SuppressWarnings("removal") // Boot 3.1 has no RestClient.
    public final RestTemplate http = new RestTemplate();
    final ConfigurableApplicationContext context;
    private final Server server;
    private final Map<Service, ManagedChannel> channels = new ConcurrentHashMap<>();

    Service(ConfigurableApplicationContext context, Methods methods, VerdictGrpc grpc) throws IOException {
        this.context = context;
        this.methods = methods;
        manager = context.getBean(VerdictTransactionManager.class);
        http.getInterceptors().add(context.getBean(VerdictHttp.class).optionalInterceptor());
        ServerCallHandler<StringValue, StringValue> handler = ServerCalls.asyncUnaryCall((key, reply) -> {
            if (WORK.containsKey(key.getValue())) {
                WORK.get(key.getValue()).run();
                reply.onNext(StringValue.of("done"));
                reply.onCompleted();
            }
        });
        server = NettyServerBuilder.forAddress(new InetSocketAddress("127.0.0.1", 0))
                .addService(ServerServiceDefinition.builder("shop").addMethod(RUN, handler).addMethod(STREAM, handler)
                        .build()).intercept(grpc.serverInterceptor()).build().start();
    }

    public String url() {
        return "http://127.0.0.1:" + context.getEnvironment().getProperty("local.server.port");
    }

    Channel channelTo(Service other) {
        return channels.computeIfAbsent(other, absent -> ManagedChannelBuilder
                .forAddress("127.0.0.1", other.server.getPort()).usePlaintext()
                .intercept(context.getBean(VerdictGrpc.class).optionalClientInterceptor()).build());
    }

    static String register(Runnable work) {
        String key = UUID.randomUUID().toString();
        WORK.put(key, work);
        return key;
    }

    void call(String transport, Service other, Runnable work) {
        String key = register(work);
        assertEquals("done", transport.equals("http")
                ? http.postForObject(other.url() + "/run/" + key, null, String.class)
                : ClientCalls.blockingUnaryCall(channelTo(other), RUN, CallOptions.DEFAULT, StringValue.of(key))
                        .getValue());
    }

    @PostMapping("/run/{key}")
    void run(@PathVariable String key, HttpServletResponse response) throws IOException {
        response.getWriter().write("done");
        response.flushBuffer();
        WORK.get(key).run();
    }

    @PostMapping("/credit/{account}")
    void credit(@PathVariable int account) {
        methods.add(account, 5);
    }

    @PostMapping("/asynchronous")
    Callable<String> replyLater() {
        return () -> "done";
    }

    @PostMapping("/redirected")
    void redirect(HttpServletResponse response) throws IOException {
        response.sendRedirect("/actuator");
    }

    @Override
    public void close() {
        channels.values().forEach(ManagedChannel::shutdownNow);
        server.shutdownNow();
    }

    public static class Methods {
        @PersistenceContext
        private EntityManager entities;

        @Transactional
        public void add(int account, int amount) {
            entities.find(Account.class, account).balance += amount;
        }

        @Transactional(readOnly = true)
        public long read(int account) {
            return entities.find(Account.class, account).balance;
        }

        public Account loadOutsideOfAMethod(int account) {
            return entities.find(Account.class, account);
        }

        @Transactional
        public Account load(int account) {
            return entities.find(Account.class, account);
        }

        @Transactional(readOnly = true)
        public Account loadReadOnly(int account) {
            return entities.find(Account.class, account);
        }

        @Transactional
        public void run(Runnable work) {
            work.run();
        }

        @Transactional(propagation = Propagation.REQUIRES_NEW)
        public void runAlone(Runnable work) {
            work.run();
        }

        @Transactional(isolation = Isolation.SERIALIZABLE)
        public void runSerializable(Runnable work) {
            work.run();
        }

        @TransactionalEventListener
        public void afterCommit(Runnable event) {
            event.run();
        }
    }
}
