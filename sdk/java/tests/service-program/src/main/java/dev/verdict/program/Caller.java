package dev.verdict.program;

import com.google.gson.Gson;
import dev.verdict.spring.VerdictGrpc;
import dev.verdict.spring.VerdictHttp;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ManagedChannelBuilder;
import io.grpc.stub.ClientCalls;
import java.net.URI;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import org.springframework.http.MediaType;
import org.springframework.http.client.SimpleClientHttpRequestFactory;
import org.springframework.web.client.RestClient;

/** Calls other programs. */
class Caller {
    private static final int DEFAULT_TIMEOUT_MS = 80_000;

    private final Gson json = new Gson();
    private final Map<Integer, RestClient> clientsByTimeout = new ConcurrentHashMap<>();
    private final Map<String, Channel> channels = new ConcurrentHashMap<>();
    private final VerdictHttp http;
    private final VerdictGrpc grpc;

    Caller(VerdictHttp http, VerdictGrpc grpc) {
        this.http = http;
        this.grpc = grpc;
    }

    void callWithRetries(Step step) {
        for (int left = Objects.requireNonNullElse(step.tries(), 1) - 1;; left--) {
            try {
                call(step);
                return;
            } catch (RuntimeException error) {
                if (left == 0) {
                    throw error;
                }
            }
        }
    }

    private void call(Step step) {
        URI address = URI.create(step.call());
        String body = json.toJson(Map.of("steps", step.steps()));
        int timeoutMs = Objects.requireNonNullElse(step.timeoutMs(), DEFAULT_TIMEOUT_MS);
        if (address.getScheme().equals("http")) {
            clientsByTimeout.computeIfAbsent(timeoutMs, this::newClient).post().uri(address)
                    .contentType(MediaType.APPLICATION_JSON).body(body).retrieve().toBodilessEntity();
        } else {
            ClientCalls.blockingUnaryCall(channels.computeIfAbsent(address.getAuthority(), this::newChannel),
                    GrpcEndpoint.RUN, CallOptions.DEFAULT.withDeadlineAfter(timeoutMs, TimeUnit.MILLISECONDS), body);
        }
    }

    private RestClient newClient(int timeoutMs) {
        SimpleClientHttpRequestFactory requests = new SimpleClientHttpRequestFactory();
        requests.setReadTimeout(timeoutMs);
        return RestClient.builder().requestFactory(requests).requestInterceptor(http.optionalInterceptor()).build();
    }

    private Channel newChannel(String target) {
        return ManagedChannelBuilder.forTarget(target).usePlaintext().intercept(grpc.optionalClientInterceptor())
                .build();
    }
}
