package dev.verdict.program;

import grpc.health.v1.HealthGrpc;
import grpc.health.v1.HealthOuterClass.HealthCheckRequest;
import io.grpc.Channel;
import io.quarkus.grpc.GrpcClient;
import io.quarkus.rest.client.reactive.QuarkusRestClientBuilder;
import jakarta.inject.Inject;
import jakarta.inject.Singleton;
import jakarta.ws.rs.POST;
import jakarta.ws.rs.Path;
import jakarta.ws.rs.client.Client;
import jakarta.ws.rs.client.ClientBuilder;
import jakarta.ws.rs.client.Entity;
import java.net.URI;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import org.eclipse.microprofile.faulttolerance.CircuitBreaker;
import org.eclipse.microprofile.faulttolerance.Fallback;
import org.eclipse.microprofile.rest.client.inject.RegisterRestClient;
import org.eclipse.microprofile.rest.client.inject.RestClient;

/** Calls other programs. */
@Singleton
public class Caller {
    private static final int DEFAULT_TIMEOUT_MS = 80_000;
    private static final Client PLAIN = ClientBuilder.newClient();

    public record Body(List<Step> steps) {
    }

    @Path("")
    public interface Service {
        @POST
        void run(Body body);
    }

    @RegisterRestClient(configKey = "guarded")
    @Path("/run")
    public interface Guarded {
        @POST
        @CircuitBreaker(requestVolumeThreshold = 2, delay = 600_000)
        @Fallback(fallbackMethod = "giveUp")
        void run(Body body);

        default void giveUp(Body body) {
        }
    }

    private record Target(String address, int timeoutMs) {
    }

    @Inject
    @RestClient
    Guarded guarded;
    @GrpcClient("netty")
    Channel netty;
    @GrpcClient("vertx")
    Channel vertx;
    @GrpcClient("unlisted")
    Channel unlisted;
    private final Map<Target, Service> clients = new ConcurrentHashMap<>();

    void call(Step step) {
        if (step.guarded() != null) {
            guarded.run(new Body(step.guarded()));
            return;
        }
        if (step.isPlain()) {
            PLAIN.target(step.call()).request().post(Entity.json(new Body(step.steps()))).close();
            return;
        }
        Target target = new Target(step.call(), Objects.requireNonNullElse(step.timeoutMs(), DEFAULT_TIMEOUT_MS));
        for (int left = Objects.requireNonNullElse(step.tries(), 1) - 1;; left--) {
            try {
                clients.computeIfAbsent(target, Caller::newClient).run(new Body(step.steps()));
                return;
            } catch (RuntimeException error) {
                if (left == 0) {
                    throw error;
                }
            }
        }
    }

    void checkHealth(String client) {
        Channel channel = Map.of("netty", netty, "vertx", vertx, "unlisted", unlisted).get(client);
        HealthGrpc.newBlockingStub(channel).check(HealthCheckRequest.getDefaultInstance());
    }

    private static Service newClient(Target target) {
        return QuarkusRestClientBuilder.newBuilder().baseUri(URI.create(target.address))
                .readTimeout(target.timeoutMs, TimeUnit.MILLISECONDS).build(Service.class);
    }
}
