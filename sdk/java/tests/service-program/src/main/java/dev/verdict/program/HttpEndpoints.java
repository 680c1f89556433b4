package dev.verdict.program;

import dev.verdict.jta.VerdictTransactionManager;
import java.util.Objects;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import org.springframework.http.ResponseEntity;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.support.TransactionTemplate;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RestController;

@RestController
class HttpEndpoints {
    record Result(String end, int attempts, String text) {
    }

    private final Steps steps;
    private final VerdictTransactionManager manager;
    private final PlatformTransactionManager spring;

    HttpEndpoints(Steps steps, VerdictTransactionManager manager, PlatformTransactionManager spring) {
        this.steps = steps;
        this.manager = manager;
        this.spring = spring;
    }

    @PostMapping("/run")
    ResponseEntity<Void> run(@RequestBody Step body) {
        try {
            steps.run(body.steps());
            return ResponseEntity.ok().build();
        } catch (Steps.Ended ended) {
            return ResponseEntity.status(ended.status).build();
        }
    }

    @PostMapping("/begin")
    Result begin(@RequestBody Step body) {
        AtomicInteger attempts = new AtomicInteger();
        TransactionTemplate transaction = new TransactionTemplate(spring);
        transaction.setTimeout((int) Math.ceil(body.timeoutMs() / 1000.0));
        try {
            manager.retrying(body.attempts(), () -> transaction.execute(status -> {
                attempts.incrementAndGet();
                steps.run(body.steps());
                return null;
            }));
            return new Result("committed", attempts.get(), "");
        } catch (RuntimeException error) {
            String text = Stream.<Throwable>iterate(error, Objects::nonNull, Throwable::getCause)
                    .map(Throwable::toString).collect(Collectors.joining("\n"));
            return new Result("failed", attempts.get(), text);
        }
    }
}
